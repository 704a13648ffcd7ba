//! A running VM and its chain of snapshots.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use sustain_proto::{ServiceName, SnapshotId, Term, TermOrigin};
use sustain_store::{
    Growth, Pace, PushLineage, PushRequest, RebaseOptions, RebasePolicy, Retention, SnapshotInfo, Store,
    error_chain,
};
use sustain_vmdriver::{GuestAgent, GuestError, SnapshotError, SnapshotScope, Vm, VmState, WakeReport};

use super::errors::{StillFetching, is_busy, is_generation_full, is_out_of_space};
use super::generation::Generation;
use super::ingest::Ingest;
use super::lazy::Backfill;
use super::messages::{SnapshotReport, VmReport};
use super::rebase::Rebasing;
use crate::clock;
use crate::logic::Event;
use crate::service::types::ProblemKind;

/// Where a VM's snapshots go, and how often.
pub(super) struct Saving {
    pub(super) service: ServiceName,
    pub(super) store: Store,
    pub(super) interval: Duration,
    /// It has not answered yet: a state that may not work is not saved by itself.
    pub(super) awaits_answer: bool,
    pub(super) policy: RebasePolicy,
    pub(super) retention: Retention,
    /// Whether the VM is to end.
    pub(super) cancelled: Arc<AtomicBool>,
    pub(super) next: NextSeq,
}

/// The number of the next snapshot to begin, which the driver reads without waiting for the VM thread. It is 0 if no
/// snapshot will follow.
#[derive(Default)]
pub(super) struct NextSeq(pub(super) Arc<AtomicU64>);

impl Drop for NextSeq {
    fn drop(&mut self) {
        self.0.store(0, Ordering::SeqCst);
    }
}

/// A VM, and which snapshot comes next.
pub(super) struct Running {
    saving: Saving,
    vm: Box<dyn Vm>,
    term: Term,
    origin: Option<TermOrigin>,
    parent: Option<SnapshotId>,
    /// What was merged into the service since the last snapshot.
    merged: Option<SnapshotId>,
    seq: u64,
    due: Instant,
    /// The guest is to stand still after its next snapshot, or does: none is due.
    stays: bool,
    stall: Stall,
    clock_warning: Option<String>,
    generation: Generation,
    /// Snapshots in a row that could not be taken because an earlier one is not done with.
    skipped: u64,
    /// What is still fetched of the snapshot that it was restored from.
    rest: Option<Backfill>,
    rebasing: Option<Rebasing>,
}

/// Whether the guest stands still by itself, and whether that was told.
#[derive(Debug, Default)]
struct Stall {
    now: bool,
    told: bool,
}

impl Stall {
    fn change(&mut self) -> Option<bool> {
        (std::mem::replace(&mut self.told, self.now) != self.now).then_some(self.now)
    }
}

impl Running {
    pub(super) fn new(
        vm: Box<dyn Vm>,
        term: Term,
        origin: Option<TermOrigin>,
        parent: Option<SnapshotId>,
        saving: Saving,
        rest: Option<Backfill>,
    ) -> Self {
        let seq = origin.map_or(0, |origin| origin.seq);
        let list = saving.store.snapshots(Some(&saving.service)).unwrap_or_else(|error| {
            tracing::warn!(error = error_chain(&error), "cannot list the store's snapshots");
            Vec::new()
        });
        let generation = Generation::of(parent, &list, saving.policy);
        let running = Self {
            vm,
            term,
            origin,
            parent,
            merged: None,
            seq,
            stall: Stall::default(),
            due: Instant::now() + saving.interval,
            clock_warning: None,
            stays: false,
            saving,
            generation,
            skipped: 0,
            rest,
            rebasing: None,
        };
        running.tell_next(running.next_seq());
        running
    }

    /// Says which snapshot has all that the service has done until now.
    fn tell_next(&self, seq: u64) {
        // After the last one before a hand-over there is no next one.
        let seq = if self.due_in() < Duration::MAX { seq } else { 0 };
        self.saving.next.0.store(seq, Ordering::SeqCst);
    }

    pub(super) fn term(&self) -> Term {
        self.term
    }

    /// Continues in a greater term of the same run, with a snapshot at once.
    pub(super) fn renew(&mut self, term: Term) -> Option<VmReport> {
        if term.run() != self.term.run() || term <= self.term {
            return None;
        }
        // A term without a snapshot is unknown to the stores, so it cannot be an origin.
        if self.seq > self.origin.map_or(0, |origin| origin.seq) {
            self.origin = Some(TermOrigin { parent: self.term, seq: self.seq });
        }
        (self.term, self.due) = (term, Instant::now());
        Some(VmReport::Renewed { term, origin: self.origin })
    }

    /// Time left until the next snapshot; zero when it is due.
    pub(super) fn due_in(&self) -> Duration {
        if self.stays || self.saving.awaits_answer {
            Duration::MAX
        } else {
            self.due.saturating_duration_since(Instant::now())
        }
    }

    /// Whether the next snapshot is the last, after which the guest stands still.
    pub(super) fn stay_after_snapshot(&mut self, stay: bool) -> Result<(), SnapshotError> {
        if stay && !self.stays {
            // Its commit would block this thread while it rewrites each snapshot that the successor sends.
            self.rebasing.iter().for_each(Rebasing::give_up);
        }
        self.stays = stay;
        self.tell_next(self.next_seq());
        self.vm.stay_after_snapshot(stay)
    }

    /// The service has given its first answer.
    pub(super) fn answers(&mut self) {
        self.saving.awaits_answer = false;
        self.tell_next(self.next_seq());
    }

    /// The next snapshot continues this one, too.
    pub(super) fn merged(&mut self, head: SnapshotId) {
        self.merged = Some(head);
    }

    /// The number of the next snapshot: none is being taken while this is asked.
    pub(super) fn next_seq(&self) -> u64 {
        self.seq.saturating_add(1)
    }

    /// How programs are run in the guest.
    pub(super) fn guest_agent(&mut self) -> Result<Arc<dyn GuestAgent>, GuestError> {
        self.vm.guest_agent()
    }

    /// How the VM ended, if it has.
    pub(super) fn exited(&mut self) -> Option<String> {
        let state = self.vm.state();
        self.stall.now = matches!(state, VmState::Stalled);
        match state {
            VmState::Running | VmState::Paused | VmState::Stalled => None,
            VmState::Hung { silent } => Some(format!("it has not answered for {} s", silent.as_secs())),
            VmState::Exited(report) => Some(report.to_string()),
        }
    }

    /// Whether the guest stands still by itself, when that has changed since the VM was last looked at.
    pub(super) fn stall_change(&mut self) -> Option<bool> {
        self.stall.change()
    }

    /// The warning about the guest's clock, when it has changed.
    pub(super) fn clock_change(&mut self) -> Option<VmReport> {
        let before = std::mem::replace(&mut self.clock_warning, self.vm.clock_warning());
        (before != self.clock_warning).then(|| VmReport::ClockWarning(self.clock_warning.clone()))
    }

    pub(super) fn stop(self) -> Result<(), Box<dyn Error + Send + Sync>> {
        // Ends after the VM, so that the VM does not wait for it.
        self.rebasing.iter().for_each(Rebasing::give_up);
        Ok(self.vm.stop()?)
    }

    /// What was done to a restored guest, once that is known, and once only.
    pub(super) fn wake_report(&mut self) -> Option<WakeReport> {
        self.vm.take_wake_report()
    }

    /// Takes one snapshot, and returns its number. A failure is noted, and the guest runs on: the next one is
    /// tried in time.
    pub(super) fn take_snapshot(&mut self, notes: &mut Vec<VmReport>) -> Result<u64, String> {
        let started = Instant::now();
        let outcome = self.try_snapshot();
        self.tell_next(self.next_seq());
        // One that fails before it is due was asked for, and must not put off the one that is due.
        if outcome.is_ok() || started >= self.due {
            self.due = next_due(self.due, started, Instant::now(), self.saving.interval);
        }
        match outcome {
            Ok(mut note) => {
                if self.skipped > 0 {
                    tracing::info!(service = %self.saving.service, skipped = self.skipped, "snapshots resumed");
                    self.skipped = 0;
                }
                note.seconds = started.elapsed().as_secs_f64();
                let seq = note.push.seq;
                notes.push(VmReport::Snapshot(Box::new(note)));
                notes.push(VmReport::Event(Event::Taken { seq }));
                // After a last snapshot a rebase would only take up space.
                if !self.stays {
                    self.rebase_if_due(notes);
                }
                Ok(seq)
            }
            Err(error) => {
                let why = error_chain(&*error);
                notes.extend(is_out_of_space(&*error).then_some(VmReport::OutOfSpace));
                if is_generation_full(&*error) {
                    self.generation.refused();
                    self.rebase_if_due(notes);
                }
                if !is_busy(&*error) {
                    notes.push(VmReport::Problem(
                        ProblemKind::Snapshot,
                        format!("cannot take a snapshot: {why}"),
                    ));
                    return Err(why);
                }
                // Told once, not at every tick: the lag is in the status.
                if self.skipped == 0 {
                    notes.push(VmReport::Problem(
                        ProblemKind::Snapshot,
                        format!("snapshots are skipped: {why}"),
                    ));
                }
                self.skipped += 1;
                Err(why)
            }
        }
    }

    fn try_snapshot(&mut self) -> Result<SnapshotReport, Box<dyn Error + Send + Sync + 'static>> {
        if self.rest.as_ref().is_some_and(|rest| !rest.is_whole()) {
            return Err(StillFetching { seq: self.seq }.into());
        }
        self.rest = None;
        let mut push = self.saving.store.begin_push(PushRequest {
            service: self.saving.service.clone(),
            lineage: PushLineage::Explicit {
                term: self.term,
                origin: self.origin,
                parents: self.parent.into_iter().chain(self.merged).collect(),
                seq: self.seq + 1,
            },
            time_ms: clock::wall_ms(),
        })?;
        // What the push finds as its parent is what the VM's changes are counted from: the last snapshot
        // that was committed, or the one that it was restored from.
        let scope = if push.continues() { SnapshotScope::Changes } else { SnapshotScope::Whole };
        // Before the guest pauses: what it does from now on may be too late for this one.
        self.tell_next(self.next_seq().saturating_add(1));
        let timings = self.vm.snapshot(scope, &mut Ingest(&mut push, &self.saving.cancelled))?;
        let now = Instant::now();
        // What came of the snapshot after the pause took its time.
        let after = Duration::try_from_secs_f64(timings.after_ms / 1e3).unwrap_or_default();
        let resumed_at = now.checked_sub(after).unwrap_or(now);
        let report = push.commit()?;
        self.vm.committed();
        self.parent = Some(report.snapshot);
        self.merged = None;
        self.seq = report.seq;
        self.generation.taken();
        Ok(SnapshotReport { push: report, pause_ms: timings.pause_ms, resumed_at, seconds: 0.0 })
    }

    /// How far the generation has grown. A store that cannot say so ends it by the number of its deltas alone.
    fn growth(&self) -> Option<Growth> {
        let growth = self.saving.store.growth(&self.saving.service, &self.rebase_options(None));
        growth
            .inspect_err(|error| tracing::debug!(error = error_chain(error), "cannot measure the generation"))
            .ok()
    }

    fn rebase_options(&self, promote: Option<SnapshotId>) -> RebaseOptions {
        let Saving { policy, retention, .. } = self.saving;
        // It goes on beside the VM that it is for.
        let pace = Pace::Behind;
        RebaseOptions { promote, retention, now_ms: clock::wall_ms(), policy, pace, is_followed: true }
    }

    /// P10: bounds what the deltas of a generation take, and what a manifest lists. The newest *durable*
    /// snapshot becomes the base: what older ones the others hold must not be dropped here for the sake of
    /// one that nobody else has. While nothing becomes durable, the rebase waits. It reads all of that snapshot,
    /// so it is prepared on another thread, and snapshots go on.
    fn rebase_if_due(&mut self, notes: &mut Vec<VmReport>) {
        if self.rebasing.is_some() || !self.generation.is_due(self.growth().as_ref()) {
            return;
        }
        let promoted = match self.newest_durable() {
            Ok(None) if self.generation.can_wait() => return,
            Ok(promoted) => promoted,
            Err(error) => return self.rebase_failed(&error, notes),
        };
        if promoted.is_none() {
            let what = "no snapshot becomes durable and the generation is full: this node drops older snapshots, \
                        except the newest durable one";
            notes.push(VmReport::Warning(what.to_owned()));
        }
        let (store, service) = (self.saving.store.clone(), self.saving.service.clone());
        match Rebasing::start(store, service, self.rebase_options(promoted.or(self.parent))) {
            Ok(rebasing) => self.rebasing = Some(rebasing),
            Err(error) => self.rebase_failed(&error, notes),
        }
    }

    /// Makes a rebase that was prepared come true, between two snapshots.
    pub(super) fn finish_rebase(&mut self, notes: &mut Vec<VmReport>) {
        let Some(outcome) = self.rebasing.as_mut().and_then(Rebasing::outcome) else { return };
        if self.rebasing.take().is_some_and(|rebasing| rebasing.is_cancelled()) {
            return;
        }
        // Nobody else pushes for this VM, so there is nothing to wait for.
        match outcome.and_then(|prepared| prepared.commit(Duration::ZERO)) {
            Ok(report) => {
                let renamed = |old: SnapshotId| {
                    report.kept.iter().find(|(before, _)| *before == old).map(|pair| pair.1)
                };
                self.parent = self.parent.and_then(renamed).or(Some(report.base));
                let following = report.kept.len().saturating_sub(1 + report.held.len());
                self.generation.rebased(following, self.growth().map_or(0, |growth| growth.delta_bytes));
                let newest = self.parent.unwrap_or(report.base);
                notes.push(VmReport::Rebased { base: report.base, newest, dropped: report.dropped.len() });
            }
            Err(error) => self.rebase_failed(&error, notes),
        }
    }

    fn rebase_failed(&mut self, error: &dyn Error, notes: &mut Vec<VmReport>) {
        self.generation.rebase_failed();
        let what = format!("cannot rebase: {}", error_chain(error));
        notes.push(VmReport::Problem(ProblemKind::Rebase, what));
    }

    fn newest_durable(&self) -> Result<Option<SnapshotId>, sustain_store::ReadError> {
        let list = self.saving.store.snapshots(Some(&self.saving.service))?;
        Ok(to_promote(&list, &self.term, self.origin))
    }
}

/// When the next snapshot is due after one that was begun at `begun` and is done `now`. One that the guest asked for
/// comes before it is due, and the next one then at most one interval after it. Ticks that passed meanwhile are
/// skipped, not made up for: the lag shows in the watermark.
fn next_due(due: Instant, begun: Instant, now: Instant, interval: Duration) -> Instant {
    (due + interval).min(begun + interval).max(now)
}

/// The newest durable snapshot of a reign and of what it continues, unless it is a base already.
fn to_promote(list: &[SnapshotInfo], term: &Term, origin: Option<TermOrigin>) -> Option<SnapshotId> {
    let began = |info: &SnapshotInfo| {
        origin.is_some_and(|origin| origin.parent == info.term && info.seq <= origin.seq)
    };
    let ours = list.iter().filter(|info| info.term == *term || began(info));
    let newest = ours.filter(|info| info.durable).max_by_key(|info| info.seq);
    newest.filter(|info| info.base.is_some()).map(|info| info.id)
}

#[cfg(test)]
impl Running {
    pub(super) const fn is_rebasing(&self) -> bool {
        self.rebasing.is_some()
    }

    pub(super) fn keep(&mut self, retention: Retention) {
        self.saving.retention = retention;
    }
}

#[cfg(test)]
mod tests;
