//! A running VM and its chain of snapshots.

mod collecting;
mod coverage;
mod damage;
mod evicting;
mod key_steps;
mod leaving;
mod logging;
mod read_back;
mod space;
mod throttling;
mod yielding;

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use sustain_base::error_chain;
use sustain_failover::Input;
use sustain_failover::cpu::DemandMeter;
use sustain_failover::pacing::{PaceCause, PaceSettings, Pacer, Taken};
use sustain_failover::throttle::Throttle;
use sustain_proto::{ServiceName, SnapshotId, Term, TermOrigin};
use sustain_store::{
    Growth, Pace, PushLineage, PushReport, PushRequest, RebaseError, RebaseOptions, RebasePolicy, Retention,
    SnapshotInfo, Store,
};
use sustain_vmdriver::{
    GuestAgent, GuestError, Power, SnapshotError, SnapshotScope, SnapshotTimings, Vm, VmState, WakeReport,
};

use self::collecting::Collecting;
use self::coverage::WriteBack;
use self::damage::Damage;
pub(super) use self::evicting::Evicting;
use self::leaving::Leaving;
use self::logging::Saving;
use self::read_back::ReadBack;
use self::space::Writing;
use self::throttling::BootHold;
use self::yielding::Yielding;
use super::backfill::Remainder;
use super::cancel::Cancel;
use super::errors::{StillFetching, is_busy, is_generation_full, is_out_of_space};
use super::generation::{Generation, deltas_of};
use super::ingest::Ingest;
use super::lazy::Backing;
use super::messages::{SnapshotReport, Start, VmReport};
use super::push::begin_push;
use super::rebase::{BackgroundRebase, Occasion, Stager, Staging};
use super::revert::Revert;
use crate::clock::{self, Monotonic, millis};
use crate::limits;
use crate::replica::scrub::ScrubWatch;
use crate::service::commit::{Failure, Recording, Signals, TrialHold};
use crate::service::types::{ProblemKind, VmSettings};

/// The least time between two reports of an unchanged pace.
const PACE_REPORT_MS: u64 = 250;

/// Where a VM's snapshots go, and how often.
pub(super) struct SnapshotSettings {
    pub(super) service: ServiceName,
    pub(super) store: Store,
    pub(super) scrub: Arc<ScrubWatch>,
    /// The pace when the VM starts.
    pub(super) pace: PaceSettings,
    pub(super) signals: Arc<Signals>,
    pub(super) stager: Arc<dyn Stager>,
    /// The service has not passed a probe yet. A state that may not work gets no periodic snapshots.
    pub(super) awaits_probe: bool,
    /// The guest may open connections.
    pub(super) is_outbound: bool,
    pub(super) policy: RebasePolicy,
    pub(super) rebases_early: bool,
    pub(super) retention: Retention,
    /// Set when the VM must stop.
    pub(super) cancelled: Arc<AtomicBool>,
    /// Set while a command that ends the VM's run waits for this thread.
    pub(super) interrupted: Arc<AtomicBool>,
    pub(super) next: NextSeq,
    /// Without this, the disk keeps all its blocks.
    pub(super) evicting: Option<Evicting>,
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

/// The newest snapshot of a VM, or the one that it was restored from.
#[derive(Debug, Clone, Copy)]
pub(super) struct Position {
    /// The term in which the VM runs, and that term's origin.
    pub(super) term: Term,
    pub(super) origin: Option<TermOrigin>,
    pub(super) parent: Option<SnapshotId>,
    pub(super) seq: u64,
}

impl Position {
    /// The beginning of a term.
    pub(super) fn start(term: Term, origin: Option<TermOrigin>, parent: Option<SnapshotId>) -> Self {
        Self { term, origin, parent, seq: origin.map_or(0, |origin| origin.seq) }
    }
}

/// A VM's power state, as far as its snapshots are concerned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Activity {
    On,
    /// It is off, and needs one more snapshot.
    OffUnsaved,
    Off,
}

/// What is saved of a VM next, and whether its guest runs afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The guest runs, and is saved periodically.
    Serving,
    /// The guest tries an update, of which neither a snapshot nor a checkpoint may exist before its commit.
    Trial,
    /// The guest is paused, or will stay paused after its next snapshot, so no periodic one is due.
    LastSnapshot,
    /// The guest will stay paused after its next checkpoint.
    LastCheckpoint,
    /// The guest is paused, and the log has its state.
    Checkpointed,
}

/// A VM and the lineage of its next snapshot.
pub(super) struct Running {
    settings: SnapshotSettings,
    /// Precedes `vm`, so that it is dropped first.
    writing: Writing,
    vm: Box<dyn Vm>,
    /// Follows `vm`, which must be dropped first.
    trial: Option<TrialHold>,
    term: Term,
    origin: Option<TermOrigin>,
    parent: Option<SnapshotId>,
    /// The head that was merged since the last snapshot.
    merged: Option<SnapshotId>,
    seq: u64,
    clock: Monotonic,
    pacer: Pacer,
    /// The cause in the last report of the pace, and its time.
    paced: (Option<PaceCause>, u64),
    /// The last snapshot failed.
    is_failing: bool,
    phase: Phase,
    activity: Activity,
    /// The rollback that the next snapshot completes.
    revert: Option<Revert>,
    stall: Stall,
    warnings: Vec<String>,
    generation: Generation,
    /// Consecutive snapshots that were skipped because the VM or the store was busy.
    skipped: u64,
    damage: Damage,
    /// The snapshot from which a restored VM reads on demand.
    backing: Option<Backing>,
    rebase: Option<BackgroundRebase>,
    yielding: Yielding,
    collecting: Collecting,
    /// When to look next for a key change that needs a rebase.
    key_step_ms: u64,
    recording: Recording,
    saving: Option<Saving>,
    /// Until when the first snapshot after a takeover may wait for the guest.
    catches_up_until_ms: u64,
    throttle: Throttle,
    cpu: DemandMeter,
    boot_hold: BootHold,
    leaving: Leaving,
    is_appliance: bool,
    write_back: WriteBack,
    read_back: ReadBack,
}

/// Whether the guest is stalled, and the value last reported.
#[derive(Debug, Default)]
struct Stall {
    now: bool,
    reported: bool,
}

impl Stall {
    fn change(&mut self) -> Option<bool> {
        (std::mem::replace(&mut self.reported, self.now) != self.now).then_some(self.now)
    }
}

impl Running {
    pub(super) fn new(
        vm: Box<dyn Vm>,
        Position { term, origin, parent, seq }: Position,
        settings: SnapshotSettings,
        backing: Option<Backing>,
    ) -> Self {
        let is_off = vm.power() == Power::Off;
        let generation = Generation::of(parent, &known_snapshots(&settings), settings.policy);
        let mut pacer = Pacer::new(0, settings.pace);
        if is_off {
            pacer.force(0);
        }
        let writing = Writing::new(settings.signals.log.clone());
        let mut running = Self {
            vm,
            trial: None,
            term,
            origin,
            parent,
            merged: None,
            seq,
            stall: Stall::default(),
            clock: Monotonic::start(),
            pacer,
            paced: (None, 0),
            is_failing: false,
            activity: if is_off { Activity::OffUnsaved } else { Activity::On },
            revert: None,
            warnings: Vec::new(),
            phase: Phase::Serving,
            settings,
            generation,
            skipped: 0,
            damage: Damage::default(),
            backing,
            rebase: None,
            yielding: Yielding::default(),
            collecting: Collecting::new(),
            key_step_ms: 0,
            recording: Recording::new(),
            saving: None,
            catches_up_until_ms: 0,
            throttle: Throttle::default(),
            cpu: DemandMeter::default(),
            boot_hold: BootHold::Unneeded,
            leaving: Leaving::No,
            is_appliance: false,
            write_back: WriteBack::AFTER_BOOT,
            writing,
            read_back: ReadBack::default(),
        };
        running.begin_generation();
        if parent.is_none() {
            running.begin_boot();
        }
        running.publish_next(running.next_seq());
        running
    }

    /// Publishes the number of the first snapshot that includes all that the service has done so far.
    fn publish_next(&self, seq: u64) {
        // No snapshot follows the final one of a handover.
        let seq = match self.activity {
            Activity::Off if !self.stays_paused() => self.seq,
            _ if self.due_in() < Duration::MAX => seq,
            _ => 0,
        };
        self.settings.next.0.store(seq, Ordering::SeqCst);
    }

    pub(super) fn term(&self) -> Term {
        self.term
    }

    pub(super) const fn position(&self) -> Position {
        Position { term: self.term, origin: self.origin, parent: self.parent, seq: self.seq }
    }

    pub(super) const fn stays_paused(&self) -> bool {
        matches!(self.phase, Phase::LastSnapshot | Phase::Checkpointed)
    }

    /// Whether the VM's run ends with a checkpoint.
    const fn is_ending(&self) -> bool {
        matches!(self.phase, Phase::LastCheckpoint | Phase::Checkpointed)
    }

    /// The part of the VM's state that is still on peers.
    pub(super) fn remainder(&self) -> Option<Arc<Remainder>> {
        self.backing.as_ref().and_then(Backing::remainder)
    }

    /// The VM was restored from the old snapshot of `revert`, and not from its parent.
    pub(super) fn reverts(&mut self, revert: Revert) {
        self.revert = Some(revert);
    }

    pub(super) fn reconfigure(&mut self, settings: &VmSettings) {
        let (old, mut pace) = (self.pacer.settings(), settings.pace());
        // A running VM keeps its outbound access.
        if pace.sees_all_traffic && !old.sees_all_traffic {
            pace = PaceSettings { interval_ms: pace.interval_ms, ..old };
        }
        self.pacer.reconfigure(self.clock.now_ms(), pace);
        let own = &mut self.settings;
        (own.policy, own.retention) = (settings.policy, settings.retention);
        own.awaits_probe &= settings.is_probed;
        own.is_outbound = settings.network.reaches_others();
        self.is_appliance = settings.is_appliance;
        self.generation.set_policy(settings.policy);
        self.publish_next(self.next_seq());
    }

    /// Makes the next snapshot due within `wait`, however long the interval.
    pub(super) fn hasten(&mut self, wait: Duration) {
        self.pacer.hasten(self.clock.now_ms(), millis(wait));
    }

    /// Whether the VM has powered off since the last call. One more snapshot is then due.
    pub(super) fn has_powered_off(&mut self) -> bool {
        let has_changed = self.activity == Activity::On
            && self.vm.power() == Power::Off
            && !self.leaving.has_ordered_shutdown();
        if has_changed {
            self.activity = Activity::Off;
            self.begin_coverage(Start::Off);
            self.refresh();
        }
        has_changed
    }

    /// The VM has booted. Its first snapshot is due at once, or after its first successful probe.
    pub(super) fn powered_on(&mut self, awaits_probe: bool, pace: PaceSettings) {
        (self.activity, self.settings.awaits_probe) = (Activity::On, awaits_probe);
        self.pacer.restart(self.clock.now_ms(), pace);
        self.writing.booted();
        self.begin_coverage(Start::Booted);
        self.begin_boot();
        self.publish_next(self.next_seq());
    }

    /// Makes a snapshot due at once if the VM is off. A running one takes it at the next tick.
    pub(super) fn refresh(&mut self) {
        self.settings.signals.note_activity();
        self.outdate_saving();
        if self.activity == Activity::Off {
            self.activity = Activity::OffUnsaved;
            self.pacer.force(self.clock.now_ms());
            self.publish_next(self.next_seq());
        }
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
        self.term = term;
        // Its files are staged in the old term, which is no longer published.
        self.rebase.iter().for_each(BackgroundRebase::hurry);
        self.pacer.force(self.clock.now_ms());
        self.refresh();
        Some(VmReport::Renewed { term, origin: self.origin })
    }

    /// Time left until the pacer's next decision; zero when it is due.
    pub(super) fn due_in(&self) -> Duration {
        let is_idle = match self.activity {
            Activity::On => self.settings.awaits_probe,
            Activity::OffUnsaved => false,
            Activity::Off => true,
        };
        if self.phase != Phase::Serving || is_idle {
            Duration::MAX
        } else {
            Duration::from_millis(self.pacer.due_ms().saturating_sub(self.clock.now_ms()))
        }
    }

    /// Whether to take a periodic snapshot now.
    pub(super) fn is_snapshot_due(&mut self, reports: &mut Vec<VmReport>) -> bool {
        if !self.due_in().is_zero() || self.is_saving() {
            return false;
        }
        let now_ms = self.observe();
        if self.is_catching_up(now_ms) && self.pacer.postpone(now_ms) {
            return false;
        }
        let is_spared =
            self.is_busy_on_log(now_ms) && self.pacer.spares_busy_guest(now_ms, self.throttle.is_link_busy());
        let is_due =
            !is_spared && self.pacer.has_waited(now_ms, self.snapshot_gap_ms()) && self.pacer.decide(now_ms);
        let stretch = self.pacer.stretch(now_ms);
        let (cause, (reported, reported_ms)) = (stretch.map(|stretch| stretch.cause), self.paced);
        if !self.is_failing && (cause != reported || now_ms >= reported_ms + PACE_REPORT_MS) {
            self.paced = (cause, now_ms);
            reports.push(VmReport::Paced(stretch));
        }
        is_due
    }

    /// The least time between periodic snapshots while a synchronous service waits for its peers. Its log protects the
    /// guest's work meanwhile.
    fn snapshot_gap_ms(&self) -> u64 {
        if matches!(self.boot_hold, BootHold::Until(_)) {
            u64::MAX
        } else if self.rebase.is_some() && self.awaits_staging() {
            u64::from(self.generation.excess_deltas()) * limits::REBASE_STAGED_STEP_MS
        } else {
            0
        }
    }

    /// Whether a rebase waits for the peers to fetch its base even though the generation is long. Replicas cannot
    /// shorten their logs without that base, and clients would wait for it once those are full.
    fn awaits_staging(&self) -> bool {
        self.log().durability().has_log() && self.settings.signals.has_peers() && self.generation.can_stage()
    }

    /// Tells the pacer what has happened, and returns the time.
    fn observe(&mut self) -> u64 {
        let may_idle = self.pacer.settings().may_idle();
        let disk_written_bytes = may_idle.then(|| self.vm.disk_written_bytes()).flatten();
        let now_ms = self.clock.now_ms();
        let mut observation = self.settings.signals.take(disk_written_bytes);
        observation.is_logged &= self.takes_checkpoints() && self.vm.throttle_control().is_some();
        self.pacer.observe(now_ms, observation);
        now_ms
    }

    /// Sets whether the next snapshot is the final one, after which the guest stays paused.
    pub(super) fn stay_after_snapshot(&mut self, stay: bool) -> Result<(), SnapshotError> {
        if stay && !self.stays_paused() {
            // Its commit would block this thread while it rewrites each snapshot that the successor sends.
            self.rebase.iter().for_each(BackgroundRebase::cancel);
        }
        if stay || self.is_on_trial() {
            self.log().disk.reset();
        }
        if self.phase != Phase::Trial {
            self.phase = if stay { Phase::LastSnapshot } else { Phase::Serving };
        }
        self.boot_hold = BootHold::Unneeded;
        self.publish_next(self.next_seq());
        self.vm.stay_after_snapshot(stay)
    }

    pub(super) const fn is_on_trial(&self) -> bool {
        matches!(self.phase, Phase::Trial)
    }

    /// Resumes a guest that has stayed paused after its snapshot, and saves nothing more of it.
    pub(super) fn begin_trial(&mut self) -> Result<(), SnapshotError> {
        self.phase = Phase::Trial;
        self.trial = Some(self.settings.signals.log.begin_trial());
        self.stay_after_snapshot(false)
    }

    /// Ends a trial by making a snapshot of its state due.
    pub(super) fn commit_trial(&mut self) {
        self.phase = Phase::Serving;
        if let Some(trial) = self.trial.take() {
            trial.commit();
        }
        self.pacer.force(self.clock.now_ms());
        self.healthy();
    }

    /// The service has passed its first probe.
    pub(super) fn healthy(&mut self) {
        self.settings.awaits_probe = false;
        self.publish_next(self.next_seq());
    }

    /// Makes `head` the second parent of the next snapshot.
    pub(super) fn merged(&mut self, head: SnapshotId) {
        self.merged = Some(head);
    }

    /// The number of the next snapshot to begin.
    pub(super) fn next_seq(&self) -> u64 {
        self.seq.saturating_add(1)
    }

    pub(super) fn vm(&mut self) -> &mut dyn Vm {
        &mut *self.vm
    }

    /// The agent that runs programs in the guest.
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

    /// Whether the guest is stalled, if that has changed since the last call.
    pub(super) fn stall_change(&mut self) -> Option<bool> {
        self.stall.change()
    }

    /// The warnings about the guest's clock and network, when they have changed.
    pub(super) fn warnings_change(&mut self) -> Option<VmReport> {
        let warnings = self.vm.clock_warning().into_iter().chain(self.vm.gateway_warning()).collect();
        let before = std::mem::replace(&mut self.warnings, warnings);
        (before != self.warnings).then(|| VmReport::GuestWarnings(self.warnings.clone()))
    }

    pub(super) fn stop(self) -> Result<(), Box<dyn Error + Send + Sync>> {
        // The rebase is joined after the VM has stopped, so that the VM does not wait for it.
        self.rebase.iter().for_each(BackgroundRebase::cancel);
        self.log().disk.reset();
        Ok(self.vm.stop()?)
    }

    /// Returns the adjustments made to a restored guest exactly once, when they are known.
    pub(super) fn wake_report(&mut self) -> Option<WakeReport> {
        self.vm.take_wake_report()
    }

    /// Takes one snapshot and returns its number. A command depends on this snapshot, so it waits for a busy store.
    /// After a failure, which is reported, the guest keeps running and the next snapshot is tried on schedule.
    pub(super) fn take_snapshot(&mut self, reports: &mut Vec<VmReport>) -> Result<u64, String> {
        if self.is_on_trial() {
            return Err("an update is being applied".to_owned());
        }
        self.await_saving(reports);
        loop {
            // A snapshot that cannot be written from a checkpoint is read from the VM in the second round.
            let outcome = self.begin_snapshot_within(limits::BUSY_PATIENCE, reports);
            if let Some(outcome) = outcome.or_else(|| self.await_saving(reports)) {
                return outcome;
            }
        }
    }

    /// Begins a periodic snapshot, for which this thread does not wait on a busy store. Returns its outcome, or none if
    /// it is being written in the background.
    pub(super) fn begin_snapshot(&mut self, reports: &mut Vec<VmReport>) -> Option<Result<u64, String>> {
        self.begin_snapshot_within(Duration::ZERO, reports)
    }

    /// Begins a snapshot, and waits up to `patience` for a busy store. Returns the snapshot's outcome, or none if it
    /// is being written in the background.
    fn begin_snapshot_within(
        &mut self,
        patience: Duration,
        reports: &mut Vec<VmReport>,
    ) -> Option<Result<u64, String>> {
        let (started, begun_ms) = (Instant::now(), self.observe());
        self.sync_on_request();
        self.writing.snapshot_begun();
        let outcome = match self.start_saving(started, begun_ms) {
            Ok(true) => return None,
            Ok(false) => self.try_snapshot(begun_ms, patience),
            Err(error) => Err(error),
        };
        Some(self.conclude(outcome, started, begun_ms, reports))
    }

    /// Acts on the outcome of a snapshot.
    fn conclude(
        &mut self,
        outcome: Result<SnapshotReport, Failure>,
        started: Instant,
        begun_ms: u64,
        reports: &mut Vec<VmReport>,
    ) -> Result<u64, String> {
        if outcome.is_ok() && self.activity == Activity::OffUnsaved {
            self.activity = Activity::Off;
        }
        self.publish_next(self.next_seq());
        self.is_failing = outcome.is_err();
        if self.is_failing {
            let now_ms = self.clock.now_ms();
            self.pacer.failed(begun_ms, now_ms);
            if self.activity == Activity::OffUnsaved {
                let wait_ms = self.pacer.settings().interval_ms.min(millis(limits::OFF_SNAPSHOT_RETRY));
                self.pacer.force(now_ms + wait_ms);
            }
        }
        match outcome {
            Ok(mut report) => {
                if self.skipped > 0 {
                    tracing::info!(service = %self.settings.service, skipped = self.skipped, "snapshots resumed");
                    self.skipped = 0;
                }
                report.seconds = started.elapsed().as_secs_f64();
                let seq = report.push.seq;
                reports.push(VmReport::Snapshot(Box::new(report)));
                reports.push(VmReport::Input(Input::Taken { seq }));
                // After a last snapshot a rebase would only take up space.
                if !self.stays_paused() {
                    self.rebase_if_due(reports);
                }
                // Under load, the next snapshot begins at once.
                self.evict_if_due();
                Ok(seq)
            }
            Err(error) => {
                let why = error_chain(&*error);
                reports.extend(is_out_of_space(&*error).then_some(VmReport::OutOfSpace));
                if is_generation_full(&*error) {
                    self.generation.refused();
                    self.rebase_if_due(reports);
                }
                if !is_busy(&*error) {
                    reports.push(VmReport::Problem(
                        ProblemKind::Snapshot,
                        format!("cannot take a snapshot: {why}"),
                    ));
                    return Err(why);
                }
                // Reported once, not at every tick; the status shows the lag.
                if self.skipped == 0 {
                    reports.push(VmReport::Problem(
                        ProblemKind::Snapshot,
                        format!("snapshots are skipped: {why}"),
                    ));
                }
                self.skipped += 1;
                Err(why)
            }
        }
    }

    fn push_request(&self) -> PushRequest {
        PushRequest {
            service: self.settings.service.clone(),
            lineage: PushLineage::Explicit {
                term: self.term,
                origin: self.origin,
                parents: self.parent.into_iter().chain(self.merged).collect(),
                seq: self.next_seq(),
            },
            time_ms: clock::wall_ms(),
        }
    }

    /// Reads a snapshot from the VM, after waiting up to `patience` for a busy store.
    fn try_snapshot(&mut self, begun_ms: u64, patience: Duration) -> Result<SnapshotReport, Failure> {
        let salvaged = self.salvage(begun_ms, patience)?;
        self.stop_logging();
        self.abandon_damaged_packs(begun_ms);
        let healing = self.damage.healing.take();
        let is_mending = salvaged.is_some() || healing.is_some();
        let remainder = self.remainder();
        if remainder.as_ref().is_some_and(|remainder| remainder.blocks_snapshots) {
            return Err(StillFetching { seq: self.seq }.into());
        }
        let mut push = match salvaged {
            Some(push) => push,
            None => begin_push(&self.settings.store, &self.push_request(), patience)?,
        };
        if remainder.is_some() && !push.continues() {
            return Err(StillFetching { seq: self.seq }.into());
        }
        if !push.continues() && !self.stays_paused() && self.awaits_repair(begun_ms) {
            return Err(StillFetching { seq: self.seq }.into());
        }
        // The VM tracks its changes relative to the push's parent: the last committed snapshot, or the restored one.
        // Only a whole snapshot can read what has not changed.
        let scope =
            if push.continues() && !is_mending { SnapshotScope::Changes } else { SnapshotScope::Whole };
        if scope == SnapshotScope::Changes && !self.stays_paused() {
            push.leave_half_the_cores();
        }
        // Published before the pause, because work from now on may miss this snapshot.
        self.publish_next(self.next_seq().saturating_add(1));
        let unsaved =
            if push.continues() { self.recording.read(|recorder| recorder.overlay.changes()) } else { None };
        let unsaved = unsaved.unwrap_or_default();
        let log = &self.settings.signals.log;
        let (epoch, ticket) = (log.epoch(self.term).map(|(epoch, _)| epoch), log.begin());
        self.hold_boot(ticket);
        let extent = self.next_extent();
        let revert = self.revert.as_ref().filter(|_| scope == SnapshotScope::Changes);
        let mut ingest = Ingest::new(&mut push, &self.settings.cancelled, revert, &unsaved, healing.as_ref());
        let timings = extent.capture(&mut *self.vm, scope, &mut ingest)?;
        let (resumed_at, captured_ms) = (resumed_at(&timings), self.clock.now_ms());
        self.record_losses(&mut push)?;
        // A failed commit may still appear in the store, and a log must not name two states by one number.
        self.seq += u64::from(epoch.is_some());
        let report = push.commit()?;
        self.vm.committed();
        self.restart_log(epoch, ticket, &report, extent);
        (self.merged, self.revert) = (None, None);
        self.stored(
            &report,
            Taken { seq: report.seq, begun_ms, captured_ms, committed_ms: self.clock.now_ms() },
        );
        if let Some(backing) =
            self.backing.as_mut().filter(|backing| is_mending || backing.abandoned.is_active())
        {
            backing.move_to(report.snapshot, report.base.unwrap_or(report.snapshot));
            backing.abandoned.recorded();
        }
        Ok(SnapshotReport { push: report, pause_ms: timings.pause_ms, resumed_at, seconds: 0.0 })
    }

    /// Continues from a snapshot that has been committed to the store.
    fn stored(&mut self, report: &PushReport, taken: Taken) {
        self.parent = Some(report.snapshot);
        self.seq = report.seq;
        self.follow(report.snapshot, report.base.unwrap_or(report.snapshot), true);
        self.writing.snapshot_stored(report);
        self.generation.taken();
        if report.base.is_none() {
            self.begin_generation();
        }
        self.measure_generation();
        self.pacer.taken(taken);
    }

    /// Lets a restored VM read from its newest snapshot, which has this base.
    fn follow(&mut self, newest: SnapshotId, base: SnapshotId, is_new: bool) {
        // Until its first snapshot, a VM that was rolled back differs from the newest.
        if let Some(backing) = self.backing.as_mut().filter(|_| self.revert.is_none()) {
            backing.follow(newest, base, is_new);
        }
    }

    /// How far the generation has grown. If the store cannot tell, only the number of deltas counts.
    fn growth(&mut self) -> Option<Growth> {
        let store = self.settings.store.clone();
        let service = self.settings.service.clone();
        let options = self.rebase_options(None, Occasion::Growth);
        let growth = self.beside_checkpoints(|| store.growth(&service, &options)).ok()?;
        growth
            .inspect_err(|error| tracing::debug!(error = error_chain(error), "cannot measure the generation"))
            .ok()
    }

    fn is_rebase_due(&mut self) -> bool {
        // A VM that is off takes no further snapshot, after which to look again.
        if !self.generation.looks(self.clock.now_ms()) && self.activity == Activity::On {
            return self.generation.is_due(None);
        }
        let estimate = self.settings.store.rebase_estimate(&self.settings.service).unwrap_or_default();
        // A base from the middle of bulk work is outdated at once, and writing it slows that work down.
        let pays = self.settings.rebases_early
            && self.throttle.is_calm(self.clock.now_ms())
            && self.generation.pays(estimate.overhead_bytes, estimate.write_bytes);
        if (pays || estimate.is_required) && self.generation.may_rebase() {
            return true;
        }
        let growth = self.growth();
        self.generation.is_due(growth.as_ref())
    }

    fn rebase_options(&self, promote: Option<SnapshotId>, occasion: Occasion) -> RebaseOptions {
        let SnapshotSettings { policy, retention, .. } = self.settings;
        // It runs at background priority beside the VM.
        let pace = Pace::Behind;
        // One standby that stays full must not keep this node's own rebases from compacting.
        let free_bytes = self.settings.signals.replica_free_bytes().into_iter();
        let replica_free_bytes =
            if occasion == Occasion::Collection { free_bytes.min() } else { free_bytes.max() };
        RebaseOptions {
            promote,
            retention,
            now_ms: clock::wall_ms(),
            policy,
            pace,
            is_followed: true,
            replica_free_bytes,
        }
    }

    /// A rebase bounds the size of a generation's deltas and of its manifests. The newest *durable* snapshot becomes
    /// the base, because older snapshots that peers hold must not be dropped for one that only this node has. While
    /// nothing becomes durable, the rebase waits. It is prepared on another thread while snapshots continue.
    fn rebase_if_due(&mut self, reports: &mut Vec<VmReport>) {
        if !self.may_stage() {
            self.rebase.iter().for_each(BackgroundRebase::hurry);
        }
        if let Some(rebase) = &self.rebase {
            // A base under an old key would cross the uplink only to be replaced. A long generation needs it anyway,
            // because it has too little room for the snapshots that are taken during another rebase.
            if self.generation.is_young() && rebase.has_old_key(&self.settings.store, &self.settings.service)
            {
                rebase.cancel();
            }
            return;
        }
        if !self.is_rebase_due() {
            return;
        }
        self.yielding.is_deferred = self.should_rebase_yield();
        if self.yielding.is_deferred {
            return;
        }
        let promoted = self.newest_durable();
        if promoted.is_none() && self.generation.can_wait() {
            return;
        }
        if promoted.is_none() {
            let what = "no snapshot becomes durable and the generation is full: this node drops older snapshots, \
                        except the newest durable one";
            reports.push(VmReport::Warning(what.to_owned()));
        }
        self.start_rebase(promoted.or(self.parent), Occasion::Growth, reports);
    }

    /// Whether the generation has room to wait until the peers have fetched a new base.
    fn may_stage(&self) -> bool {
        self.generation.can_wait() || self.awaits_staging()
    }

    fn start_rebase(
        &mut self,
        promoted: Option<SnapshotId>,
        occasion: Occasion,
        reports: &mut Vec<VmReport>,
    ) {
        let store = self.settings.store.clone();
        let service = self.settings.service.clone();
        let is_lonely = occasion == Occasion::Collection && !self.settings.signals.has_peers();
        let is_staged = !is_lonely && self.may_stage();
        let staging = is_staged.then(|| Staging { stager: self.settings.stager.clone(), term: self.term });
        match BackgroundRebase::start(
            store,
            service,
            self.rebase_options(promoted, occasion),
            occasion,
            staging,
        ) {
            Ok(rebase) => {
                self.generation.rebase_begun();
                self.collecting.rebase_begun(self.clock.now_ms());
                self.rebase = Some(rebase);
            }
            Err(error) => self.rebase_failed(&error, reports),
        }
    }

    /// Commits a prepared rebase, between two snapshots.
    pub(super) fn finish_rebase(&mut self, reports: &mut Vec<VmReport>) {
        if self.is_saving() {
            return;
        }
        let Some(outcome) = self.rebase.as_mut().and_then(BackgroundRebase::outcome) else { return };
        let Some(rebase) = self.rebase.take() else { return };
        if rebase.is_cancelled() {
            let has_old_key = rebase.has_old_key(&self.settings.store, &self.settings.service);
            // These hold the store and the staged files, which the next rebase needs.
            drop(outcome);
            drop(rebase);
            // The replacement cannot wait for a snapshot, because a stopped service takes none.
            if has_old_key && self.phase == Phase::Serving {
                self.generation.look_again();
                self.rebase_if_due(reports);
            }
            return;
        }
        // Only this thread pushes for the VM, so there is nothing to wait for. The commit also rewrites the snapshots
        // of a rival primary, and may never catch up with them, so stepping down must be able to interrupt it.
        let interrupt = Cancel(self.settings.interrupted.clone());
        let parent = self.parent;
        let commit = || {
            let mut prepared = outcome?;
            // The disk may have evicted blocks that only this snapshot has.
            prepared.require(parent);
            prepared.commit_with(Duration::ZERO, &interrupt)
        };
        let committed = match self.beside_checkpoints(commit) {
            Ok(committed) => committed,
            Err(error) => return self.rebase_failed(&error, reports),
        };
        match committed {
            Err(RebaseError::Cancelled) => {}
            // Nothing has required this rebase, and a store that is busy or full gets another one later.
            Err(error) if rebase.occasion != Occasion::Growth => {
                let error = error_chain(&error);
                tracing::warn!(service = %self.settings.service, error, "cannot free unused space");
                self.collecting.conclude(self.clock.now_ms(), Err(error));
            }
            Ok(report) => {
                if rebase.occasion == Occasion::Collection {
                    self.collecting.conclude(self.clock.now_ms(), Ok(&report));
                }
                let renamed = |old: SnapshotId| {
                    report.kept.iter().find(|(before, _)| *before == old).map(|pair| pair.1)
                };
                let parent = self.parent.and_then(renamed);
                parent.into_iter().for_each(|parent| self.follow(parent, report.base, false));
                // The VM tracks its changes relative to the parent, so no other snapshot can take its place. A large
                // base and its deltas keep their ids.
                self.parent = parent.or(self.parent);
                self.check_log_key();
                let following = deltas_of(self.parent, &known_snapshots(&self.settings));
                let delta_bytes = self.growth().map_or(0, |growth| growth.delta_bytes);
                self.generation.rebased(following, delta_bytes);
                self.writing.delta_bytes = delta_bytes;
                self.begin_generation();
                let newest = self.parent.unwrap_or(report.base);
                let (dropped, staging) = (report.dropped.len(), rebase.staging());
                reports.push(VmReport::Rebased { base: report.base, newest, dropped, staging });
            }
            Err(error) => self.rebase_failed(&error, reports),
        }
    }

    fn rebase_failed(&mut self, error: &dyn Error, reports: &mut Vec<VmReport>) {
        self.generation.rebase_failed();
        let what = format!("cannot rebase: {}", error_chain(error));
        self.collecting.conclude(self.clock.now_ms(), Err(what.clone()));
        reports.push(VmReport::Problem(ProblemKind::Rebase, what));
    }

    fn newest_durable(&self) -> Option<SnapshotId> {
        // Until the restored base has arrived, no snapshot of this VM is complete here.
        let is_remote = self.remainder().is_some();
        let known = self.settings.store.snapshots_known(&self.settings.service).into_iter();
        let usable = known.filter_map(|(info, is_complete)| (is_complete || is_remote).then_some(info));
        to_promote(&usable.collect::<Vec<_>>(), &self.term, self.origin)
    }
}

/// When the guest resumed from a snapshot that has just been captured.
fn resumed_at(timings: &SnapshotTimings) -> Instant {
    let (now, after) =
        (Instant::now(), Duration::try_from_secs_f64(timings.after_ms / 1e3).unwrap_or_default());
    now.checked_sub(after).unwrap_or(now)
}

/// The service's snapshots, including those whose base is partly on peers.
fn known_snapshots(settings: &SnapshotSettings) -> Vec<SnapshotInfo> {
    settings.store.snapshots_known(&settings.service).into_iter().map(|(info, _)| info).collect()
}

/// The newest durable snapshot of a term or of the branch that it continues, unless that is already a base.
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
    pub(super) fn is_rebase_prepared(&self) -> bool {
        self.rebase.as_ref().is_some_and(BackgroundRebase::is_finished)
    }

    pub(super) const fn is_rebasing(&self) -> bool {
        self.rebase.is_some()
    }

    pub(super) fn fill_generation(&mut self) {
        (0..limits::REBASE_POSTPONED_MAX).for_each(|_| self.generation.taken());
    }

    /// Makes the next snapshot a base, as a very large change does.
    pub(super) fn forget_parent(&mut self) {
        self.parent = None;
    }

    pub(super) fn keep(&mut self, retention: Retention) {
        self.settings.retention = retention;
    }
}

#[cfg(test)]
mod tests;
