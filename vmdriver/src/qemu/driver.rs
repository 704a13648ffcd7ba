//! [`QemuDriver`]: checks whether a VM can run on this host, then launches it.

use std::path::{Path, PathBuf};

use serde_json::json;
use sustain_proto::RegionName;

use super::command_line::{Origin, QemuFeatures};
use super::launch::{Plan, Settings, start_failure};
use super::prepared::PreparedQemu;
use super::probe::{features, host, kvm};
use super::vm::QemuVm;
use super::{disk, probe};
use crate::disk::DiskOptions;
use crate::driver::{
    CheckReport, PreparedVm, REGION_DEVICE, REGION_DISK, REGION_RAM, TrackingReport, Vm, VmDriver,
};
use crate::error::{CheckError, StartError};
use crate::limits;
use crate::spec::{Accel, VmSpec};
use crate::sys::memory_file;

/// Runs VMs with QEMU 7.2 or newer.
///
/// The first KVM probe takes about a second where KVM does not work, and its result is cached for the life of the
/// process. A node calls [`VmDriver::check`] at startup, so that a takeover does not wait for the probe.
#[derive(Debug, Clone, Default)]
pub struct QemuDriver {
    settings: Settings,
    disk: DiskOptions,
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
        self.disk = disk;
        self
    }

    /// For tests: copies all memory during each pause, and passes it to the sink last, as the region `witness`.
    #[cfg(any(test, feature = "testing"))]
    #[doc(hidden)]
    #[must_use]
    pub fn with_witness(mut self) -> Self {
        self.settings.witness = true;
        self
    }
}

/// The results of the checks before a start.
struct Checked {
    qemu: PathBuf,
    features: QemuFeatures,
    accel: Accel,
    memory_available_bytes: u64,
    tracking: TrackingReport,
}

impl QemuDriver {
    fn check_host(&self, spec: &VmSpec, boots: bool) -> Result<Checked, CheckError> {
        spec.validate().map_err(|source| CheckError::Spec { service: spec.service.clone(), source })?;
        host::check_guest_files(spec, boots)?;
        let qemu = host::find_qemu(spec)?;
        let features = features::of(&qemu)?;
        let accel = choose_accel(spec, &qemu)?;
        let tracking = self.tracking(&qemu, &features);
        let copy_bytes = match tracking {
            TrackingReport::Kernel => limits::staging_bytes_max(spec.memory_bytes),
            TrackingReport::Comparison { .. } => spec.memory_bytes,
        };
        let memory_available_bytes = host::check_memory(spec, copy_bytes)?;
        Ok(Checked { qemu, features, accel, memory_available_bytes, tracking })
    }

    /// Checks the host, and collects everything that launching QEMU needs.
    fn plan(&self, spec: &VmSpec, run_dir: &Path, boots: bool) -> Result<Plan, CheckError> {
        let Checked { qemu, features, accel, .. } = self.check_host(spec, boots)?;
        let (spec, run_dir) = (spec.clone(), run_dir.to_owned());
        Ok(Plan { spec, qemu, features, settings: self.settings, accel, run_dir })
    }

    fn tracking(&self, qemu: &Path, features: &QemuFeatures) -> TrackingReport {
        if self.settings.compare {
            let (reason, hint) = ("the driver is configured to compare".to_owned(), String::new());
            return TrackingReport::Comparison { reason, hint };
        }
        match probe::tracking::obstacle(qemu, features) {
            None => TrackingReport::Kernel,
            Some((reason, hint)) => TrackingReport::Comparison { reason, hint },
        }
    }
}

fn choose_accel(spec: &VmSpec, qemu: &Path) -> Result<Accel, CheckError> {
    match spec.accel {
        Accel::Tcg => Ok(Accel::Tcg),
        Accel::Auto | Accel::Kvm if kvm::works(qemu, &spec.cpu) => Ok(Accel::Kvm),
        Accel::Auto => Ok(Accel::Tcg),
        Accel::Kvm => Err(CheckError::NoKvm),
    }
}

impl VmDriver for QemuDriver {
    fn check(&self, spec: &VmSpec) -> Result<CheckReport, CheckError> {
        let Checked { qemu, accel, memory_available_bytes, tracking, .. } = self.check_host(spec, false)?;
        let qemu_version = host::qemu_version(&qemu)?;
        let tracking = Some(tracking);
        let boot_problem = disk::boot_problem(spec);
        Ok(CheckReport { qemu, qemu_version, accel, memory_available_bytes, tracking, boot_problem })
    }

    fn start(&self, spec: &VmSpec, run_dir: &Path) -> Result<Box<dyn Vm>, StartError> {
        let plan = self.plan(spec, run_dir, true)?;
        let bytes = spec.memory_bytes;
        let memory = memory_file::create_sized("sustain-ram", bytes)
            .map_err(|source| StartError::MemoryFile { what: "guest memory", bytes, source })?;
        let disk = disk::for_boot(spec, &plan.run_dir, &self.disk)?;
        let (mut machine, memory) = plan.join(plan.launch(Origin::Boot, memory, disk)?)?;
        let description = plan.describe(&mut machine)?;
        // QEMU was started paused, so that an unsuitable QEMU never runs the guest.
        machine
            .qmp
            .execute("cont", json!({}), limits::QMP_COMMAND_TIMEOUT)
            .map_err(|source| start_failure(&machine.process, "starting the guest", source))?;
        let accel = plan.accel.as_str();
        tracing::info!(service = %spec.service, pid = machine.process.pid(), accel, "VM started");
        machine.guest.booted();
        Ok(Box::new(QemuVm::new(machine, memory, description, plan.settings)))
    }

    fn lazy_regions(&self, spec: &VmSpec) -> Vec<RegionName> {
        let disk = spec.disk.is_some().then(|| RegionName::new(REGION_DISK).ok());
        disk.flatten().into_iter().collect()
    }

    fn regions(&self) -> &'static [&'static str] {
        &[REGION_RAM, REGION_DEVICE]
    }

    fn prepare(&self, spec: &VmSpec, run_dir: &Path) -> Result<Box<dyn PreparedVm>, StartError> {
        let plan = self.plan(spec, run_dir, false)?;
        Ok(Box::new(PreparedQemu::new(plan, self.disk.clone())?))
    }
}
