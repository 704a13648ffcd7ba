//! Decides how a VM runs on this host, and checks that it can.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::thread::CapabilitySet;

use super::boot_files::{BOOT_DIR, BootFile};
use super::command_line::{Blueprint, QemuFeatures};
use super::disk::DISK_DIR;
use super::probe::kvm::{KvmState, kvm_state};
use super::probe::{self, features, host, ovmf};
use crate::disk::DiskOptions;
use crate::driver::TrackingReport;
use crate::error::CheckError;
use crate::firewall::Policy;
use crate::limits;
use crate::spec::{Accel, CPU_DEFAULT, Firmware, MachineSpec};
use crate::sys::confinement::{Confinement, Right};
use crate::sys::label::Label;

/// Options of a driver.
#[derive(Debug, Clone, Default)]
pub(crate) struct Settings {
    /// Track writes by comparison, even if kernel tracking is available.
    pub(crate) compare: bool,
    /// Copy all memory in each pause, so that a test can compare.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) witness: bool,
    pub(crate) disk: DiskOptions,
}

/// A QEMU binary, and what it can do on this host.
#[derive(Debug, Clone)]
pub(crate) struct Qemu {
    pub(crate) path: PathBuf,
    pub(crate) features: QemuFeatures,
    pub(crate) tracking: TrackingReport,
}

impl Qemu {
    pub(crate) fn find(spec: &MachineSpec, settings: &Settings) -> Result<Self, CheckError> {
        let path = host::find_qemu(spec)?;
        let features = features::of(&path)?;
        let obstacle = if settings.compare {
            Some(("the driver is configured to compare".to_owned(), String::new()))
        } else {
            probe::tracking::obstacle(&path, &features)
        };
        let tracking = obstacle
            .map_or(TrackingReport::Kernel, |(reason, hint)| TrackingReport::Comparison { reason, hint });
        Ok(Self { path, features, tracking })
    }

    /// Checks that there is memory for the VM and its snapshots, and returns the available amount.
    pub(crate) fn check_memory(&self, spec: &MachineSpec) -> Result<u64, CheckError> {
        host::check_memory(spec, self.copy_bytes(spec))
    }

    /// The memory that the snapshots of a VM need.
    pub(crate) const fn copy_bytes(&self, spec: &MachineSpec) -> u64 {
        match self.tracking {
            TrackingReport::Kernel => limits::staging_bytes_max(spec.memory_bytes),
            TrackingReport::Comparison { .. } => spec.memory_bytes,
        }
    }

    /// Resolves [`Accel::Auto`]. Emulation is chosen only if KVM is known not to work.
    pub(crate) fn choose_accel(&self, wanted: Accel) -> Result<Accel, CheckError> {
        static WARNED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
        if wanted == Accel::Tcg {
            return Ok(Accel::Tcg);
        }
        // Not with the VM's CPU model: a mistake in that says nothing about KVM.
        match kvm_state(&self.path, CPU_DEFAULT) {
            KvmState::Works => Ok(Accel::Kvm),
            KvmState::Undecided => Err(CheckError::KvmUndecided),
            _ if wanted == Accel::Kvm => Err(CheckError::NoKvm),
            state => {
                if WARNED.lock().insert(self.path.clone()) {
                    tracing::warn!(
                        "VMs are emulated, which is many times slower and isolates them less: {state}"
                    );
                }
                Ok(Accel::Tcg)
            }
        }
    }

    /// The host files that the first boot of a self-contained VM copies. They are checked to be readable.
    pub(crate) fn boot_sources(&self, spec: &MachineSpec) -> Result<BTreeMap<BootFile, PathBuf>, CheckError> {
        let (firmware, variables) = match spec.firmware {
            Firmware::Bios => (self.features.firmware.clone(), None),
            Firmware::Uefi => ovmf::find_ovmf().map(|found| (found.code, Some(found.variables)))?,
        };
        let files = [
            (BootFile::Firmware, Some(firmware)),
            (BootFile::Variables, variables),
            (BootFile::Kernel, spec.kernel.clone()),
            (BootFile::Initramfs, spec.initramfs.clone().filter(|_| spec.kernel.is_some())),
            (BootFile::Seed, spec.seed.clone()),
            (BootFile::Iso, spec.iso.clone()),
        ];
        let checked = |(file, path): (BootFile, PathBuf)| {
            host::check_file(file.name(), &path, 1..=file.bytes_max()).map(|()| (file, path))
        };
        files.into_iter().filter_map(|(file, path)| Some((file, path?))).map(checked).collect()
    }
}

/// Everything that launching QEMU needs.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) qemu: Qemu,
    pub(crate) blueprint: Blueprint,
    pub(crate) policy: Policy,
    /// QEMU's working directory.
    pub(crate) run_dir: PathBuf,
}

impl Plan {
    /// Checks the host files that the blueprint names, and makes their paths absolute.
    pub(crate) fn new(
        qemu: Qemu,
        mut blueprint: Blueprint,
        policy: Policy,
        run_dir: &Path,
    ) -> Result<Self, CheckError> {
        let spec = &mut blueprint.spec;
        if blueprint.carried.is_none() {
            host::check_guest_files(spec, false)?;
            for (what, path) in [("kernel", &mut spec.kernel), ("initramfs", &mut spec.initramfs)] {
                if let Some(path) = path {
                    let failed = |source| CheckError::GuestFile { what, path: path.clone(), source };
                    *path = std::path::absolute(&*path).map_err(failed)?;
                }
            }
        }
        Ok(Self { qemu, blueprint, policy, run_dir: run_dir.to_owned() })
    }

    /// What this VM's QEMU may reach. It can create no file, and gets to its disk only through the disk server.
    pub(crate) fn confinement(&self) -> io::Result<Confinement> {
        let vm = &self.blueprint.spec;
        let mut confinement = features::confinement(&self.qemu.path, &self.qemu.features);
        confinement.label = Label::of_directory(&self.run_dir)?;
        confinement.allow("/dev/kvm", Right::Write);
        confinement.allow(self.run_dir.join(DISK_DIR), Right::Connect);
        confinement.allow(self.run_dir.join(BOOT_DIR), Right::Connect);
        confinement.allow(self.run_dir.join(BOOT_DIR), Right::Read);
        confinement.allow(self.run_dir.join(BootFile::Variables.path()), Right::Write);
        if self.blueprint.carried.is_none() {
            for path in vm.kernel.iter().chain(&vm.initramfs) {
                confinement.allow(path, Right::Read);
            }
        }
        if vm.outbound {
            confinement.allow_network();
        }
        // A node opens its services' ports itself, but another user of this library may leave that to QEMU.
        if vm.forwards.iter().any(|forward| (1..1_024).contains(&forward.host.port())) {
            confinement.kept |= CapabilitySet::NET_BIND_SERVICE;
        }
        Ok(confinement)
    }
}
