//! Prepares a guest in disk mode for a handover: its memory is sent ahead, or failing that, it shuts down cleanly.
//!
//! A guest that has shut down for this reason is still saved by cuts, so whichever node restores it boots it.

use sustain_base::error_chain;
use sustain_failover::handover::departure::Patience;
use sustain_vmdriver::Power;

use super::{Activity, Running};
use crate::service::commit::Coverage;
use crate::service::vm::messages::VmReport;

/// The time between two requests to shut down.
const REQUEST_MS: u64 = 2_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Leaving {
    No,
    SendingMemory {
        until_ms: u64,
        shutdown_ms: u64,
    },
    /// The checkpoints have the guest's memory.
    WithMemory,
    ShuttingDown {
        until_ms: u64,
        request_ms: u64,
    },
    /// The guest has powered off, or has had its time for that.
    WithoutMemory,
    /// The handover was cancelled. The guest boots again if it obeys the request to shut down.
    Recalled,
}

impl Leaving {
    pub(super) const fn wants_memory(self) -> bool {
        matches!(self, Self::SendingMemory { .. } | Self::WithMemory)
    }

    const fn expects_power_off(self) -> bool {
        self.has_ordered_shutdown() || matches!(self, Self::Recalled)
    }

    pub(super) const fn has_ordered_shutdown(self) -> bool {
        matches!(self, Self::ShuttingDown { .. } | Self::WithoutMemory)
    }
}

impl Running {
    /// Begins the preparation, which ends with [`VmReport::ReadyToLeave`].
    pub(in crate::service::vm) fn prepare_to_leave(&mut self, patience: Patience) {
        let now_ms = self.clock.now_ms();
        let Patience { memory_ms, shutdown_ms } = patience;
        self.leaving = if self.leaving.expects_power_off() && self.recording.coverage.has_cuts() {
            Leaving::ShuttingDown { until_ms: now_ms + shutdown_ms, request_ms: now_ms }
        } else {
            Leaving::SendingMemory { until_ms: now_ms + memory_ms, shutdown_ms }
        };
    }

    /// Undoes the preparation, because the service stays on this node.
    pub(in crate::service::vm) const fn cancel_leaving(&mut self) {
        self.leaving = if self.leaving.expects_power_off() { Leaving::Recalled } else { Leaving::No };
    }

    /// Returns true once if the guest has powered off for a handover that was cancelled.
    pub(in crate::service::vm) fn take_recall(&mut self) -> bool {
        let must_boot = self.leaving == Leaving::Recalled && self.vm.power() == Power::Off;
        if must_boot {
            self.leaving = Leaving::No;
        }
        must_boot
    }

    /// Lets the guest stay off when it next powers off, because an operator wants that.
    pub(in crate::service::vm) fn forget_recall(&mut self) {
        if self.leaving == Leaving::Recalled {
            self.leaving = Leaving::No;
        }
    }

    pub(super) fn advance_leaving(&mut self, reports: &mut Vec<VmReport>) {
        let now_ms = self.clock.now_ms();
        match self.leaving {
            Leaving::SendingMemory { until_ms, shutdown_ms } => {
                let is_late = now_ms >= until_ms;
                if self.activity != Activity::On
                    || !self.log().disk.is_disk_only()
                    || ((is_late || !self.log().durability().has_log())
                        && !self.recording.coverage.has_cuts())
                {
                    self.leaving = Leaving::WithMemory;
                    reports.push(VmReport::ReadyToLeave { has_memory: self.activity == Activity::On });
                } else if is_late {
                    let what = "the guest's memory cannot be sent in time, so it shuts down and boots on its next node";
                    reports.push(VmReport::Warning(what.to_owned()));
                    self.recording.coverage = Coverage::Disk;
                    self.leaving =
                        Leaving::ShuttingDown { until_ms: now_ms + shutdown_ms, request_ms: now_ms };
                }
            }
            Leaving::ShuttingDown { until_ms, request_ms } => {
                if self.vm.power() == Power::Off || now_ms >= until_ms || self.stays_paused() {
                    self.leaving = Leaving::WithoutMemory;
                    reports.push(VmReport::ReadyToLeave { has_memory: false });
                } else if now_ms >= request_ms {
                    self.leaving = Leaving::ShuttingDown { until_ms, request_ms: now_ms + REQUEST_MS };
                    if let Err(error) = self.vm.request_shutdown() {
                        tracing::warn!(error = error_chain(&error), "cannot ask the guest to shut down");
                    }
                }
            }
            Leaving::No | Leaving::WithMemory | Leaving::WithoutMemory | Leaving::Recalled => {}
        }
    }
}
