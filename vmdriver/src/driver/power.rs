//! Power states, and the hardware that a VM currently has.

use serde::Serialize;

use crate::spec::{Accel, Firmware, MachineSpec};

/// Whether a VM is powered on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Power {
    /// The guest is executing, or briefly paused.
    On,
    /// The VM has no process and no memory. It keeps its disk, and can be snapshotted and powered on.
    Off,
}

/// How much of a snapshot is restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreMode {
    /// Everything: the VM continues in the power state that it was saved in.
    AsSaved,
    /// Neither memory nor devices: the VM is powered off, as after a power cut. Works on any host.
    PoweredOff,
}

/// The hardware of a VM. It differs from the spec if that has changed since the VM was last powered on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Hardware {
    /// Bytes of guest memory.
    pub memory_bytes: u64,
    /// Number of virtual CPUs.
    pub cpus: u32,
    /// The CPU model.
    pub cpu: String,
    /// QEMU's machine type.
    pub machine: String,
    /// The accelerator that it last ran on.
    pub accel: Accel,
    /// The firmware.
    pub firmware: Firmware,
    /// The size of the disk, if it has one.
    pub disk_bytes: Option<u64>,
    /// Whether an ISO is in the optical drive.
    pub has_iso: bool,
}

/// The hardware that a spec asks for. A driver in another crate has no other way to build that type.
#[must_use]
pub fn requested_hardware(spec: &MachineSpec) -> Hardware {
    Hardware {
        memory_bytes: spec.memory_bytes,
        cpus: spec.cpus,
        cpu: spec.cpu.clone(),
        machine: spec.machine.clone(),
        accel: spec.accel,
        firmware: spec.firmware,
        disk_bytes: spec.disk_bytes,
        has_iso: spec.iso.is_some(),
    }
}

/// What a guest has reported about its kernel since QEMU started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KernelState {
    /// Whether the kernel has panicked, and the machine has not been reset since.
    pub is_halted: bool,
    /// Whether the guest has neither configured its network card nor started its agent since it was last reset.
    pub is_silent: bool,
    /// The number of panics.
    pub panics: u64,
    /// The number of times that the guest has reset the machine.
    pub resets: u64,
}
