//! When a running VM takes checkpoints, and how they relate to its snapshots.
//!
//! A snapshot is normally written in the background from a checkpoint, whose entry names it. If the log cannot take a
//! change, a snapshot is read from the VM, and the log begins anew there. No checkpoint is taken in between, so a
//! snapshot that the log does not name is later than all of its entries.

use std::time::{Duration, Instant};
use std::{io, thread};

use sustain_base::error_chain;
use sustain_failover::pacing::Taken;
use sustain_failover::throttle::ThrottleCause;
use sustain_log::limits::{CACHED_CHUNKS_MAX, TAIL_BYTES_DUE};
use sustain_log::{Leader, Overlay};
use sustain_proto::{Held, SnapshotId};
use sustain_store::PushReport;
use sustain_vmdriver::OutputHold;

use super::throttling::BootHold;
use super::{Activity, Phase, Running};
use crate::limits;
use crate::replica::logged::checkpoint_key;
use crate::service::commit::{Checkpoint, Coverage, Epoch, Extent, Failure, Recorder, SharedLog};
use crate::service::vm::errors::{StillFetching, is_busy};
use crate::service::vm::messages::{SnapshotReport, VmReport};
use crate::service::vm::push::{BackgroundPush, Contents, NoParent};

/// A snapshot that is being written.
pub(super) struct Saving {
    push: BackgroundPush,
    started: Instant,
    begun_ms: u64,
    captured_ms: u64,
    pause_ms: f64,
    resumed_at: Instant,
    /// Its second parent.
    merged: Option<SnapshotId>,
    /// The VM has powered off since, or needs a further snapshot while it is off.
    is_outdated: bool,
}

impl Running {
    pub(super) const fn is_saving(&self) -> bool {
        self.saving.is_some()
    }

    /// The snapshot that is being written does not have the final state of a VM that is off.
    pub(super) fn outdate_saving(&mut self) {
        if let Some(saving) = &mut self.saving {
            saving.is_outdated = true;
        }
    }

    pub(super) fn log(&self) -> &SharedLog {
        &self.settings.signals.log
    }

    /// Whether the next cut may be taken from the stream.
    pub(super) fn is_streaming(&self) -> bool {
        self.log().disk.cutter().is_some()
    }

    /// Leaves the cuts to the cutter while the guest serves and changes only its disk.
    fn choose_cutter(&mut self) {
        let is_serving = matches!(self.recording.coverage, Coverage::Disk)
            && self.phase == Phase::Serving
            && self.activity == Activity::On
            && !matches!(self.boot_hold, BootHold::Until(_));
        let may_stream = is_serving && self.takes_checkpoints();
        self.recording.choose_cutter(&self.settings.signals.log, may_stream);
    }

    /// The VM was restored from its parent and a replayed tail, with which the log of `epoch` ends. Without that, the
    /// VM's state is not the log's.
    pub(crate) fn continues_log(&mut self, overlay: Overlay, epoch: Option<Epoch>) {
        let manifest = self.parent.and_then(|parent| self.settings.store.manifest(parent).ok());
        let key = manifest.and_then(|(manifest, _)| checkpoint_key(&self.settings.store, manifest.key));
        *self.recording.lock() = Some(Recorder::new(overlay, epoch.zip(key)));
        // A replica whose log has diverged can rejoin only at a snapshot of this term.
        self.hasten(limits::TERM_SNAPSHOT_WAIT);
        self.catches_up_until_ms = self.clock.now_ms() + limits::TERM_SNAPSHOT_WAIT_MAX_MS;
    }

    /// Whether the guest is still serving the clients that waited for a takeover, and needs no snapshot for that. The
    /// first snapshot finds the store's caches empty, and would occupy a core for seconds.
    pub(super) fn is_catching_up(&self, now_ms: u64) -> bool {
        if now_ms >= self.catches_up_until_ms || !self.takes_checkpoints() || !self.has_work() {
            return false;
        }
        let voters = self.log().read(Leader::voters).unwrap_or_default();
        2 * voters.iter().filter(|voter| voter.obstacle.is_none()).count() > voters.len()
    }

    /// Whether the guest has work that checkpoints of its memory protect, and neither it nor a voter awaits a snapshot.
    pub(super) fn is_busy_on_log(&self, now_ms: u64) -> bool {
        self.takes_checkpoints()
            && !self.recording.coverage.has_cuts()
            && self.has_work()
            && self.throttle.cause(now_ms) != Some(ThrottleCause::Snapshots)
            && self
                .log()
                .read(Leader::voters)
                .is_some_and(|voters| voters.iter().all(|voter| voter.obstacle.is_none()))
    }

    /// Whether the log ends in the state of the last checkpoint, so that it can take the next.
    fn is_logged(&self) -> bool {
        let logged = self.recording.read(|recorder| Some(recorder.log.as_ref()?.0)).flatten();
        logged.zip(self.log().epoch(self.term)).is_some_and(|(own, (epoch, _))| own == epoch)
    }

    /// Whether the next checkpoint can be expected to succeed.
    pub(super) fn takes_checkpoints(&self) -> bool {
        self.is_logged() && !self.recording.has_failed && !self.is_on_trial()
    }

    /// Makes the next snapshot one that is read from the VM.
    pub(super) fn stop_logging(&mut self) {
        self.recording.end_streaming(self.log());
        self.recording.lock().iter_mut().for_each(|recorder| recorder.log = None);
    }

    /// A snapshot that began with `ticket` was read from the VM, in the time of this leader.
    pub(super) fn restart_log(
        &mut self,
        epoch: Option<Epoch>,
        ticket: u64,
        push: &PushReport,
        extent: Extent,
    ) {
        self.throttle.checkpoint_taken(self.clock.now_ms());
        self.recording.trimmed_bytes = 0;
        let manifest = epoch.and_then(|_| self.settings.store.manifest(push.snapshot).ok());
        let recorder = epoch.zip(manifest).map(|(epoch, (manifest, _))| {
            let snapshot = Held { term: manifest.term, seq: manifest.seq };
            self.log().restart_at(epoch, ticket, snapshot, push.bytes_new);
            self.recording.has_failed = false;
            let log = checkpoint_key(&self.settings.store, manifest.key).map(|key| (epoch, key));
            let mut recorder = Recorder::new(Overlay::new(snapshot, &manifest.regions), log);
            recorder.follow(&*self.vm, extent);
            recorder
        });
        *self.recording.lock() = recorder;
    }

    /// Continues the log under the key of the parent, if a rebase has changed that. The old key may be removed, so a
    /// snapshot follows at once, after which no replica needs the earlier checkpoints.
    pub(super) fn check_log_key(&mut self) {
        let store = &self.settings.store;
        let Some((manifest, _)) = self.parent.and_then(|parent| store.manifest(parent).ok()) else { return };
        let Some(recorder) = &mut *self.recording.lock() else { return };
        let Some((epoch, used)) = &recorder.log else { return };
        if used.id() != manifest.key {
            recorder.log = checkpoint_key(store, manifest.key).map(|key| (*epoch, key));
            self.pacer.force(self.clock.now_ms());
        }
    }

    /// Time left until the log needs a checkpoint, or a snapshot to begin at.
    fn checkpoint_due_in(&self) -> Duration {
        if self.stays_paused() || self.is_on_trial() || (self.is_streaming() && self.is_logged()) {
            return Duration::MAX;
        }
        let Some((_, has_room)) = self.log().epoch(self.term) else {
            return Duration::MAX;
        };
        let is_wanted = self.log().wants_checkpoint() && self.activity == Activity::On;
        let is_requested = self.log().is_request_due() && self.activity == Activity::On;
        let is_due = match self.is_logged() {
            true => (is_wanted || is_requested) && has_room && !self.throttle.is_link_busy(),
            false => is_wanted || !self.settings.awaits_probe || self.activity != Activity::On,
        };
        // A cut does not pause the guest, which therefore needs no rest from it.
        let rest = self.recording.rest_left(!self.recording.coverage.has_cuts() && self.has_work());
        if is_due { rest } else { Duration::MAX }
    }

    /// How long the VM's thread may sleep, unless it is woken.
    pub(crate) fn idle_time(&self) -> Duration {
        let snapshot = if self.is_saving() { Duration::MAX } else { self.due_in() };
        let poll = if self.recording.coverage.has_cuts() {
            Duration::from_millis(self.throttle.write_poll_ms())
        } else if self.log().durability().has_log() {
            Duration::from_millis(self.throttle.poll_ms(self.clock.now_ms()))
        } else {
            Duration::MAX
        };
        snapshot.min(self.checkpoint_due_in()).min(poll)
    }

    /// Throttles the guest, and returns whether its output or the volume of its changes calls for a checkpoint now.
    fn is_checkpoint_due(&mut self) -> bool {
        self.choose_cutter();
        self.limit_writes();
        let has_rested = self.recording.rest_left(false).is_zero();
        self.regulate() && has_rested || self.checkpoint_due_in().is_zero()
    }

    /// Completes a snapshot that has been written, and takes the checkpoint that is due.
    pub(crate) fn advance_log(&mut self, reports: &mut Vec<VmReport>) {
        self.finish_saving(Duration::ZERO, reports);
        self.advance_leaving(reports);
        self.advance_coverage(reports);
        self.yield_rebase(reports);
        if self.is_on_trial() {
            return;
        }
        let is_due = self.is_checkpoint_due();
        if !is_due && !self.is_streaming() {
            return;
        }
        if is_due && self.is_logged() {
            self.checkpoint();
        }
        if !self.is_logged() {
            let failure =
                self.take_snapshot(reports).err().map(|why| format!("no snapshot can be taken: {why}"));
            self.recording.note_failure(&self.settings.signals.log, failure, limits::LOG_RETRY);
        } else if self.has_large_changes() && !self.is_failing && !self.is_ending() && !self.is_saving() {
            self.begin_snapshot(reports);
        }
        if self.phase == Phase::LastCheckpoint && !self.log().wants_checkpoint() {
            self.phase = Phase::Checkpointed;
        }
    }

    /// Accounts for zeroed chunks, which like copies cost a replay more memory than the log shows. They count half, so
    /// that the throttle holds trims back only when the quorum is two snapshots behind.
    pub(super) fn count_trims(&mut self, bytes: u64) {
        if bytes > 0 {
            self.recording.trimmed_bytes += bytes;
            self.log().count_copies(bytes / 2);
        }
    }

    /// Whether the changes since the last snapshot make another one due, whatever the interval.
    fn has_large_changes(&self) -> bool {
        let is_idle = self.throttle.is_unattended(self.clock.now_ms()) && !self.recording.coverage.has_cuts();
        let is_disk_only = matches!(self.recording.coverage, Coverage::Disk);
        let sharers = self.log().sharers();
        let fills_share = |overlay: &Overlay| {
            overlay.unsaved_chunks() >= limits::DISK_UNSAVED_CHUNKS_DUE / sharers
                || overlay.tail_bytes() >= TAIL_BYTES_DUE / sharers
        };
        let is_large = |recorder: &Recorder| {
            self.recording.trimmed_bytes >= limits::COPIED_BYTES_CALM
                || (is_disk_only && fills_share(&recorder.overlay))
                || if is_idle {
                    recorder.overlay.is_large_for_idle_guest()
                } else {
                    recorder.overlay.is_large()
                }
        };
        self.recording.read(is_large) == Some(true)
    }

    /// Requests a checkpoint after which the guest stays paused, and returns its ticket.
    pub(crate) fn last_checkpoint(&mut self) -> Option<u64> {
        let phase = match self.phase {
            Phase::Trial => return None,
            Phase::Serving | Phase::LastCheckpoint => Phase::LastCheckpoint,
            Phase::LastSnapshot | Phase::Checkpointed => Phase::Checkpointed,
        };
        self.vm.stay_after_snapshot(true).ok()?;
        self.log().disk.reset();
        self.phase = phase;
        self.publish_next(self.next_seq());
        Some(self.log().ticket()).filter(|ticket| *ticket > 0)
    }

    /// Takes a checkpoint. If the change does not fit into one, the VM is no longer logged.
    fn checkpoint(&mut self) {
        self.setting_for_checkpoint();
        let extent = self.next_extent();
        let is_unattended = self.throttle.is_unattended(self.clock.now_ms());
        let log = &self.settings.signals.log;
        let Some(outcome) = self.recording.checkpoint(&mut *self.vm, log, extent, is_unattended) else {
            return;
        };
        self.throttle.checkpoint_taken(self.clock.now_ms());
        let error = outcome.err();
        let is_brief = error.as_ref().is_some_and(|error| is_busy(&**error));
        self.recording.has_failed = error.is_some() && !is_brief;
        let failure = error.map(|error| format!("no checkpoint can be taken: {}", error_chain(&*error)));
        self.recording.note_failure(
            &self.settings.signals.log,
            failure,
            if is_brief { limits::CHECKPOINT_RETRY } else { limits::LOG_RETRY },
        );
        self.choose_cutter();
    }

    /// Waits for the outcome of the snapshot that is being written, if there is one. Checkpoints continue meanwhile.
    pub(super) fn await_saving(&mut self, reports: &mut Vec<VmReport>) -> Option<Result<u64, String>> {
        while self.is_saving() {
            if self.is_checkpoint_due() && self.is_logged() {
                self.checkpoint();
            }
            if let Some(outcome) = self.finish_saving(limits::SAVING_POLL, reports) {
                return Some(outcome);
            }
        }
        None
    }

    /// Does slow work on the store. If the VM is logged, the work gets a thread of its own and checkpoints continue.
    pub(super) fn beside_checkpoints<T: Send>(&mut self, work: impl FnOnce() -> T + Send) -> io::Result<T> {
        if !self.is_logged() || self.is_ending() {
            return Ok(work());
        }
        thread::scope(|scope| {
            let worker = thread::Builder::new().name("store".to_owned()).spawn_scoped(scope, work)?;
            while !worker.is_finished() {
                if self.is_checkpoint_due() && self.is_logged() {
                    self.checkpoint();
                }
                thread::sleep(limits::SAVING_POLL);
            }
            worker.join().map_err(|_| io::Error::other("its thread has failed"))
        })
    }

    /// Whether snapshots wait for packs of their parent. Checkpoints continue meanwhile.
    fn awaits_parent(&mut self, now_ms: u64) -> bool {
        match self.remainder() {
            Some(remainder) => remainder.blocks_snapshots,
            None => !self.stays_paused() && self.awaits_repair(now_ms),
        }
    }

    /// Takes a checkpoint and starts to write it as a snapshot. Returns false if the snapshot must be read from the VM.
    pub(super) fn start_saving(&mut self, started: Instant, begun_ms: u64) -> Result<bool, Failure> {
        if !self.is_logged() {
            return Ok(false);
        }
        if self.awaits_parent(begun_ms) {
            return Err(StillFetching { seq: self.seq }.into());
        }
        if self.needs_mending() {
            return Ok(false);
        }
        let (log, request) = (self.settings.signals.log.clone(), self.push_request());
        let snapshot = Held { term: self.term, seq: self.next_seq() };
        // Published before the pause, because work from now on may miss this snapshot.
        self.publish_next(snapshot.seq.saturating_add(1));
        self.setting_for_checkpoint();
        let extent = self.next_extent();
        let mut locked = self.recording.lock();
        let Some(recorder) = &mut *locked else { return Ok(false) };
        let checkpoint = recorder.checkpoint(&mut *self.vm, &log, Some(snapshot), extent)?;
        let Some(Checkpoint { timings, disk }) = checkpoint else { return Ok(false) };
        let contents =
            Contents { changes: recorder.overlay.changes(), disk, sealed: recorder.sealer.take_packs() };
        drop(locked);
        // The log now names this number, so no other state may get it, even if the snapshot fails.
        self.seq = snapshot.seq;
        self.recording.trimmed_bytes = 0;
        self.throttle.checkpoint_taken(self.clock.now_ms());
        self.recording.has_failed = false;
        let (resumed_at, captured_ms) = (super::resumed_at(&timings), self.clock.now_ms());
        let push = BackgroundPush::start(self.settings.store.clone(), request, contents, log)?;
        self.saving = Some(Saving {
            push,
            started,
            begun_ms,
            captured_ms,
            pause_ms: timings.pause_ms,
            resumed_at,
            merged: self.merged,
            is_outdated: false,
        });
        Ok(true)
    }

    /// Returns the outcome of the snapshot that was being written, if there is one within `wait`.
    fn finish_saving(&mut self, wait: Duration, reports: &mut Vec<VmReport>) -> Option<Result<u64, String>> {
        let mut pushed = self.saving.as_ref()?.push.outcome(wait)?;
        let Saving { started, begun_ms, captured_ms, pause_ms, resumed_at, merged, is_outdated, .. } =
            self.saving.take()?;
        if pushed.as_ref().is_err_and(|error| error.is::<NoParent>()) {
            if self.remainder().is_none() && !self.awaits_parent(begun_ms) {
                self.stop_logging();
                return None;
            }
            pushed = Err(StillFetching { seq: self.seq }.into());
        }
        let outcome = pushed.map(|(push, changes)| {
            if let Some(recorder) = &mut *self.recording.lock() {
                recorder.overlay.saved(changes);
                let is_disk_only = matches!(self.recording.coverage, Coverage::Disk);
                let chunks_max =
                    if is_disk_only { limits::DISK_CACHED_CHUNKS_MAX } else { CACHED_CHUNKS_MAX };
                recorder.overlay.shrink_cache(chunks_max / self.log().sharers());
            }
            // A head that was merged after this snapshot began belongs to the next one.
            if self.merged == merged {
                self.merged = None;
            }
            self.stored(
                &push,
                Taken { seq: push.seq, begun_ms, captured_ms, committed_ms: self.clock.now_ms() },
            );
            SnapshotReport { push, pause_ms, resumed_at, seconds: 0.0 }
        });
        let outcome = self.conclude(outcome, started, begun_ms, reports);
        if is_outdated {
            self.refresh();
        }
        Some(outcome)
    }
}
