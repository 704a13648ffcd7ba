//! Injects a power cut, a kill or an I/O error at the disk calls of a replication script. Acknowledged parts must
//! survive and be restorable, parts reported after a restart must be durable, and the script must be able to finish.
//!
//! As in the store's tests, `SUSTAIN_CRASH_SEEDS` tests every call with that many seeds.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use sustain_proto::{Cut, SnapshotId};
use sustain_store::disk::Disk;
use sustain_store::{DirectoryTarget, KeySource, NoProgress, Store};

use super::simulated_disk::{Fault, Simulated};
use super::world::*;
use crate::replication::logic::{Catalog, Claim, Pack, Part, PersistedState, Which};
use crate::replication::storage::{PartList, ReplicaStore, ReplicaStoreError};

const EIO: i32 = 5;

/// A primary's successive catalogs and all their parts.
struct Fixture {
    catalogs: Vec<Arc<Catalog>>,
    parts: Vec<(Pack, Part, PartList, Vec<u8>)>,
    content: Vec<(SnapshotId, Vec<u8>)>,
}

static WHOLE: LazyLock<Fixture> = LazyLock::new(|| Fixture::new(None));
static CUT: LazyLock<Fixture> = LazyLock::new(|| Fixture::new(Cut::in_groups(2, 4)));

impl Fixture {
    fn new(cut: Option<Cut>) -> Self {
        let primary = Node::new(1);
        let mut fixture = Self { catalogs: Vec::new(), parts: Vec::new(), content: Vec::new() };
        let mut bytes = noise(1, 3 * GROUP);
        for step in 0..3_usize {
            bytes[step * GROUP..][..5_000].copy_from_slice(&noise(step as u64, 5_000));
            fixture.content.push((primary.push(&bytes), bytes.clone()));
            fixture.publish(&primary, cut);
        }
        let newest = fixture.content[2].0;
        primary.store.mark_durable(newest, 1).unwrap();
        let prepared = primary.store.prepare_rebase(&service(SERVICE), None, &NoProgress).unwrap();
        prepared.commit(std::time::Duration::ZERO).unwrap();
        fixture.publish(&primary, cut);
        fixture.content.push((fixture.catalogs[3].entries[0].id, bytes));
        fixture
    }

    fn publish(&mut self, primary: &Node, cut: Option<Cut>) {
        let known = self.catalogs.last().map(|known| &**known);
        let catalog = published(primary, known, cut, &[node(3)]);
        for pack in catalog.packs() {
            let fragments = (0..pack.cut.map_or(0, |cut| cut.total)).map(|index| pack.share(index));
            for part in fragments.chain([pack.whole()]) {
                if self.parts.iter().all(|(_, known, ..)| *known != part) {
                    let list = primary.replica().list(&part, &pack).unwrap().unwrap();
                    let bytes = bytes_of(primary.replica(), &part, &pack).unwrap();
                    self.parts.push((pack, part, list, bytes));
                }
            }
        }
        self.catalogs.push(catalog);
    }

    /// The parts of kind `which` of a catalog's packs.
    fn of(&self, catalog: usize, which: Which) -> Vec<&(Pack, Part, PartList, Vec<u8>)> {
        let listed: BTreeSet<_> = self.catalogs[catalog].packs().iter().map(|pack| pack.id).collect();
        let parts = self.parts.iter();
        parts.filter(|(_, part, ..)| part.which == which && listed.contains(&part.pack)).collect()
    }
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Keep(u64),
    Remember(usize),
    /// Receives and syncs these parts of the catalog's packs, omitting the given number of packs.
    Receive(usize, Which, usize),
    /// Rebuilds and syncs this fragment of each of the catalog's packs, from the given parts, which are received
    /// without being synced.
    Make(usize, u8, &'static [Which]),
    /// Drop these parts of this catalog's packs.
    Drop(usize, Which),
    /// Drops the catalog's parts that the next one does not list, and prunes superseded snapshots.
    Leave(usize),
    Reopen,
}

const ALL: Which = Which::Whole;

const SCRIPT: [Step; 14] = [
    Step::Keep(1),
    Step::Remember(0),
    Step::Receive(0, ALL, 1),
    Step::Receive(0, ALL, 0),
    Step::Remember(1),
    Step::Receive(1, ALL, 0),
    Step::Keep(2),
    Step::Reopen,
    Step::Remember(2),
    Step::Receive(2, ALL, 1),
    Step::Receive(2, ALL, 0),
    Step::Remember(3),
    Step::Receive(3, ALL, 0),
    Step::Leave(2),
];

const SCRIPT_CUT: [Step; 14] = [
    Step::Remember(0),
    Step::Receive(0, Which::Fragment(1), 0),
    Step::Remember(2),
    Step::Receive(2, Which::Fragment(1), 1),
    Step::Receive(2, Which::Fragment(1), 0),
    Step::Make(2, 3, &[Which::Fragment(1), Which::Fragment(2)]),
    Step::Reopen,
    // The node moves to another fragment.
    Step::Drop(2, Which::Fragment(1)),
    Step::Receive(2, ALL, 0),
    Step::Make(2, 0, &[ALL]),
    Step::Drop(2, ALL),
    Step::Remember(3),
    Step::Receive(3, Which::Fragment(3), 0),
    Step::Leave(2),
];

fn claim(number: u64) -> Claim {
    Claim { node: node(2), life: number, number, index: None, moving: None }
}

/// A node on a simulated disk, and what it has acknowledged.
struct World {
    fixture: &'static Fixture,
    disk: Simulated,
    processes: u32,
    open: Option<(Store, ReplicaStore)>,
    claim: Option<u64>,
    claim_in_doubt: Option<u64>,
    catalog: Option<usize>,
    catalog_in_doubt: Option<usize>,
    synced: BTreeSet<Part>,
}

impl World {
    fn new(fixture: &'static Fixture) -> Self {
        Self {
            fixture,
            disk: Simulated::default(),
            processes: 0,
            open: None,
            claim: None,
            claim_in_doubt: None,
            catalog: None,
            catalog_in_doubt: None,
            synced: BTreeSet::new(),
        }
    }

    fn open(&mut self) -> Result<PersistedState, String> {
        self.open = None;
        let disk: Arc<dyn Disk> = Arc::new(self.disk.clone());
        let store = try_open_store(&disk, Path::new("/store"), KeySource::Given([3; 32]));
        let store = store.map_err(|error| sustain_base::error_chain(&error))?;
        let (replica, persisted) = ReplicaStore::open(store.clone(), node(2), Path::new("/kept"))
            .map_err(|error| sustain_base::error_chain(&error))?;
        self.open = Some((store, replica));
        Ok(persisted)
    }

    fn step(&mut self, step: Step) -> Result<(), ReplicaStoreError> {
        let Some((store, replica)) = self.open.as_ref() else { panic!("the store is closed") };
        match step {
            Step::Keep(number) => {
                self.claim_in_doubt = Some(number);
                replica.save_claim(&claim(number))?;
                (self.claim, self.claim_in_doubt) = (Some(number), None);
            }
            Step::Remember(number) => {
                self.catalog_in_doubt = Some(number);
                replica.save_catalog(&self.fixture.catalogs[number])?;
                (self.catalog, self.catalog_in_doubt) = (Some(number), None);
            }
            Step::Receive(catalog, which, without) => {
                let wanted = self.fixture.of(catalog, which);
                let wanted = &wanted[..wanted.len() - without];
                wanted.iter().try_for_each(|part| receive_part(replica, part))?;
                let parts: Vec<Part> = wanted.iter().map(|(_, part, ..)| *part).collect();
                self.synced.extend(synced(&replica.sync(&parts)));
            }
            Step::Make(catalog, index, from) => {
                let mut made = Vec::new();
                for pack in self.fixture.catalogs[catalog].packs() {
                    let from: Vec<Part> =
                        from.iter().map(|which| Part { pack: pack.id, which: *which }).collect();
                    for part in self.fixture.parts.iter().filter(|(_, part, ..)| from.contains(part)) {
                        receive_part(replica, part)?;
                    }
                    replica.build_part(&pack.share(index), &from)?;
                    let fetched: Vec<Part> =
                        from.into_iter().filter(|part| !self.synced.contains(part)).collect();
                    replica.drop_parts(&fetched)?;
                    made.push(pack.share(index));
                }
                self.synced.extend(synced(&replica.sync(&made)));
            }
            Step::Drop(catalog, which) => {
                let dropped: Vec<Part> =
                    self.fixture.of(catalog, which).iter().map(|(_, part, ..)| *part).collect();
                dropped.iter().for_each(|part| _ = self.synced.remove(part));
                replica.drop_parts(&dropped)?;
            }
            Step::Leave(catalog) => {
                let next = self.fixture.catalogs[catalog + 1].packs();
                let listed = |part: &Part| next.iter().any(|pack| pack.id == part.pack);
                let dropped: Vec<Part> = self.synced.iter().filter(|part| !listed(part)).copied().collect();
                dropped.iter().for_each(|part| _ = self.synced.remove(part));
                replica.drop_parts(&dropped)?;
                // The node does this when a new base arrives. It may fail if the store is busy.
                let _ = store.retire_superseded(self.fixture.catalogs[catalog + 1].entries[0].id);
            }
            Step::Reopen => {}
        }
        Ok(())
    }

    /// Reopens the node after a fault and checks the state that it reports.
    fn check(&mut self, context: &str) -> BTreeSet<Part> {
        let persisted = self.open().unwrap_or_else(|error| panic!("{context}: {error}"));
        let number = persisted.claim.map(|claim| claim.number);
        assert!(number == self.claim || number == self.claim_in_doubt, "{context}: claim {number:?}");
        (self.claim, self.claim_in_doubt) = (number, None);
        let found = persisted.catalogs.first();
        let catalogs = &self.fixture.catalogs;
        let found = found.map(|found| catalogs.iter().position(|catalog| catalog == found).unwrap());
        assert!(
            found == self.catalog || found == self.catalog_in_doubt,
            "{context}: catalog {found:?} instead of {:?}",
            self.catalog
        );
        (self.catalog, self.catalog_in_doubt) = (found, None);
        let parts: BTreeSet<Part> = persisted.parts.iter().map(|(part, _)| *part).collect();
        let listed = found.map(|found| catalogs[found].packs()).unwrap_or_default();
        let listed: BTreeSet<_> = listed.iter().map(|pack| pack.id).collect();
        let lost = self.synced.iter().filter(|part| listed.contains(&part.pack) && !parts.contains(part));
        let lost: Vec<_> = lost.collect();
        assert!(lost.is_empty(), "{context}: {lost:?} were synced");
        let Some((store, replica)) = &self.open else { panic!("{context}") };
        for part in &parts {
            let (pack, _, _, bytes) = self.fixture.parts.iter().find(|(_, known, ..)| known == part).unwrap();
            assert!(bytes_of(replica, part, pack).unwrap() == *bytes, "{context}: wrong bytes");
        }
        let entries = found.map(|found| &catalogs[found].entries);
        for entry in entries.into_iter().flatten() {
            if entry.packs.iter().all(|pack| pack.cut.is_none() && parts.contains(&pack.whole())) {
                let directory = tempfile::tempdir().unwrap();
                let outcome = store.restore(entry.id, &DirectoryTarget::new(directory.path()), &NoProgress);
                assert!(outcome.is_ok(), "{context}: {outcome:?}");
                let expected = &self.fixture.content.iter().find(|(id, _)| *id == entry.id).unwrap().1;
                assert!(std::fs::read(directory.path().join("ram")).unwrap() == *expected, "{context}");
            }
        }
        parts
    }

    fn end_process(&mut self, disk: &Simulated) {
        self.open = None;
        disk.kill();
        self.processes += 1;
        self.disk = disk.process(self.processes);
    }
}

fn receive_part(
    replica: &ReplicaStore,
    (pack, part, list, bytes): &(Pack, Part, PartList, Vec<u8>),
) -> Result<(), ReplicaStoreError> {
    let receiver = replica.receive(pack, part, list.clone())?;
    for (group, bytes) in bytes.chunks(GROUP).enumerate() {
        receiver.write(group, bytes)?;
    }
    Ok(())
}

/// A script, and the parts that must be present at its end.
#[derive(Clone, Copy)]
struct Plan {
    fixture: &'static Fixture,
    script: &'static [Step],
    ends_with: Which,
}

impl Plan {
    fn step(world: &mut World, step: Step) -> Result<(), String> {
        if matches!(step, Step::Reopen) {
            return world.open().map(|_| ());
        }
        world.step(step).map_err(|error| sustain_base::error_chain(&error))
    }

    /// Runs the script with a fault at call `nth`. Returns whether the fault was reached.
    fn run(self, fault: Fault, nth: u64, seed: u64) -> bool {
        let context = format!("{fault:?} at call {nth}, seed {seed}");
        let mut world = World::new(self.fixture);
        let disk = world.disk.clone();
        world.open().unwrap();
        disk.arm(nth, fault, seed);
        let mut done = 0;
        for step in self.script {
            if Self::step(&mut world, *step).is_err() || disk.struck() {
                break;
            }
            done += 1;
        }
        if !disk.struck() {
            return false;
        }
        match fault {
            Fault::PowerCut => {
                world.open = None;
                disk.restart(seed);
            }
            Fault::Kill => world.end_process(&disk),
            _ => {
                world.open = None;
                world.disk.disarm();
            }
        }
        let reported = world.check(&context);
        // The parts reported now must also survive a power cut.
        world.open = None;
        disk.cut();
        disk.restart(seed + 1);
        world.processes += 1;
        world.disk = disk.process(world.processes);
        let again = world.check(&format!("{context}, and a power cut"));
        assert!(reported.is_subset(&again), "{context}: {reported:?} {again:?}");
        for step in &self.script[done..] {
            assert_eq!(Self::step(&mut world, *step), Ok(()), "{context}: {step:?}");
        }
        let parts = world.check(&format!("{context}, at the end"));
        let expected: BTreeSet<Part> =
            self.fixture.of(3, self.ends_with).iter().map(|(_, part, ..)| *part).collect();
        assert!(parts.is_superset(&expected), "{context}: {parts:?}");
        true
    }

    fn sweep(self, fault: Fault, stride: usize) {
        let seeds: Option<u64> = std::env::var("SUSTAIN_CRASH_SEEDS").ok().and_then(|text| text.parse().ok());
        let stride = if seeds.is_some() { 1 } else { stride };
        for nth in (1..).step_by(stride) {
            for seed in 0..seeds.unwrap_or(1) {
                let seed = if seeds.is_some() { seed } else { nth };
                if !self.run(fault, nth, seed) {
                    assert!(nth > 100, "the script makes only {nth} calls");
                    return;
                }
            }
        }
    }
}

fn whole() -> Plan {
    Plan { fixture: &WHOLE, script: &SCRIPT, ends_with: Which::Whole }
}

fn cut() -> Plan {
    Plan { fixture: &CUT, script: &SCRIPT_CUT, ends_with: Which::Fragment(3) }
}

#[test]
fn synced_parts_survive_power_cut_at_any_call() {
    whole().sweep(Fault::PowerCut, 5);
    cut().sweep(Fault::PowerCut, 5);
}

#[test]
fn synced_parts_survive_kill_at_any_call() {
    whole().sweep(Fault::Kill, 9);
    cut().sweep(Fault::Kill, 9);
}

#[test]
fn synced_parts_survive_io_error_at_any_call() {
    whole().sweep(Fault::Fail(EIO), 9);
    cut().sweep(Fault::Fail(EIO), 9);
}

#[test]
fn synced_parts_survive_full_disk_at_any_call() {
    whole().sweep(Fault::Full, 13);
    cut().sweep(Fault::Full, 13);
}
