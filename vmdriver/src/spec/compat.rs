//! [`VmSpec`]: the first release's description of a VM. The drivers convert it to a [`MachineSpec`], where new settings
//! belong.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use sustain_proto::ServiceName;

use super::machine::{Firmware, MachineSpec, Reach};
use super::{
    Accel, CPU_DEFAULT, DiskSpec, KERNEL_ARGS_DEFAULT, MACHINE_DEFAULT, MEMORY_BYTES_DEFAULT, PortForward,
    SpecError,
};

/// Everything needed to start a VM. A restore needs the spec that the VM was booted with, except that the forwards
/// may differ per host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VmSpec {
    /// The service that the VM runs; it is part of QEMU's command line.
    pub service: ServiceName,
    /// Bytes of guest memory.
    #[serde(default = "memory_bytes_default")]
    pub memory_bytes: u64,
    /// Number of virtual CPUs.
    #[serde(default = "cpus_default")]
    pub cpus: u32,
    /// The guest's kernel. Without one the machine's firmware boots from the disk.
    #[serde(default)]
    pub kernel: Option<PathBuf>,
    /// The initramfs.
    #[serde(default)]
    pub initramfs: Option<PathBuf>,
    /// The kernel's command line.
    #[serde(default = "kernel_args_default")]
    pub kernel_args: String,
    /// QEMU's machine type, with its version.
    #[serde(default = "machine_default")]
    pub machine: String,
    /// QEMU's CPU model.
    #[serde(default = "cpu_default")]
    pub cpu: String,
    /// The accelerator.
    #[serde(default)]
    pub accel: Accel,
    /// The QEMU program. Defaults to `qemu-system-x86_64` from `PATH`.
    #[serde(default)]
    pub qemu: Option<PathBuf>,
    /// The guest's disk.
    #[serde(default)]
    pub disk: Option<DiskSpec>,
    /// Host ports forwarded to the guest.
    #[serde(default)]
    pub forwards: Vec<PortForward>,
    /// Whether the guest may open connections, also to the host and its network unless
    /// [`MachineSpec::reach`] excludes them.
    #[serde(default)]
    pub outbound: bool,
}

fn memory_bytes_default() -> u64 {
    MEMORY_BYTES_DEFAULT
}
fn cpus_default() -> u32 {
    1
}
fn kernel_args_default() -> String {
    KERNEL_ARGS_DEFAULT.to_owned()
}
fn machine_default() -> String {
    MACHINE_DEFAULT.to_owned()
}
fn cpu_default() -> String {
    CPU_DEFAULT.to_owned()
}

impl VmSpec {
    /// A spec with the defaults for everything else.
    #[must_use]
    pub fn new(service: ServiceName, kernel: impl Into<PathBuf>) -> Self {
        Self {
            service,
            memory_bytes: MEMORY_BYTES_DEFAULT,
            cpus: 1,
            kernel: Some(kernel.into()),
            initramfs: None,
            kernel_args: kernel_args_default(),
            machine: machine_default(),
            cpu: cpu_default(),
            accel: Accel::Auto,
            qemu: None,
            disk: None,
            forwards: Vec::new(),
            outbound: false,
        }
    }

    /// Performs the checks that do not depend on the host.
    ///
    /// # Errors
    /// Names the first invalid field.
    pub fn validate(&self) -> Result<(), SpecError> {
        let spec = MachineSpec::from(self.clone());
        spec.validate()?;
        spec.validate_boot()
    }
}

impl From<VmSpec> for MachineSpec {
    /// A VM that boots from files on its host, by BIOS.
    fn from(vm: VmSpec) -> Self {
        Self {
            vm,
            self_contained: false,
            firmware: Firmware::Bios,
            seed: None,
            iso: None,
            disk_bytes: None,
            reach: Reach::ALL,
            hold: None,
            gateway: None,
            has_panic_device: false,
            allows_scsi_drive: false,
            lan_mac: None,
            report_port: None,
            lan_interface: None,
        }
    }
}

/// A VM with the default hardware that is not self-contained, and has nothing to boot from yet.
#[must_use]
pub fn plain_machine(service: ServiceName) -> MachineSpec {
    VmSpec { kernel: None, ..VmSpec::new(service, PathBuf::new()) }.into()
}
