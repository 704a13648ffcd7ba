//! Applies a [`Brake`] to a QEMU, and estimates how much its guest has changed.

use sustain_gateway::internal::limit_input;

use super::chassis::Chassis;
use super::launch::Machine;
use crate::disk::{Disk, Traffic};
use crate::driver::brakes::{Brake, Work};
use crate::memory::page_set::PAGE_BYTES;
use crate::qmp::Client;
use crate::sys::suspension::FaultCounter;

pub(crate) struct Braking {
    brake: Brake,
    /// Kernel tracking protects the guest's pages at each snapshot, so the first write to each causes a page fault.
    faults: Option<FaultCounter>,
    faults_at_pause: u64,
    /// The guest has reset its machine since the last look.
    pub(crate) has_reset: bool,
}

impl Braking {
    pub(crate) fn new(machine: &mut Machine) -> Self {
        let pid = machine.process.pid();
        let opened = machine.process.suspension().and_then(|suspension| {
            machine.qmp.allow_suspension(suspension);
            FaultCounter::open(pid)
        });
        if let Err(error) = &opened {
            tracing::warn!(service = %machine.service, %error, "the guest's memory writes cannot be throttled");
        }
        let faults = opened.ok();
        let faults_at_pause = faults.as_ref().and_then(FaultCounter::read).unwrap_or(0);
        Self { brake: Brake::default(), faults, faults_at_pause, has_reset: false }
    }

    fn faults(&self) -> u64 {
        self.faults.as_ref().and_then(FaultCounter::read).unwrap_or(self.faults_at_pause)
    }

    pub(crate) fn look(&mut self, disk: Option<&Disk>) -> Work {
        let traffic = ration_reads(disk, self.brake.read_bytes);
        let memory_bytes = self.faults().saturating_sub(self.faults_at_pause) * PAGE_BYTES;
        let has_reset = std::mem::take(&mut self.has_reset);
        Work { disk_bytes: traffic.dirty_bytes, memory_bytes, wants_reads: traffic.wants_reads, has_reset }
    }

    pub(crate) fn apply(&mut self, brake: Brake, qmp: &mut Client, chassis: &Chassis) {
        let before = std::mem::replace(&mut self.brake, brake);
        self.suspend_again(qmp);
        // Any other change of the ration takes effect at the next look.
        if brake.read_bytes != before.read_bytes && matches!(brake.read_bytes, None | Some(0)) {
            ration_reads(chassis.disk.as_ref(), brake.read_bytes);
        }
        if let Some(gateway) = chassis.gateway() {
            gateway.quietly(|router| limit_input(router, brake.input_bytes));
        }
    }

    /// Admits all reads before a pause, which QEMU completes only after all disk requests.
    pub(crate) fn release_reads(&self, disk: Option<&Disk>) {
        if self.brake.read_bytes.is_some() {
            ration_reads(disk, None);
        }
    }

    /// Restarts the estimate and rations reads again, while the guest is paused for a snapshot.
    pub(crate) fn in_pause(&mut self, disk: Option<&Disk>) {
        self.faults_at_pause = self.faults();
        if self.brake.read_bytes.is_some() {
            ration_reads(disk, self.brake.read_bytes);
        }
    }

    /// Restores the suspension that a command to QEMU has ended.
    pub(crate) fn suspend_again(&self, qmp: &mut Client) {
        qmp.set_suspended(self.brake.is_suspended);
    }
}

/// See [`Disk::ration_reads`]. An error is ignored, because the next snapshot reports a lasting one.
fn ration_reads(disk: Option<&Disk>, bytes: Option<u64>) -> Traffic {
    disk.and_then(|disk| disk.ration_reads(bytes).ok()).unwrap_or_default()
}
