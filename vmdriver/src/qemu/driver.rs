//! [`QemuDriver`]: checks whether a VM can run on this host, then launches it.

use std::fs::File;
use std::path::Path;

use sustain_base::error_chain;
use sustain_proto::RegionName;

use super::boot_files::{BootFile, BootFiles};
use super::chassis::Chassis;
use super::disk;
use super::network::Network;
use super::plan::{Plan, Qemu, Settings};
use super::prepared::{PreparedQemu, check_room};
use super::probe::{self, host};
use super::proof::prove;
use super::running::Running;
use super::target::create_ram;
use super::vm::QemuVm;
use crate::disk::DiskOptions;
use crate::driver::{
    CheckReport, PreparedVm, Proof, REGION_DEVICE, REGION_DISK, REGION_ISO, RestoreMode, SavedRegions, Vm,
    VmDriver,
};
use crate::error::{CheckError, StartError};
use crate::firewall::Policy;
use crate::firewall::lan::check_lan_interface;
use crate::spec::common_cpu::CommonCpu;
use crate::spec::{Accel, MachineSpec, SpecError};

/// Runs VMs with QEMU 7.2 or newer.
///
/// The first check starts QEMU several times to probe it, and the results are cached until the program changes. A
/// node calls [`VmDriver::check`] at startup, so that a takeover does not wait for the probes.
#[derive(Debug, Clone, Default)]
pub struct QemuDriver {
    settings: Settings,
}

impl QemuDriver {
    /// Creates a driver that uses the best methods available on the host.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Tracks writes to guest memory by comparison, the fallback for hosts without kernel tracking.
    #[must_use]
    pub fn comparing(mut self) -> Self {
        self.settings.compare = true;
        self
    }

    /// Sets the disk server options. The default runs the current executable with the argument `disk-server`.
    #[must_use]
    pub fn with_disks(mut self, disk: DiskOptions) -> Self {
        self.settings.disk = disk;
        self
    }

    /// For tests: copies all memory during each pause, and passes it to the sink last, as the region `witness`.
    #[cfg(any(test, feature = "testing"))]
    #[must_use]
    pub fn with_witness(mut self) -> Self {
        self.settings.witness = true;
        self
    }
}

/// The results of the checks that a boot and a restore share.
struct Checked {
    qemu: Qemu,
    accel: Accel,
    memory_available_bytes: u64,
}

fn invalid(spec: &MachineSpec) -> impl FnOnce(SpecError) -> CheckError {
    |source| CheckError::Spec { service: spec.service.clone(), source }
}

impl QemuDriver {
    fn check_host(&self, spec: &MachineSpec, boots: bool) -> Result<Checked, CheckError> {
        spec.validate().map_err(invalid(spec))?;
        if boots {
            spec.validate_boot().map_err(invalid(spec))?;
        }
        if boots || !spec.self_contained {
            host::check_guest_files(spec, boots)?;
        }
        if let Some(interface) = &spec.lan_interface {
            check_lan_interface(interface)?;
        }
        let qemu = Qemu::find(spec, &self.settings)?;
        let accel = qemu.choose_accel(spec.accel)?;
        let memory_available_bytes = qemu.check_memory(spec)?;
        Ok(Checked { qemu, accel, memory_available_bytes })
    }

    fn boot(&self, spec: &MachineSpec, run_dir: &Path) -> Result<QemuVm, StartError> {
        let Checked { qemu, accel, .. } = self.check_host(spec, true)?;
        let mut hardware = spec.clone();
        let sources = spec.self_contained.then(|| qemu.boot_sources(spec)).transpose()?;
        if spec.self_contained {
            hardware.machine = probe::machine::check(&qemu.path, spec, accel)?;
        }
        let mut chassis = Chassis::empty(&self.settings, run_dir)?;
        let files = sources.map(|sources| BootFiles::import(&chassis.run_dir, &sources)).transpose();
        chassis.boot_files =
            files.map_err(|source| StartError::BootFiles { path: run_dir.to_owned(), source })?;
        chassis.disk = disk::for_boot(spec, &chassis.run_dir, &self.settings.disk)?;
        chassis.network = Network::of(spec, None);
        let blueprint = chassis.blueprint(hardware, accel, chassis.carries(BootFile::Iso));
        let (running, description) =
            Running::boot(&Plan::new(qemu, blueprint, Policy::of(spec), &chassis.run_dir)?, &chassis)?;
        Ok(QemuVm::new(Some(running), chassis, description))
    }
}

/// The accelerator that this host would use for a VM, and the best CPU that it could give that VM.
///
/// # Errors
/// If QEMU or the accelerator does not work.
pub fn host_cpu(spec: &MachineSpec) -> Result<(Accel, CommonCpu), CheckError> {
    let qemu = Qemu::find(spec, &Settings::default())?;
    let accel = qemu.choose_accel(spec.accel)?;
    Ok((accel, probe::host_cpu::of(&qemu.path, accel)?))
}

/// Why the VM cannot currently boot for the first time.
fn boot_problem(spec: &MachineSpec, qemu: &Qemu, accel: Accel) -> Option<String> {
    let files = || {
        spec.validate_boot().map_err(invalid(spec))?;
        if spec.self_contained {
            qemu.boot_sources(spec)?;
        }
        probe::machine::check_kernel(&qemu.path, spec, accel)
    };
    disk::boot_problem(spec).or_else(|| files().err().map(|error| error_chain(&error)))
}

impl VmDriver for QemuDriver {
    fn check(&self, spec: &MachineSpec) -> Result<CheckReport, CheckError> {
        let Checked { qemu, accel, memory_available_bytes } = self.check_host(spec, false)?;
        let qemu_version = host::qemu_version(&qemu.path)?;
        probe::machine::check(&qemu.path, spec, accel)?;
        probe::host_cpu::check(&qemu.path, &spec.cpu, accel)?;
        let boot_problem = boot_problem(spec, &qemu, accel);
        let (qemu, tracking) = (qemu.path, Some(qemu.tracking));
        Ok(CheckReport { qemu, qemu_version, accel, memory_available_bytes, tracking, boot_problem })
    }

    fn start(&self, spec: &MachineSpec, run_dir: &Path) -> Result<Box<dyn Vm>, StartError> {
        Ok(Box::new(self.boot(spec, run_dir)?))
    }

    // Whether there is a disk or an ISO depends on the snapshot, and not on the spec.
    fn lazy_regions(&self, _spec: &MachineSpec) -> Vec<RegionName> {
        [REGION_DISK, REGION_ISO].into_iter().flat_map(RegionName::new).collect()
    }

    // A VM that is powered off has no memory.
    fn regions(&self) -> &'static [&'static str] {
        &[REGION_DEVICE]
    }

    fn prepare(
        &self,
        spec: &MachineSpec,
        run_dir: &Path,
        mode: RestoreMode,
    ) -> Result<Box<dyn PreparedVm>, StartError> {
        // What the host must offer depends on the snapshot, so those checks come later.
        spec.validate().map_err(invalid(spec))?;
        Ok(Box::new(PreparedQemu::new(&self.settings, spec.clone(), run_dir, mode)?))
    }

    fn check_memory(&self, spec: &MachineSpec, memory_bytes: u64, held_bytes: u64) -> Result<(), StartError> {
        Ok(check_room(&self.settings, spec, memory_bytes, held_bytes)?)
    }

    fn memory_needed(&self, spec: &MachineSpec) -> u64 {
        Qemu::find(spec, &self.settings).map_or(0, |qemu| host::memory_needed(spec, qemu.copy_bytes(spec)))
    }

    fn prove(
        &self,
        spec: &MachineSpec,
        run_dir: &Path,
        regions: &SavedRegions<'_>,
        earlier: Option<&Proof>,
    ) -> Option<Proof> {
        Some(prove(&self.settings, spec, run_dir, regions, earlier))
    }

    fn create_memory(&self, bytes: u64) -> Result<File, StartError> {
        create_ram(bytes).map_err(|source| StartError::MemoryFile { what: "guest memory", bytes, source })
    }
}
