//! Slows down the guest of a synchronous service as its [`Throttle`](sustain_failover::throttle::Throttle) decides, and
//! pauses a guest with outbound access while its boot is replicated.

use sustain_base::error_chain;
use sustain_failover::cpu::Demand;
use sustain_failover::throttle::{Decision, Load, Sample, Sampling, ThrottleCause, WriteLoad};
use sustain_log::limits::{PAGE_BYTES, UNSAVED_CHUNKS_MAX};
use sustain_vmdriver::{OutputHold, REGION_RAM};

use super::{Activity, Phase, Running};
use crate::limits::COPIED_BYTES_MAX;
use crate::service::commit::Coverage;
use crate::service::commit::Recorder;

/// The pauses of a guest with outbound access while it boots. No frame leaves before its image and the changes of its
/// boot are on a majority of the voters, and a guest that ran meanwhile would give up on its first downloads. Its
/// clocks stand still in a pause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BootHold {
    Unneeded,
    /// The guest stays paused after the next snapshot at which the log begins anew.
    Due,
    /// The guest is paused until this ticket is released.
    Until(u64),
}

impl Running {
    /// Records that the guest has begun to boot.
    pub(super) fn begin_boot(&mut self) {
        self.throttle.booted(self.clock.now_ms());
        if self.settings.is_outbound && self.boot_hold == BootHold::Unneeded {
            self.boot_hold = BootHold::Due;
        }
    }

    /// Begins a pause of the boot, if that is due, with the snapshot that has this ticket.
    pub(super) fn hold_boot(&mut self, ticket: u64) {
        if self.boot_hold == BootHold::Due {
            let is_held = self.log().durability().holds_output()
                && !self.stays_paused()
                && self.vm.stay_after_snapshot(true).is_ok();
            self.log().disk.allow(None);
            self.boot_hold = if is_held { BootHold::Until(ticket) } else { BootHold::Unneeded };
        }
    }

    /// Ends a pause of the boot when its snapshot is committed or has failed, and ends the boot when output leaves.
    fn advance_boot(&mut self, now_ms: u64) {
        let is_booting = self.throttle.is_booting(now_ms);
        match self.boot_hold {
            BootHold::Due if !is_booting && !self.log().has_held_output() => {
                self.boot_hold = BootHold::Unneeded
            }
            BootHold::Until(ticket) if self.log().released() >= ticket || self.is_failing => {
                self.boot_hold = BootHold::Due;
                if let Err(error) = self.vm.stay_after_snapshot(false) {
                    // The next snapshot resumes the guest, or reports that the VM is lost.
                    let error = error_chain(&error);
                    tracing::warn!(service = %self.settings.service, error, "cannot resume the guest");
                }
            }
            // The pause does not use up the time for which the guest may run ahead.
            BootHold::Until(_) if is_booting => self.throttle.booted(now_ms),
            _ => {}
        }
    }

    /// Whether the next checkpoint may encode pages as copies of others.
    pub(super) fn has_copies(&self) -> bool {
        self.log().backlog().is_none_or(|backlog| backlog.copied_bytes < COPIED_BYTES_MAX)
    }

    /// What awaits replication. None unless checkpoints can carry the guest's changes to a quorum.
    fn load(&mut self) -> Option<Load> {
        if !self.takes_checkpoints()
            || self.activity != Activity::On
            || self.stays_paused()
            || self.recording.coverage.has_cuts()
        {
            return None;
        }
        let backlog = self.log().backlog()?;
        let awaits_saving = self.awaits_saving();
        Some(Load {
            backlog,
            awaits_saving,
            has_copies: self.has_copies(),
            work: self.vm.throttle_control()?.look(),
        })
    }

    /// Whether further changes would not fit into memory before the snapshot that is being written is stored.
    fn awaits_saving(&self) -> bool {
        let is_large = |recorder: &Recorder| recorder.overlay.unsaved_chunks() >= UNSAVED_CHUNKS_MAX * 3 / 4;
        self.is_saving() && self.recording.read(is_large) == Some(true)
    }

    /// What awaits replication in disk mode. None unless delaying the guest's writes would help its clients.
    fn write_load(&self) -> Option<WriteLoad> {
        let is_serving = self.recording.coverage.has_cuts() && self.phase == Phase::Serving;
        if !is_serving || !self.takes_checkpoints() || self.log().awaits_first_snapshot() {
            return None;
        }
        let awaits_saving = self.awaits_saving();
        let rebasing_chunks = self.rebasing_chunks();
        // A cut that is being encoded would be missing from both the backlog and the writes.
        let recorder = self.recording.lock();
        Some(WriteLoad {
            backlog: self.log().backlog()?,
            writes: self.log().disk.writes(),
            awaits_saving,
            sends_memory: matches!(self.recording.coverage, Coverage::Loading { .. }),
            has_ranges: self.is_streaming(),
            is_bulk: recorder.as_ref().is_some_and(|recorder| recorder.is_bulk),
            rebasing_chunks,
            sharers: self.log().sharers() as u64,
        })
    }

    /// Whether cuts continue after a snapshot that is about to be read from the VM. The guest's writes must stay
    /// limited meanwhile, or they would not fit into the next cut either.
    fn awaits_log_restart(&self) -> bool {
        self.recording.coverage.has_cuts()
            && self.phase == Phase::Serving
            && !self.is_failing
            && self.recording.read(|recorder| recorder.log.is_none()) == Some(true)
            && self.log().backlog().is_some()
    }

    /// Limits the guest's writes if its checkpoints are cuts, and otherwise decides on its throttle setting.
    fn decide(&mut self, now_ms: u64, load: Option<Load>) -> Decision {
        let Some(write_load) = self.write_load() else {
            if !self.awaits_log_restart() {
                self.log().disk.allow(None);
            }
            return self.throttle.decide(now_ms, load);
        };
        let (quota, is_cut_due) = self.throttle.decide_writes(now_ms, write_load);
        self.log().disk.allow(Some(quota));
        if is_cut_due {
            self.log().request_checkpoint();
            if let Coverage::Loading { portion_bytes, .. } = &mut self.recording.coverage {
                *portion_bytes = quota.data_bytes;
            }
        }
        Decision::default()
    }

    /// The size that the changed memory would have in a checkpoint, judging by a sample.
    fn sample_memory(&mut self, sampling: Sampling) -> Option<Sample> {
        let sample = self.vm.throttle_control()?.sample(sampling == Sampling::Scan)?;
        let bytes =
            self.recording.read(|recorder| recorder.overlay.encoded_bytes(REGION_RAM, sample.pages))?;
        Some(Sample { encoded_bytes: bytes as u64 * sample.weight, chunks: sample.chunks })
    }

    /// Whether the guest has work from which a checkpoint would take time.
    pub(super) fn has_work(&self) -> bool {
        self.settings.signals.has_unanswered()
            || self.cpu.demand() != Demand::Light
            || self.throttle.cause(self.clock.now_ms()).is_some()
    }

    /// Keeps a throttled guest from running ahead while this thread takes a checkpoint.
    pub(super) fn setting_for_checkpoint(&mut self) {
        let setting = self.throttle.setting_for_checkpoint(self.clock.now_ms());
        if let Some((setting, throttle_control)) = setting.zip(self.vm.throttle_control()) {
            throttle_control.apply(setting);
        }
    }

    /// Applies the throttle setting that the backlog calls for. Returns whether the guest's changes make a checkpoint
    /// due.
    pub(in crate::service::vm) fn regulate(&mut self) -> bool {
        let now_ms = self.clock.now_ms();
        if self.log().wants_checkpoint() {
            self.throttle.note_output(now_ms);
        }
        self.advance_boot(now_ms);
        let load = self.load();
        if load.is_some_and(|load| load.work.has_reset) {
            self.begin_boot();
        }
        self.collecting.has_trims = load.is_some_and(|load| load.work.has_trims);
        if let Some(load) = &load {
            self.count_trims(load.work.trimmed_bytes);
            if let Some(sampling) = self.throttle.sampling(now_ms, load) {
                let bytes = load.work.memory_bytes;
                let worst = Sample { encoded_bytes: bytes, chunks: bytes / PAGE_BYTES as u64 };
                let sample = self.sample_memory(sampling).unwrap_or(worst);
                self.throttle.sampled(now_ms, sampling, load, sample);
            }
        }
        let decision = self.decide(now_ms, load);
        let held = self
            .vm
            .throttle_control()
            .map(|throttle_control| throttle_control.take_held_time())
            .unwrap_or_default();
        if let Some(throttle_control) = self.vm.throttle_control() {
            throttle_control.apply(decision.setting);
            if load.is_some() && self.cpu.is_due(now_ms) {
                self.cpu.measure(now_ms, throttle_control.cpu_times());
            }
        }
        let mut meter = self.settings.signals.log.meter.lock();
        meter.demand = if load.is_some() { self.cpu.demand() } else { Demand::Light };
        meter.held += held;
        meter.throttled_ms += self.throttle.take_throttled_ms();
        meter.throttle = match self.boot_hold {
            BootHold::Until(_) => Some(ThrottleCause::Snapshots),
            BootHold::Unneeded | BootHold::Due => self.throttle.cause(now_ms),
        };
        decision.is_checkpoint_due
    }
}
