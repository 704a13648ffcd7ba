//! Decides whether a running VM's checkpoints are cuts of its disk, and changes between cuts and the whole VM.

use std::time::Duration;

use sustain_failover::write_back::WriteBackWait;

use super::throttling::BootHold;
use super::{Activity, Phase, Running};
use crate::limits;
use crate::service::commit::{Coverage, Extent};
use crate::service::errand::{Errand, Script, start_sync};
use crate::service::vm::messages::{Start, VmReport};

/// The unsent memory with which loading ends. Clients wait for it once.
const FEW_BYTES: u64 = 4 << 20;

/// The most unsent memory with which a handover continues, if the guest changes its memory as fast as it is sent.
const HANDOVER_BYTES_MAX: u64 = 32 << 20;

/// Loading gives up on reaching [`FEW_BYTES`] after it has sent the memory this many times.
const PASSES_MAX: u64 = 2;

/// How long a requested snapshot waits for the guest to sync. No other snapshot can begin meanwhile.
const SYNC_PATIENCE: Duration = Duration::from_secs(3);

/// The guest's setting for write-back, which a reboot resets.
#[derive(Debug)]
pub(super) struct WriteBack {
    /// The guest's number of resets when the short setting was ordered. None stands for the usual setting.
    short_since: Option<u64>,
    errand: Errand,
}

impl WriteBack {
    pub(super) const USUAL: Self = Self { short_since: None, errand: Errand::Done };
}

impl Running {
    /// The number of the present period of disk mode, if checkpoints should be cuts.
    fn cutting_period(&self) -> Option<u64> {
        let period = self.log().disk_period()?;
        if self.leaving.wants_memory() {
            return None;
        }
        let is_possible = self.recording.coverage.has_cuts()
            || self.vm.hardware().is_none_or(|hardware| hardware.disk_bytes.is_some());
        is_possible.then_some(period)
    }

    /// Chooses the coverage of a VM that has just started or powered off.
    pub(in crate::service::vm) fn begin_coverage(&mut self, start: Start) {
        self.recording.cover_memory(&self.settings.signals.log);
        self.write_back = WriteBack::USUAL;
        self.recording.synced_period =
            self.log().disk_period().filter(|_| start == Start::Resumed && self.vm.is_memory_optional());
        if start != Start::Booted {
            return;
        }
        if let Some(period) = self.cutting_period() {
            self.recording.cover_disk(&self.settings.signals.log, period);
        }
    }

    /// Lets a restored guest in disk mode take snapshots before its first successful probe. A pin or an export would
    /// otherwise lack what it has written since its boot.
    pub(in crate::service::vm) fn save_cuts_at_once(&mut self) {
        if self.recording.coverage.has_cuts() {
            self.healthy();
        }
    }

    /// Whether the log can begin anew at once, as it must when the memory is added or dropped.
    fn may_change_regions(&self) -> bool {
        !self.is_failing
            && !self.is_saving()
            && self.log().backlog().is_some()
            && self.remainder().is_none_or(|remainder| !remainder.blocks_snapshots)
    }

    /// Takes the next step towards the coverage that the mode and a handover call for.
    pub(super) fn advance_coverage(&mut self, reports: &mut Vec<VmReport>) {
        let is_running = self.activity == Activity::On && !matches!(self.boot_hold, BootHold::Until(_));
        if self.phase != Phase::Serving || !is_running || self.leaving.has_ordered_shutdown() {
            return;
        }
        self.adjust_write_back();
        let now_ms = self.clock.now_ms();
        let has_log = self.log().durability().has_log();
        match (self.cutting_period(), &mut self.recording.coverage) {
            (Some(_), Coverage::Disk) | (None, Coverage::Memory) => {}
            (None, Coverage::Disk) if has_log => {
                if self.may_change_regions() {
                    self.recording.coverage = Coverage::Loading { portion_bytes: 0, budget_bytes: None };
                }
            }
            (None, Coverage::Loading { budget_bytes, .. }) if has_log => {
                let is_spent = *budget_bytes == Some(0);
                let few_bytes = if is_spent { HANDOVER_BYTES_MAX } else { FEW_BYTES };
                let Some(unsent_bytes) = self.vm.unsent_memory_bytes(few_bytes) else { return };
                budget_bytes.get_or_insert(PASSES_MAX * unsent_bytes);
                if unsent_bytes <= few_bytes || (is_spent && !self.leaving.wants_memory()) {
                    self.recording.cover_memory(&self.settings.signals.log);
                    // The standbys prove on a snapshot that they can resume the memory.
                    if !self.leaving.wants_memory() {
                        self.hasten(Duration::ZERO);
                    }
                }
            }
            (None, _) => self.recording.cover_memory(&self.settings.signals.log),
            (Some(period), Coverage::Loading { .. }) => {
                if self.may_change_regions() {
                    self.recording.cover_disk(&self.settings.signals.log, period);
                }
            }
            (Some(present), Coverage::Draining { period, sync, wait }) if *period == present => {
                sync.advance(now_ms, &mut *self.vm);
                let has_synced = matches!(sync, Errand::Done);
                let has_waited = matches!(sync, Errand::Due { .. })
                    && wait.is_over(now_ms, self.throttle.cause(now_ms).is_some());
                if (has_synced || has_waited) && self.may_change_regions() {
                    if has_waited {
                        let what = "the guest has no agent that runs `sync`, so disk mode relies on its own write-back";
                        reports.push(VmReport::Warning(what.to_owned()));
                    }
                    self.recording.cover_disk(&self.settings.signals.log, present);
                }
            }
            (Some(period), _) => {
                let sync = Errand::new(Script::SYNC);
                self.recording.coverage = Coverage::Draining { period, sync, wait: WriteBackWait::default() };
            }
        }
    }

    /// Keeps the guest's write-back short in disk mode.
    fn adjust_write_back(&mut self) {
        // The agent runs one command at a time, and the sync comes first.
        if matches!(self.recording.coverage, Coverage::Draining { .. }) {
            return;
        }
        let short_since = (self.recording.coverage.has_cuts() || self.log().disk_period().is_some())
            .then(|| self.vm.kernel_state().resets);
        let write_back = &mut self.write_back;
        if short_since != write_back.short_since && !matches!(write_back.errand, Errand::Running { .. }) {
            let script = if short_since.is_some() {
                Script::short_write_back(self.is_appliance)
            } else {
                Script::usual_write_back(self.is_appliance)
            };
            *write_back = WriteBack { short_since, errand: Errand::new(script) };
        }
        write_back.errand.advance(self.clock.now_ms(), &mut *self.vm);
    }

    /// Decides what the checkpoint or snapshot that begins now captures.
    pub(super) fn next_extent(&mut self) -> Extent {
        let has_copies = self.has_copies();
        self.recording.next_extent(&mut *self.vm, &self.settings.signals.log, has_copies)
    }

    /// Whether the guest runs, and its next snapshot will lack the writes in its cache.
    pub(in crate::service::vm) fn needs_sync(&self) -> bool {
        self.recording.coverage.has_cuts() && self.phase == Phase::Serving
    }

    /// Lets the guest sync before a snapshot without its memory, if a pin, an export or a mark waits for that.
    pub(super) fn sync_on_request(&mut self) {
        let signals = self.settings.signals.clone();
        if !self.recording.coverage.has_cuts() {
            return signals.set_unsynced_seq(None);
        }
        if !self.takes_checkpoints() {
            // The sync would wait for a commit, which only this snapshot can bring about.
            if signals.wants_sync() {
                signals.set_unsynced_seq(Some(self.next_seq()));
            }
            return;
        }
        // A request that arrives from now on misses the sync, and must therefore get a later snapshot.
        self.publish_next(self.next_seq().saturating_add(1));
        if !signals.take_sync_request() || !self.needs_sync() {
            return;
        }
        let is_agent_busy = matches!(self.write_back.errand, Errand::Running { .. });
        let patience = if is_agent_busy { 2 * SYNC_PATIENCE } else { SYNC_PATIENCE };
        // Without the sync, the snapshot still has all that disk mode promises.
        let has_synced = start_sync(&mut *self.vm, patience).is_some_and(|sync| {
            let wait = || {
                while sync.is_awaited() {
                    std::thread::sleep(limits::SAVING_POLL);
                }
                sync.has_succeeded()
            };
            self.beside_checkpoints(wait).unwrap_or(false)
        });
        signals.set_unsynced_seq(if has_synced { None } else { Some(self.next_seq()) });
    }
}
