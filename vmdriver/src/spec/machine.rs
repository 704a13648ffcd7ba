//! [`MachineSpec`]: the description of a VM that the drivers work with.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use sustain_proto::ServiceName;

use super::{
    Accel, CPU_DEFAULT, DiskSpec, KERNEL_ARGS_DEFAULT, MACHINE_DEFAULT, MEMORY_BYTES_DEFAULT, MacAddress,
    PortForward, SharedHold, SpecError, check_forwards, check_model,
};
use crate::limits;

/// The CPU model of self-contained VMs: x86-64-v2 with AES, and nothing that only Intel or only AMD has. The vendor
/// is pinned, because under KVM QEMU would otherwise pass on the host's.
pub const CPU_PORTABLE: &str = "x86-64-v2";

/// The kernel arguments of self-contained VMs. They leave the kernel's protections on.
pub const KERNEL_ARGS_PORTABLE: &str = "console=ttyS0 panic=-1 net.ifnames=0 no_timer_check";

/// The firmware that boots the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Firmware {
    /// SeaBIOS.
    #[default]
    Bios,
    /// OVMF, without Secure Boot. Its variables are part of every snapshot.
    Uefi,
}

/// What a guest with outbound access may connect to, besides the Internet. By default, nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Reach {
    /// The host itself, on loopback or any other address.
    pub host: bool,
    /// Private and link-local addresses, and the networks that the host is attached to.
    pub lan: bool,
}

impl Reach {
    /// Everything that the host can reach.
    pub const ALL: Self = Self { host: true, lan: true };
}

/// Everything needed to boot a VM. A restore takes the hardware from the snapshot, and from here only what belongs
/// to the host: the service's name, the accelerator, the QEMU program, the forwards and outbound access.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineSpec {
    /// The service that the VM runs; it is part of QEMU's command line.
    pub service: ServiceName,
    /// Bytes of guest memory.
    pub memory_bytes: u64,
    /// Number of virtual CPUs.
    pub cpus: u32,
    /// The guest's kernel. Without one the machine's firmware boots from the disk.
    pub kernel: Option<PathBuf>,
    /// The initramfs.
    pub initramfs: Option<PathBuf>,
    /// The kernel's command line.
    pub kernel_args: String,
    /// QEMU's machine type, with its version.
    pub machine: String,
    /// QEMU's CPU model.
    pub cpu: String,
    /// The accelerator.
    pub accel: Accel,
    /// The QEMU program. Defaults to `qemu-system-x86_64` from `PATH`.
    pub qemu: Option<PathBuf>,
    /// The guest's disk.
    pub disk: Option<DiskSpec>,
    /// Host ports forwarded to the guest.
    pub forwards: Vec<PortForward>,
    /// Whether the guest may open connections, also to the host and its network unless
    /// [`MachineSpec::reach`] excludes them.
    pub outbound: bool,
    /// Whether the kernel, initramfs, firmware, seed, ISO and console history are regions of the snapshots. Only the
    /// first boot then reads files: for a restore or a later power-on, paths may be absent or stale. Releases before
    /// wire version 5 cannot restore such snapshots. UEFI, a seed and an ISO require it.
    pub self_contained: bool,
    /// The firmware. It is fixed at the first boot.
    pub firmware: Firmware,
    /// A cloud-init NoCloud seed image, attached as a read-only second disk.
    pub seed: Option<PathBuf>,
    /// An ISO image in the optical drive. The firmware boots it while the disk is not bootable.
    pub iso: Option<PathBuf>,
    /// The minimum size of the disk. A smaller disk grows when the VM is powered on, and never shrinks. Without an
    /// image, the first boot creates a blank disk of this size.
    pub disk_bytes: Option<u64>,
    /// What outbound access includes. Snapshots do not depend on it.
    pub reach: Reach,
    /// Delays what a guest with outbound access sends to the outside. Connections to forwarded ports are not delayed:
    /// that is left to whoever makes them.
    pub hold: Option<SharedHold>,
    /// Gives the VM a [`Gateway`](crate::Gateway), whose output the hold delays too. Releases before wire version 5
    /// cannot restore its snapshots. Without one, a restored VM loses the connections that it had through it. A VM
    /// with a gateway also gets the port for [`GuestAgent::stream`](crate::GuestAgent::stream).
    pub gateway: Option<sustain_gateway::Settings>,
    /// Whether the VM boots with a pvpanic device, through which its kernel reports a panic.
    pub has_panic_device: bool,
    /// Whether a UEFI guest boots with its optical drive on SCSI. Releases before wire version 6 cannot restore that.
    pub allows_scsi_drive: bool,
    /// The guest's own MAC address, which it needs on a LAN. Its forwards then lead through its agent.
    pub lan_mac: Option<MacAddress>,
    /// The host's interface through which a guest with such an address joins the LAN. All of its frames then wait for
    /// the hold, and it has no gateway. Without a hold, the guest stays off the LAN.
    pub lan_interface: Option<String>,
    /// The port whose forward delivers the report that a guest with its own MAC address writes to its channel.
    pub report_port: Option<u16>,
}

impl MachineSpec {
    /// A VM with the default hardware that is not self-contained, and has nothing to boot from yet.
    #[must_use]
    pub fn new(service: ServiceName) -> Self {
        Self {
            service,
            memory_bytes: MEMORY_BYTES_DEFAULT,
            cpus: 1,
            kernel: None,
            initramfs: None,
            kernel_args: KERNEL_ARGS_DEFAULT.to_owned(),
            machine: MACHINE_DEFAULT.to_owned(),
            cpu: CPU_DEFAULT.to_owned(),
            accel: Accel::Auto,
            qemu: None,
            disk: None,
            forwards: Vec::new(),
            outbound: false,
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

    /// Like [`MachineSpec::new`], with a kernel to boot.
    #[must_use]
    pub fn with_kernel(service: ServiceName, kernel: impl Into<PathBuf>) -> Self {
        Self { kernel: Some(kernel.into()), ..Self::new(service) }
    }

    /// A self-contained VM with [`CPU_PORTABLE`] and [`KERNEL_ARGS_PORTABLE`], and nothing to boot from yet.
    #[must_use]
    pub fn self_contained(service: ServiceName) -> Self {
        let mut spec = Self::new(service);
        spec.self_contained = true;
        spec.cpu = CPU_PORTABLE.to_owned();
        spec.kernel_args = KERNEL_ARGS_PORTABLE.to_owned();
        spec
    }

    /// Performs the checks that do not depend on the host. The VM may lack something to boot from, because a restore
    /// needs nothing.
    ///
    /// # Errors
    /// Names the first invalid field.
    pub fn validate(&self) -> Result<(), SpecError> {
        self.validate_arguments()?;
        let max = limits::DISK_BYTES_MAX;
        if let Some(found) = self.disk_bytes.filter(|bytes| *bytes == 0 || *bytes > max) {
            return Err(SpecError::DiskSize { found, max });
        }
        let extras = [
            ("UEFI", self.firmware == Firmware::Uefi),
            ("a cloud-init seed", self.seed.is_some()),
            ("an ISO", self.iso.is_some()),
        ];
        match extras.into_iter().find(|(_, is_used)| *is_used && !self.self_contained) {
            Some((what, _)) => Err(SpecError::NotSelfContained { what }),
            None => Ok(()),
        }
    }

    /// Checks the values that become QEMU's arguments.
    pub(crate) fn validate_arguments(&self) -> Result<(), SpecError> {
        let max = limits::MEMORY_BYTES_MAX;
        let min = limits::MEMORY_BYTES_MIN;
        let found = self.memory_bytes;
        if found < min || found > max || !found.is_multiple_of(limits::MEMORY_BYTES_STEP) {
            return Err(SpecError::Memory { found, min, max });
        }
        if self.cpus == 0 || self.cpus > limits::CPUS_MAX {
            return Err(SpecError::Cpus { found: self.cpus, max: limits::CPUS_MAX });
        }
        // A comma would start another machine property. The CPU model needs commas for its flags.
        check_model("machine", &self.machine, "._-")?;
        check_model("cpu", &self.cpu, "._-,+=")?;
        let arguments = &self.kernel_args;
        if arguments.len() > limits::KERNEL_ARGS_BYTES_MAX || arguments.contains(['\0', '\n', '\r']) {
            return Err(SpecError::KernelArgs { bytes: arguments.len(), max: limits::KERNEL_ARGS_BYTES_MAX });
        }
        check_forwards(&self.forwards)
    }

    /// Checks that a first boot has something to boot from.
    pub(crate) fn validate_boot(&self) -> Result<(), SpecError> {
        let sources = [self.kernel.is_some(), self.disk.is_some(), self.iso.is_some()];
        if sources.contains(&true) { Ok(()) } else { Err(SpecError::NothingToBoot) }
    }
}
