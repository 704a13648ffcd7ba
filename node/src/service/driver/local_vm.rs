//! The driver's record of the VM on this node, as the VM thread reports it.

use std::collections::VecDeque;
use std::sync::Arc;

use sustain_failover::pacing::Stretch;
use sustain_proto::wire::Hardware;
use sustain_vmdriver::{KernelState, MachineSpec};

use crate::service::commit::Ports;
use crate::service::types::{Life, VmSettings, hardware_of};
use crate::service::vm::{Remainder, VmCommand, VmThread};

/// Pauses kept for the median: the last quarter of an hour at one snapshot per second.
const PAUSES_KEPT: usize = 900;

/// How long a guest may take to configure its network card or to start its agent. A guess.
const BOOT_MS_MAX: u64 = 180_000;

#[derive(Default)]
pub(super) struct LocalVm {
    pub(super) ports: Option<Ports>,
    pub(super) pid: Option<u32>,
    /// The VM is on this node, and powered off.
    pub(super) is_off: bool,
    /// The number of the first snapshot since the VM was last started, replaced, or powered on or off.
    pub(super) since_seq: u64,
    /// The number of the snapshot that the last mark waits for.
    pub(super) marked_seq: u64,
    pub(super) hardware: Option<Hardware>,
    /// The guest is paused because its disk is unavailable.
    pub(super) is_stalled: bool,
    pub(super) kernel: KernelState,
    /// Since when the guest has shown no sign of life, if it has shown none since it was powered on or reset.
    pub(super) silent_since_ms: Option<u64>,
    /// What is wrong with the guest's clock and network.
    pub(super) warnings: Vec<String>,
    /// The part of the VM's state that is still on peers.
    pub(super) remainder: Option<Arc<Remainder>>,
    /// Counts the snapshots of all VMs since the node started.
    pub(super) snapshots_taken: u64,
    pauses_ms: VecDeque<f64>,
    /// The time of the last snapshot, or of the VM's start: a VM that takes no first snapshot is late too.
    saved_ms: u64,
    /// The pace as the VM thread last reported it.
    pub(super) stretch: Option<Stretch>,
    /// The time of the VM thread's last report of its pace.
    pub(super) paced_ms: u64,
    /// The hardware that a self-contained VM gets at its next boot.
    pub(super) next_hardware: Option<Hardware>,
    /// New settings that the VM thread has not accepted yet.
    unsent_settings: Option<VmSettings>,
}

/// The hardware that a self-contained VM gets at its next boot. Nodes may configure any other VM differently.
fn next_hardware(spec: &MachineSpec) -> Option<Hardware> {
    spec.self_contained.then(|| hardware_of(spec))
}

impl LocalVm {
    pub(super) fn new(settings: &VmSettings) -> Self {
        Self { next_hardware: next_hardware(&settings.spec), ..Self::default() }
    }

    pub(super) fn reconfigure(&mut self, vm: &VmThread, settings: VmSettings) {
        self.next_hardware = next_hardware(&settings.spec);
        self.unsent_settings = Some(settings);
        self.send_settings(vm);
    }

    /// Passes new settings to the VM thread, unless its queue is full.
    pub(super) fn send_settings(&mut self, vm: &VmThread) {
        let Some(settings) = &self.unsent_settings else { return };
        if vm.send(VmCommand::Reconfigure(Box::new(settings.clone()))) {
            self.unsent_settings = None;
        }
    }

    pub(super) fn started(
        &mut self,
        now_ms: u64,
        ports: Option<Ports>,
        pid: u32,
        remainder: Option<Arc<Remainder>>,
    ) {
        self.is_off = ports.is_none();
        self.pid = ports.is_some().then_some(pid);
        self.ports = ports;
        self.saved_ms = now_ms;
        // The report of the remainder's arrival comes from another task, and may have overtaken that of the start.
        self.remainder = remainder.filter(|remainder| remainder.is_pending());
        self.stretch = None;
        self.kernel = KernelState::default();
        self.silent_since_ms = None;
        self.paced_ms = now_ms;
    }

    pub(super) fn life(&self, now_ms: u64) -> Life {
        match self.silent_since_ms {
            None => Life::Up,
            Some(since_ms) if now_ms < since_ms + BOOT_MS_MAX => Life::Booting,
            Some(_) => Life::Silent,
        }
    }

    /// Whether the VM takes no snapshots until the rest of its state has arrived.
    pub(super) fn awaits_remainder(&self) -> bool {
        self.remainder.as_ref().is_some_and(|remainder| remainder.blocks_snapshots)
    }

    pub(super) fn stopped(&mut self) {
        self.ports = None;
        self.pid = None;
        self.is_off = false;
        self.marked_seq = 0;
        self.hardware = None;
        self.is_stalled = false;
        self.warnings.clear();
        self.remainder = None;
        self.stretch = None;
        self.kernel = KernelState::default();
        self.silent_since_ms = None;
    }

    pub(super) fn snapshot_taken(&mut self, now_ms: u64, pause_ms: f64) {
        if self.pauses_ms.len() == PAUSES_KEPT {
            self.pauses_ms.pop_front();
        }
        self.pauses_ms.push_back(pause_ms);
        self.snapshots_taken += 1;
        self.saved_ms = now_ms;
    }

    /// The age of the newest snapshot, if a VM runs.
    pub(super) fn snapshot_age_ms(&self, now_ms: u64) -> Option<u64> {
        self.pid.map(|_| now_ms.saturating_sub(self.saved_ms))
    }

    /// The age of the newest snapshot, without the time in which the pacer has waited on purpose.
    pub(super) fn overdue_ms(&self, now_ms: u64) -> Option<u64> {
        self.snapshot_age_ms(now_ms).map(|age_ms| age_ms.min(now_ms.saturating_sub(self.paced_ms)))
    }

    pub(super) fn median_pause_ms(&self) -> Option<f64> {
        let mut pauses_ms = Vec::from(self.pauses_ms.clone());
        pauses_ms.sort_by(f64::total_cmp);
        pauses_ms.get(pauses_ms.len() / 2).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remainder_that_arrived_before_the_start_was_reported_is_not_awaited() {
        let mut local = LocalVm::default();
        local.started(0, None, 1, Some(Remainder::arrived()));
        assert!(local.remainder.is_none() && !local.awaits_remainder());
    }
}
