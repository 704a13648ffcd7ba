//! Rebases while snapshots are taken, with a fake VM that has only memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sustain_failover::pacing::PaceSettings;
use sustain_proto::{NodeId, PackRef, RegionName, ServiceName, SnapshotId, Term, TermOrigin};
use sustain_store::{
    DirectoryTarget, NoProgress, PushLineage, PushRequest, RebasePolicy, RegionSource, Retention, Store,
    StoreOptions,
};
use sustain_vmdriver::{
    GuestAgent, GuestError, PortForward, SnapshotError, SnapshotScope, SnapshotSink, SnapshotTimings,
    StopError, Vm, VmState,
};
use tokio_util::sync::CancellationToken;

use super::Stager;
use crate::limits;
use crate::replica::scrub::ScrubWatch;
use crate::service::commit::Signals;
use crate::service::vm::messages::VmReport;
use crate::service::vm::running::{NextSeq, Position, Running, SnapshotSettings};

/// The time that each snapshot reports to have taken after its pause.
const AFTER: Duration = Duration::from_millis(700);

/// A VM's memory, one page of which changes from snapshot to snapshot.
struct Memory {
    bytes: Vec<u8>,
    saved: usize,
    /// The distance between the pages that two snapshots change.
    step_bytes: usize,
}

impl RegionSource for Memory {
    fn bytes(&self) -> u64 {
        self.bytes.len() as u64
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> std::io::Result<()> {
        buf.copy_from_slice(&self.bytes[offset as usize..][..buf.len()]);
        Ok(())
    }
}

impl Vm for Memory {
    fn pid(&self) -> u32 {
        0
    }

    fn forwards(&self) -> &[PortForward] {
        &[]
    }

    fn state(&mut self) -> VmState {
        VmState::Running
    }

    fn snapshot(
        &mut self,
        scope: SnapshotScope,
        sink: &mut dyn SnapshotSink,
    ) -> Result<SnapshotTimings, SnapshotError> {
        self.saved += 1;
        let at = self.saved * self.step_bytes % self.bytes.len();
        self.bytes[at] ^= 0xFF;
        let page = at as u64..at as u64 + 4_096;
        let changed = std::slice::from_ref(&page);
        let changed = (self.saved > 1 && scope == SnapshotScope::Changes).then_some(changed);
        let ram = RegionName::new("ram").unwrap();
        sink.region(&ram, self, changed).map_err(|source| SnapshotError::Sink { region: ram, source })?;
        Ok(SnapshotTimings { after_ms: AFTER.as_secs_f64() * 1e3, ..SnapshotTimings::default() })
    }

    fn stay_after_snapshot(&mut self, _: bool) -> Result<(), SnapshotError> {
        Ok(())
    }

    fn committed(&mut self) {}

    fn guest_agent(&mut self) -> Result<Arc<dyn GuestAgent>, GuestError> {
        Err(GuestError::Unsupported)
    }

    fn stop(self: Box<Self>) -> Result<(), StopError> {
        Ok(())
    }
}

struct Fixture {
    directory: tempfile::TempDir,
    store: Store,
    scrub: Arc<ScrubWatch>,
    interrupted: Arc<AtomicBool>,
    peers: Arc<Peers>,
    signals: Arc<Signals>,
    step_bytes: usize,
}

/// Peers that fetch staged files at once, unless they are slow.
#[derive(Default)]
struct Peers {
    is_slow: AtomicBool,
    staged: Mutex<Vec<PackRef>>,
}

impl Stager for Peers {
    fn stage(&self, _: Term, files: Vec<PackRef>, hurry: &CancellationToken) -> bool {
        *self.staged.lock() = files;
        while self.is_slow.load(Ordering::Acquire) && !hurry.is_cancelled() {
            std::thread::sleep(Duration::from_millis(1));
        }
        !hurry.is_cancelled()
    }

    fn unstage(&self, _: Term) {
        self.staged.lock().clear();
    }
}

fn term(counter: u64) -> Term {
    Term { counter, node: NodeId::from_bytes([1; 32]), nonce: 1 }
}

impl Fixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let options = StoreOptions { create: true, ..StoreOptions::default() };
        let store = Store::open(&directory.path().join("store"), options).unwrap();
        Self {
            directory,
            store,
            scrub: Arc::default(),
            interrupted: Arc::default(),
            peers: Arc::default(),
            signals: Arc::default(),
            step_bytes: 4_096,
        }
    }

    fn running(&self, bytes: usize, rebase_after: u32) -> Running {
        self.in_term(1, None, bytes, rebase_after)
    }

    /// A VM in the term `counter`, restored from a snapshot of the previous term if one is given.
    fn in_term(
        &self,
        counter: u64,
        parent: Option<(SnapshotId, u64)>,
        bytes: usize,
        rebase_after: u32,
    ) -> Running {
        // xorshift64* (Vigna 2016), masked to a third of its bytes so that it compresses like a guest's memory.
        let mut state = 1_u64;
        let mut word = || {
            state ^= state >> 12;
            state ^= state << 25;
            state ^= state >> 27;
            (state.wrapping_mul(0x2545_F491_4F6C_DD1D) & 0xFF_00FF_0000_FF00).to_le_bytes()
        };
        let bytes = (0..bytes / 8).flat_map(|_| word()).collect();
        let origin = parent.map(|(_, seq)| TermOrigin { parent: term(counter - 1), seq });
        let service = ServiceName::new("memory").unwrap();
        let settings = SnapshotSettings {
            is_outbound: false,
            awaits_probe: false,
            service,
            store: self.store.clone(),
            scrub: self.scrub.clone(),
            pace: PaceSettings { interval_ms: 1, idle_interval_ms: 1, sees_all_traffic: true },
            signals: self.signals.clone(),
            stager: self.peers.clone(),
            policy: RebasePolicy { deltas: rebase_after, ..RebasePolicy::default() },
            rebases_early: false,
            retention: Retention::NOTHING,
            cancelled: std::sync::Arc::default(),
            interrupted: self.interrupted.clone(),
            next: NextSeq::default(),
            evicting: None,
        };
        let parent = parent.map(|(parent, _)| parent);
        Running::new(
            Box::new(Memory { bytes, saved: 0, step_bytes: self.step_bytes }),
            Position::start(term(counter), origin, parent),
            settings,
            None,
        )
    }

    /// Takes a snapshot, which is durable at once.
    fn save(&self, running: &mut Running) -> Result<SnapshotId, String> {
        let mut reports = Vec::new();
        running.take_snapshot(&mut reports)?;
        let taken = reports.into_iter().find_map(|report| match report {
            VmReport::Snapshot(report) => Some(report.push.snapshot),
            _ => None,
        });
        let taken = taken.unwrap();
        self.store.mark_durable(taken, 1).unwrap();
        Ok(taken)
    }

    /// If a rebase has finished, returns its base and the running VM's parent.
    fn poll(&self, running: &mut Running) -> Option<(SnapshotId, SnapshotId)> {
        let mut reports = Vec::new();
        running.finish_rebase(&mut reports);
        reports.into_iter().find_map(|report| match report {
            VmReport::Rebased { base, newest, .. } => Some((base, newest)),
            VmReport::Warning(what) | VmReport::Problem(_, what) => panic!("{what}"),
            _ => None,
        })
    }

    fn wait(&self, running: &mut Running) -> (SnapshotId, SnapshotId) {
        let until = Instant::now() + Duration::from_secs(60);
        loop {
            if let Some(rebased) = self.poll(running) {
                return rebased;
            }
            assert!(Instant::now() < until, "the rebase never ends");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// A rebase once read an entire snapshot on the VM thread, which took no snapshots meanwhile.
#[test]
fn snapshots_continue_while_a_rebase_is_prepared_and_follow_it() {
    let fixture = Fixture::new();
    let mut running = fixture.running(4 << 20, 3);
    let first = fixture.save(&mut running).unwrap();
    // The third snapshot starts the rebase, when the second is durable; the others are taken while it runs.
    let taken: Vec<_> = (0..5).map(|_| fixture.save(&mut running).unwrap()).collect();
    let (base, newest) = fixture.wait(&mut running);
    assert_eq!(fixture.store.resolve(&taken[0].to_string()).unwrap(), base);
    assert_eq!(fixture.store.resolve(&taken[4].to_string()).unwrap(), newest);
    assert!(fixture.store.resolve(&first.to_string()).is_err(), "its generation is gone");
    let last = fixture.save(&mut running).unwrap();
    let info = fixture.store.snapshots(None).unwrap().pop().unwrap();
    assert_eq!((info.id, info.base, &info.parents[..]), (last, Some(base), &[newest][..]));
    let to = fixture.directory.path().join("out");
    fixture.store.restore(last, &DirectoryTarget::new(&to), &NoProgress).unwrap();
    assert_eq!(std::fs::metadata(to.join("ram")).unwrap().len(), 4 << 20);
}

/// A handover or `snapctl resolve` once failed if its last snapshot met the pruning of an older generation.
#[test]
fn a_requested_snapshot_waits_for_a_busy_store_but_a_periodic_one_is_skipped() {
    let fixture = Fixture::new();
    let mut running = fixture.running(1 << 20, 30);
    fixture.save(&mut running).unwrap();
    let request = PushRequest {
        service: ServiceName::new("memory").unwrap(),
        lineage: PushLineage::ContinueNewest { node: term(1).node, nonce: 1 },
        time_ms: 0,
    };
    let other_work = fixture.store.begin_push(request).unwrap();
    let began = Instant::now();
    assert!(running.begin_snapshot(&mut Vec::new()).unwrap().is_err());
    assert!(began.elapsed() < limits::BUSY_PATIENCE);
    std::thread::scope(|scope| {
        scope.spawn(move || {
            std::thread::sleep(4 * limits::BUSY_PAUSE);
            drop(other_work);
        });
        fixture.save(&mut running).unwrap();
    });
}

/// On a slow uplink, nothing became durable after a rebase until the new base had arrived.
#[test]
fn a_rebase_is_committed_only_when_the_peers_have_its_base_or_the_generation_is_full() {
    for is_full in [false, true] {
        let fixture = Fixture { step_bytes: 64 << 10, ..Fixture::new() };
        fixture.peers.is_slow.store(true, Ordering::Release);
        let mut running = fixture.running(4 << 20, 30);
        let old_base = fixture.save(&mut running).unwrap();
        while !running.is_rebasing() {
            fixture.save(&mut running).unwrap();
        }
        while fixture.peers.staged.lock().is_empty() {
            assert!(!running.is_rebase_prepared(), "nothing was staged");
            std::thread::sleep(Duration::from_millis(1));
        }
        let staged = fixture.peers.staged.lock().clone();
        let newest = fixture.save(&mut running).unwrap();
        assert_eq!(fixture.poll(&mut running), None);
        assert_eq!(fixture.store.manifest(newest).unwrap().0.base(), Some(old_base));
        let old_packs = fixture.store.manifest(old_base).unwrap().0.packs;
        if is_full {
            running.fill_generation();
            fixture.save(&mut running).unwrap();
        } else {
            fixture.peers.is_slow.store(false, Ordering::Release);
        }
        let (base, _) = fixture.wait(&mut running);
        let packs = fixture.store.manifest(base).unwrap().0.packs;
        assert!(packs.iter().any(|pack| staged.contains(pack)));
        assert!(old_packs.iter().any(|pack| !staged.contains(pack)));
        assert!(fixture.peers.staged.lock().is_empty());
    }
}

/// A key change once waited until the peers had fetched a base under the old key, and then sent another.
#[test]
fn a_key_change_replaces_a_rebase_that_waits_for_the_peers_unless_the_generation_is_long() {
    for (later_snapshots, is_replaced) in [(0, true), (64, false)] {
        let fixture = Fixture { step_bytes: 64 << 10, ..Fixture::new() };
        fixture.peers.is_slow.store(true, Ordering::Release);
        let mut running = fixture.running(4 << 20, 30);
        while !running.is_rebasing() {
            fixture.save(&mut running).unwrap();
        }
        while fixture.peers.staged.lock().is_empty() {
            assert!(!running.is_rebase_prepared(), "nothing was staged");
            std::thread::sleep(Duration::from_millis(1));
        }
        for _ in 0..later_snapshots {
            fixture.save(&mut running).unwrap();
        }
        let key = fixture.store.change_key(&ServiceName::new("memory").unwrap()).unwrap();
        fixture.save(&mut running).unwrap();
        fixture.peers.is_slow.store(false, Ordering::Release);
        let (base, _) = fixture.wait(&mut running);
        assert_eq!(fixture.store.manifest(base).unwrap().0.key == key, is_replaced);
    }
}

/// A rebase does not rewrite a large base that was pushed while it ran. The VM then continued from the rebase's base
/// instead, so its next snapshot lacked all changes in between.
#[test]
fn a_vm_continues_from_its_newest_snapshot_if_a_rebase_leaves_that_as_it_is() {
    let fixture = Fixture::new();
    let mut running = fixture.running(17 << 20, 3);
    while !running.is_rebasing() {
        fixture.save(&mut running).unwrap();
    }
    running.forget_parent();
    let large = fixture.save(&mut running).unwrap();
    let (base, newest) = fixture.wait(&mut running);
    assert!(newest == large && base != large);
    let next = fixture.save(&mut running).unwrap();
    assert_eq!(fixture.store.manifest(next).unwrap().0.base(), Some(large));
}

/// A rebase once dropped everything older than its base, regardless of the retention rules.
#[test]
fn retention_outlives_the_generations_of_a_running_vm() {
    let fixture = Fixture::new();
    let mut running = fixture.running(1 << 20, 3);
    let first = fixture.save(&mut running).unwrap();
    running.keep(Retention { keep_last: 4, ..Retention::NOTHING });
    let mut taken = vec![first];
    for _ in 0..2 {
        taken.extend((0..3).map(|_| fixture.save(&mut running).unwrap()));
        let (base, _) = fixture.wait(&mut running);
        let list = fixture.store.snapshots(None).unwrap();
        assert!(list.iter().all(|info| info.id == base || info.base == Some(base)), "{list:?}");
    }
    let list = fixture.store.snapshots(None).unwrap();
    assert!((4..taken.len()).contains(&list.len()), "{list:?}");
    for id in taken.iter().rev().take(4) {
        assert!(fixture.store.resolve(&id.to_string()).is_ok());
    }
    assert!(fixture.store.resolve(&first.to_string()).is_err());
}

/// Each takeover once restarted the count. With a failover every few minutes no generation ended, until the store
/// refused a snapshot for its number of packs.
#[test]
fn a_generation_ends_even_if_it_spans_several_primaries() {
    let fixture = Fixture::new();
    let mut running = fixture.running(1 << 20, 5);
    let mut newest = None;
    for counter in 2..=3 {
        // A base and a delta, and then two deltas.
        let taken: Vec<_> = (0..2).map(|_| fixture.save(&mut running).unwrap()).collect();
        assert_eq!(fixture.poll(&mut running), None);
        running.stop().unwrap();
        newest = Some((taken[1], 2 * (counter - 1)));
        running = fixture.in_term(counter, newest, 1 << 20, 5);
    }
    // Three of the four snapshots are deltas, so these are the fourth and fifth delta.
    for _ in 0..2 {
        fixture.save(&mut running).unwrap();
    }
    let (base, _) = fixture.wait(&mut running);
    assert_ne!(Some(base), newest.map(|(parent, _)| parent));
}

/// The guest was once given the time of the commit, which is seconds after the pause if much has changed.
#[test]
fn a_snapshot_is_as_old_as_its_pause_and_not_as_its_commit() {
    let fixture = Fixture::new();
    let mut running = fixture.running(1 << 20, 100);
    let (begun, mut reports) = (Instant::now(), Vec::new());
    running.take_snapshot(&mut reports).unwrap();
    let Some(VmReport::Snapshot(report)) = reports.first() else { panic!("no snapshot") };
    assert!(report.resumed_at + AFTER >= begun && report.resumed_at + AFTER <= Instant::now());
}

/// After a VM stops during a rebase, another rebase must be possible at once, and no temporary file may remain.
#[test]
fn a_rebase_ends_with_its_vm() {
    let fixture = Fixture::new();
    let mut running = fixture.running(64 << 20, 2);
    let taken: Vec<_> = (0..3).map(|_| fixture.save(&mut running).unwrap()).collect();
    running.stop().unwrap();
    assert_eq!(fixture.store.resolve(&taken[0].to_string()).unwrap(), taken[0], "nothing was dropped");
    // Each process has a directory, and this is the only process.
    let directories = std::fs::read_dir(fixture.directory.path().join("store/tmp")).unwrap();
    let temporaries = directories.flat_map(|directory| std::fs::read_dir(directory.unwrap().path()).unwrap());
    assert_eq!(temporaries.count(), 0);
    fixture.store.rebase(&ServiceName::new("memory").unwrap(), None).unwrap();
}

/// Measures the gaps that a rebase causes between snapshots, with SUSTAIN_REBASE_MIB of memory and a snapshot every
/// 100 ms. In the first run the VM thread waits for the rebase.
#[test]
#[ignore = "a measurement: cargo test --release -p sustain-node --lib gaps_around -- --ignored --nocapture"]
#[expect(clippy::print_stdout, reason = "the measurement prints its results")]
fn gaps_around_a_rebase() {
    let mib: usize = std::env::var("SUSTAIN_REBASE_MIB").map_or(512, |text| text.parse().unwrap());
    for in_background in [false, true] {
        let fixture = Fixture::new();
        let mut running = fixture.running(mib << 20, 10);
        fixture.save(&mut running).unwrap();
        let (mut last, mut longest, mut commit) = (Instant::now(), [Duration::ZERO; 2], Duration::ZERO);
        for number in 2..40 {
            fixture.save(&mut running).unwrap();
            // The snapshots before the rebase give the baseline.
            let longest = &mut longest[usize::from(number > 10)];
            *longest = last.elapsed().max(*longest);
            last = Instant::now();
            if number == 10 && !in_background {
                fixture.wait(&mut running);
            }
            let polled = Instant::now();
            if fixture.poll(&mut running).is_some() {
                commit = polled.elapsed();
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        println!(
            "{mib} MiB, in background: {in_background}: longest gap before and after {longest:?}, commit {commit:?}"
        );
    }
}

#[test]
fn a_primary_that_steps_down_abandons_its_rebase() {
    let fixture = Fixture::new();
    let mut running = fixture.running(1 << 20, 3);
    (0..6).for_each(|_| _ = fixture.save(&mut running).unwrap());
    assert!(running.is_rebasing());
    running.stay_after_snapshot(true).unwrap();
    let until = Instant::now() + Duration::from_secs(60);
    while running.is_rebasing() {
        assert_eq!(fixture.poll(&mut running), None);
        assert!(Instant::now() < until, "the rebase never ends");
        std::thread::sleep(Duration::from_millis(1));
    }
    fixture.save(&mut running).unwrap();
    assert!(!running.is_rebasing());
}

/// Regression: a commit that had begun before the primary stepped down kept rewriting the winner's snapshots as they
/// arrived. The final snapshot waited behind it, and the node never became a standby.
#[test]
fn stepping_down_interrupts_the_commit_of_a_rebase() {
    let fixture = Fixture::new();
    let mut running = fixture.running(1 << 20, 3);
    while !running.is_rebasing() {
        fixture.save(&mut running).unwrap();
    }
    while !running.is_rebase_prepared() {
        std::thread::sleep(Duration::from_millis(1));
    }
    // The commit has this snapshot to rewrite.
    fixture.save(&mut running).unwrap();
    let before = fixture.store.snapshots(None).unwrap();

    fixture.interrupted.store(true, Ordering::Release);
    assert_eq!(fixture.poll(&mut running), None);
    assert!(!running.is_rebasing());
    assert_eq!(fixture.store.snapshots(None).unwrap(), before);

    // If the VM continues after all, so do its rebases.
    fixture.interrupted.store(false, Ordering::Release);
    fixture.save(&mut running).unwrap();
    fixture.wait(&mut running);
}

/// One rotten pack of a large base once made the next snapshot a whole new base, before the repair had begun.
#[test]
fn a_damaged_parent_is_awaited_until_its_repair_fails() {
    let fixture = Fixture::new();
    let mut running = fixture.running(4 << 20, 100);
    let base = fixture.save(&mut running).unwrap();
    assert!(!running.awaits_repair(0));
    let pack = fixture.store.manifest(base).unwrap().0.packs[0];
    let reader = fixture.store.read_pack(pack.id).unwrap();
    let mut bytes = vec![0; pack.bytes as usize];
    reader.read_at(0, &mut bytes).unwrap();
    let rot = || {
        let path = fixture.store.path().join(format!("packs/{}/{}.pack", &pack.id.to_string()[..2], pack.id));
        std::fs::remove_file(&path).unwrap();
        std::fs::write(path, vec![0; bytes.len()]).unwrap();
        assert!(fixture.store.set_aside_if_damaged(pack.id).unwrap());
    };
    rot();
    let later_ms = 1 << 40;
    let waits = [0, 119_999, 120_000].map(|ms| running.awaits_repair(later_ms + ms));
    assert_eq!(waits, [true, true, false]);
    fixture.scrub.unrepaired.lock().insert(pack.id);
    assert!(!running.awaits_repair(later_ms));
    fixture.scrub.unrepaired.lock().clear();
    assert!(fixture.save(&mut running).unwrap_err().contains("still being fetched"));

    let mut receiver = fixture.store.receive_pack(pack.id, pack.bytes).unwrap();
    receiver.write(&bytes).unwrap();
    receiver.finish().unwrap();
    let repaired = fixture.save(&mut running).unwrap();
    assert_eq!(fixture.store.manifest(repaired).unwrap().0.base(), Some(base));

    // A final snapshot becomes a base instead of waiting.
    rot();
    assert!(running.awaits_repair(later_ms));
    running.stay_after_snapshot(true).unwrap();
    let last = fixture.save(&mut running).unwrap();
    assert_eq!(fixture.store.manifest(last).unwrap().0.base(), None);
}

#[test]
fn an_aged_generation_is_rebased_only_if_that_frees_space() {
    let fixture = Fixture::new();
    let mut running = fixture.running(64 << 20, 200);
    fixture.save(&mut running).unwrap();
    let large = fixture.save(&mut running).unwrap();
    running.collect_if_due(&mut Vec::new());
    assert!(!running.is_rebasing());
    running.age_generation();
    running.collect_if_due(&mut Vec::new());
    assert!(running.is_rebasing());
    while running.is_rebasing() {
        assert_eq!(fixture.poll(&mut running), None);
    }

    let mut running = fixture.in_term(2, Some((large, 2)), 1 << 20, 200);
    fixture.save(&mut running).unwrap();
    assert!(!running.is_rebasing() && fixture.store.packs_bytes() > 20 << 20);
    running.age_generation();
    running.collect_if_due(&mut Vec::new());
    fixture.wait(&mut running);
    assert!(fixture.store.packs_bytes() < 2 << 20);
}

/// Regression test: `gc` waited for ever if the only standby filled up while the new base was sent to it.
#[test]
fn a_collection_stops_waiting_for_peers_that_have_filled_up() {
    let fixture = Fixture { step_bytes: 64 << 10, ..Fixture::new() };
    fixture.peers.is_slow.store(true, Ordering::Release);
    let mut running = fixture.running(4 << 20, 200);
    fixture.signals.set_durable_seq(Some(0));
    for _ in 0..30 {
        fixture.save(&mut running).unwrap();
    }
    let (answer, mut answered) = tokio::sync::oneshot::channel();
    running.collect(answer);
    fixture.save(&mut running).unwrap();
    running.collect_if_due(&mut Vec::new());
    while fixture.peers.staged.lock().is_empty() {
        assert!(running.is_rebasing() && fixture.poll(&mut running).is_none());
    }
    fixture.signals.set_durable_seq(None);
    running.collect_if_due(&mut Vec::new());
    fixture.wait(&mut running);
    assert!(answered.try_recv().unwrap().is_ok());
}

#[test]
fn a_collection_waits_for_absent_peers_but_not_in_a_cluster_without_any() {
    for is_only_store in [false, true] {
        let fixture = Fixture::new();
        let mut running = fixture.running(1 << 20, 200);
        fixture.save(&mut running).unwrap();
        fixture.signals.set_only_store(is_only_store);
        let (answer, mut answered) = tokio::sync::oneshot::channel();
        running.collect(answer);
        running.collect_if_due(&mut Vec::new());
        assert!(!running.is_rebasing(), "its snapshot is still missing");
        running.take_snapshot(&mut Vec::new()).unwrap();
        // This is the time between two looks.
        std::thread::sleep(Duration::from_millis(300));
        running.collect_if_due(&mut Vec::new());
        assert_eq!(running.is_rebasing(), is_only_store);
        if is_only_store {
            fixture.wait(&mut running);
            assert!(answered.try_recv().unwrap().is_ok());
        }
    }
}
