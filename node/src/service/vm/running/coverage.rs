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

/// How a guest was told to write its data back, with its number of resets at that time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Order {
    /// It has the setting of a boot: the usual one, and in the appliance the barrier.
    None,
    /// It is being prepared for disk mode.
    Draining,
    Short(u64),
    Usual(u64),
}

impl Order {
    const fn is_for_disk_mode(self) -> bool {
        matches!(self, Self::Draining | Self::Short(_))
    }
}

/// The guest's setting for write-back, which a reboot resets.
#[derive(Debug)]
pub(super) struct WriteBack {
    order: Order,
    errand: Errand,
}

impl WriteBack {
    pub(super) const AFTER_BOOT: Self = Self { order: Order::None, errand: Errand::Done };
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
        self.write_back = WriteBack::AFTER_BOOT;
        if start == Start::Resumed {
            self.write_back.order = Order::Usual(self.vm.kernel_state().resets);
        }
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
                // An earlier order could otherwise remove the barrier after the sync.
                if self.write_back.errand.is_in_guest() {
                    return;
                }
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
                let sync = Errand::new(Script::last_sync(self.is_appliance));
                self.write_back.order = Order::Draining;
                self.recording.coverage = Coverage::Draining { period, sync, wait: WriteBackWait::default() };
            }
        }
    }

    /// Keeps the guest's write-back short in disk mode, and removes the appliance's barrier in the other modes.
    fn adjust_write_back(&mut self) {
        // The agent runs one command at a time, and the sync comes first.
        if matches!(self.recording.coverage, Coverage::Draining { .. }) {
            return;
        }
        let resets = self.vm.kernel_state().resets;
        let write_back = &mut self.write_back;
        let (order, script) =
            if self.recording.coverage.has_cuts() || self.settings.signals.log.disk_period().is_some() {
                (Order::Short(resets), Script::short_write_back(self.is_appliance))
            } else {
                (Order::Usual(resets), Script::usual_write_back(self.is_appliance))
            };
        let is_as_booted =
            !self.is_appliance && !order.is_for_disk_mode() && !write_back.order.is_for_disk_mode();
        if order != write_back.order && !is_as_booted && !write_back.errand.is_in_guest() {
            *write_back = WriteBack { order, errand: Errand::new(script) };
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
