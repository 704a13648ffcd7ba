//! Restores a QEMU VM.
//!
//! ```text
//! prepare ── set_disk ── the store fills the regions ── finish ── resume: check · load · run
//!                        └ QEMU starts, on a guess       └ or now, as the snapshot describes it
//! ```
//! The hardware is in the snapshot's device region, and so known only at the end. It is nearly always that of the
//! spec, so QEMU starts with that while memory is filled, and is replaced if the guess was wrong. A self-contained
//! VM must wait, because QEMU reads its firmware at startup.
//!
//! Write tracking starts when QEMU maps the memory. The store writes to the file and not through QEMU's mapping, so
//! its writes are not counted as guest writes.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::json;
use sustain_base::error_chain;
use sustain_gateway::Router;
use sustain_proto::Region;
use sustain_store::RestoreTarget;

use super::boot_files::BootFiles;
use super::chassis::Chassis;
use super::command_line::{Blueprint, Origin};
use super::device_header::{MachineDescription, Mismatch};
use super::device_state::{self, LoadFailure};
use super::launch::{Launched, Machine, start_failure};
use super::network::{Network, REGION_NETWORK};
use super::plan::{Plan, Qemu, Settings};
use super::running::{Lap, Running};
use super::target::Target;
use super::vm::QemuVm;
use super::{disk, probe};
use crate::disk::Disk;
use crate::driver::{BlockSource, NO_LOADED_MEMORY, PreparedVm, REGION_RAM, RestoreMode, ResumeTimings, Vm};
use crate::error::{CheckError, StartError};
use crate::firewall::Policy;
use crate::gateway::Gateway;
use crate::limits;
use crate::qmp::exit_report;
use crate::spec::{Accel, MachineSpec};

/// A VM whose regions are being filled.
pub(crate) struct PreparedQemu(Mutex<Restore>);

struct Restore {
    /// A waiting QEMU. Declared before `chassis`, so that it exits before its disk is removed.
    launched: Option<(Plan, Launched)>,
    chassis: Chassis,
    target: Target,
    spec: MachineSpec,
    mode: RestoreMode,
    /// Why `set_disk` failed.
    disk_error: Option<StartError>,
    /// Whether the VM may do without a memory that its snapshot calls optional.
    may_boot: bool,
}

impl PreparedQemu {
    pub(crate) fn new(
        settings: &Settings,
        spec: MachineSpec,
        run_dir: &Path,
        mode: RestoreMode,
    ) -> Result<Self, StartError> {
        let chassis = Chassis::empty(settings, run_dir)?;
        let restore = Restore {
            launched: None,
            chassis,
            target: Target::default(),
            spec,
            mode,
            disk_error: None,
            may_boot: false,
        };
        Ok(Self(Mutex::new(restore)))
    }
}

impl Restore {
    fn open(&mut self, region: &Region) -> io::Result<Option<File>> {
        match region.name.as_str() {
            REGION_RAM if self.mode == RestoreMode::PoweredOff => return Ok(None),
            REGION_RAM if self.target.ram().is_none() => {
                check_room(&self.chassis.settings, &self.spec, region.bytes, 0).map_err(io::Error::other)?;
                self.target.create_ram(region.bytes)?;
                // `resume` tries again, and reports the error.
                let _ = self.launch_on_a_guess();
            }
            _ => {}
        }
        self.target.open(region, &mut self.chassis)
    }

    /// Starts QEMU with the spec's hardware.
    fn launch_on_a_guess(&mut self) -> Result<(), StartError> {
        let Some((_, memory_bytes)) = self.target.ram().filter(|_| !self.spec.self_contained) else {
            return Ok(());
        };
        let mut spec = self.spec.clone();
        spec.memory_bytes = *memory_bytes;
        let qemu = Qemu::find(&spec, &self.chassis.settings)?;
        let blueprint = self.chassis.blueprint(spec, qemu.choose_accel(self.spec.accel)?, false);
        self.launch(qemu, blueprint)
    }

    /// Starts QEMU with the snapshot's hardware.
    fn launch_as(&mut self, saved: &MachineDescription) -> Result<(), StartError> {
        let (qemu, spec, accel) = choose_machine(saved, &self.spec, &self.chassis.settings)?;
        let blueprint = self.chassis.blueprint(spec, accel, saved.has_drive);
        saved.check_spec(&blueprint.description()).map_err(incompatible)?;
        self.launch(qemu, blueprint)
    }

    /// Starts QEMU, unless one with this blueprint is waiting.
    fn launch(&mut self, qemu: Qemu, blueprint: Blueprint) -> Result<(), StartError> {
        let plan = Plan::new(qemu, blueprint, Policy::of(&self.spec), &self.chassis.run_dir)?;
        if self.launched.as_ref().is_some_and(|(waiting, _)| waiting.blueprint == plan.blueprint) {
            return Ok(());
        }
        self.launched = None;
        let (memory, _) = self.target.ram().ok_or(StartError::RegionMissing { name: REGION_RAM })?;
        let memory = memory.try_clone().map_err(|source| StartError::Spawn { source })?;
        let launched = Launched::start(&plan, Origin::Incoming, memory, &self.chassis)?;
        self.launched = Some((plan, launched));
        Ok(())
    }

    /// Checks that all required regions were restored. Returns the saved machine, and the offset of QEMU's stream
    /// unless the VM is to be powered off.
    fn check_regions(&self) -> Result<(MachineDescription, Option<u64>), StartError> {
        self.target.check_disk(self.chassis.disk.as_ref().map(Disk::bytes))?;
        let (saved, start) = self.target.description()?;
        if saved.is_off || self.mode == RestoreMode::PoweredOff {
            return Ok((saved, None));
        }
        self.target.check_ram(saved.memory_bytes)?;
        Ok((saved, Some(start)))
    }

    fn resume(mut self) -> Result<QemuVm, StartError> {
        self.disk_error.take().map_or(Ok(()), Err)?;
        let (saved, start) = self.check_regions()?;
        let restored = self.chassis.boot_files.as_mut().map_or(Ok(()), BootFiles::restored);
        restored.map_err(|source| StartError::BootFiles { path: self.chassis.run_dir.clone(), source })?;
        if let Some(region) = self.target.console()? {
            self.chassis.restore_console(region);
        }
        self.chassis.network = Network::of(&self.spec, self.target.take_network());
        let (running, description, timings) = match start.map(|start| self.load(&saved, start)) {
            Some(Ok((running, here, timings))) => (Some(running), here, timings),
            Some(Err(error)) if self.may_boot && saved.is_memory_optional => {
                let service = &self.spec.service;
                tracing::warn!(%service, error = error_chain(&error), "the VM boots, because it cannot be resumed");
                (None, saved.cut(), ResumeTimings::default())
            }
            Some(Err(error)) => return Err(error),
            None => (None, saved, ResumeTimings::default()),
        };
        self.chassis.gateway().into_iter().filter(|_| running.is_none()).for_each(Gateway::power_off);
        if description.is_cut
            && let Some(gateway) = self.chassis.gateway()
        {
            gateway.quietly(Router::forbid_replay);
        }
        self.launched = None;
        self.chassis.disk.iter().for_each(Disk::prefetch);
        Ok(QemuVm::new(running, self.chassis, description).restored(timings))
    }

    /// Loads the device state into QEMU, and lets the guest run.
    fn load(
        &mut self,
        saved: &MachineDescription,
        start: u64,
    ) -> Result<(Running, MachineDescription, ResumeTimings), StartError> {
        let mut clock = Lap::start();
        self.launch_as(saved)?;
        let (plan, launched) = self.launched.take().ok_or(StartError::RegionMissing { name: REGION_RAM })?;
        let (mut machine, memory) =
            launched.join(&plan, &self.chassis).map_err(|error| refusal(&plan, error))?;
        let mut here = fit_to(saved, &mut machine, &plan)?;
        let service = &self.spec.service;
        if saved.qemu != here.qemu {
            let (saved, here) = (&saved.qemu, &here.qemu);
            tracing::warn!(%service, saved, here, "the snapshot was taken with a different QEMU version");
        }
        here.is_memory_optional = saved.is_memory_optional;
        let start_ms = clock.lap_ms();
        device_state::load(&mut machine.qmp, self.target.device()?, start)
            .map_err(|failure| load_failure(&machine, failure))?;
        machine.qmp.kernel.is_halted = saved.has_panicked;
        let load_ms = clock.lap_ms();
        machine
            .qmp
            .execute("cont", json!({}), limits::QMP_COMMAND_TIMEOUT)
            .map_err(|source| start_failure(&machine.process, "resuming the restored guest", source))?;
        let timings = ResumeTimings { start_ms, load_ms, resume_ms: clock.lap_ms() };
        machine.fit_data_port(self.chassis.allows_data_port(), &mut here)?;
        machine.guest.restored(&mut machine.qmp, saved.clock.clone(), saved.may_be_frozen);
        tracing::info!(%service, pid = machine.process.pid(), accel = here.accel, "VM restored");
        Ok((Running::new(machine, memory, Origin::Incoming), here, timings))
    }
}

/// Chooses the QEMU, the hardware and the accelerator with which this host resumes a saved machine.
pub(super) fn choose_machine(
    saved: &MachineDescription,
    configured: &MachineSpec,
    settings: &Settings,
) -> Result<(Qemu, MachineSpec, Accel), StartError> {
    let spec = saved.applied_to(configured);
    // The values become QEMU's arguments.
    spec.validate_arguments().map_err(|error| StartError::DeviceHeader { reason: error.to_string() })?;
    let qemu = Qemu::find(&spec, settings)?;
    let accel = match (spec.accel, saved.accelerator()) {
        // Emulation is slower, but a cold boot would lose the guest's memory.
        (Accel::Auto, Some(Accel::Tcg)) => Accel::Tcg,
        // A changed setting applies at the next boot.
        (_, Some(saved)) if spec.self_contained && spec.accel != Accel::Auto => qemu.choose_accel(saved)?,
        (wanted, _) => qemu.choose_accel(wanted)?,
    };
    Ok((qemu, spec, accel))
}

/// Checks that a waiting QEMU has the saved CPU features, and gives it the saved ports. Returns its description.
pub(super) fn fit_to(
    saved: &MachineDescription,
    machine: &mut Machine,
    plan: &Plan,
) -> Result<MachineDescription, StartError> {
    let mut here = machine.describe(&plan.blueprint)?;
    saved.check_features(&here.features).map_err(incompatible)?;
    saved.check_address_bits(&here).map_err(incompatible)?;
    // The guest keeps the width that it has found at its boot, so it can return to a narrower host.
    here.address_bits = saved.address_bits;
    if saved.has_data_port {
        machine.add_data_port(&mut here)?;
    }
    Ok(here)
}

/// Checks that the host has room for a VM with `memory_bytes`, of which `held_bytes` are allocated already.
pub(crate) fn check_room(
    settings: &Settings,
    spec: &MachineSpec,
    memory_bytes: u64,
    held_bytes: u64,
) -> Result<(), CheckError> {
    let mut spec = spec.clone();
    spec.memory_bytes = memory_bytes;
    match Qemu::find(&spec, settings)?.check_memory(&spec) {
        Err(CheckError::Memory { needed_bytes, available_bytes, .. })
            if needed_bytes <= available_bytes.saturating_add(held_bytes) =>
        {
            Ok(())
        }
        checked => checked.map(drop),
    }
}

pub(super) fn incompatible(mismatch: Mismatch) -> StartError {
    let Mismatch { what, saved, here } = mismatch;
    StartError::Incompatible { what, saved, here }
}

/// Recognizes a QEMU that exited at startup because it lacks the saved machine type or CPU model.
pub(super) fn refusal(plan: &Plan, error: StartError) -> StartError {
    if !matches!(&error, StartError::Exited { report, .. } if report.signal.is_none()) {
        return error;
    }
    match probe::machine::check(&plan.qemu.path, &plan.blueprint.spec, plan.blueprint.accel) {
        Err(CheckError::Machine { machine, cpu, reason }) => StartError::Incompatible {
            what: "machine type and CPU model",
            saved: format!("{machine} and {cpu}"),
            here: format!("this QEMU: {reason}"),
        },
        _ => error,
    }
}

impl RestoreTarget for PreparedQemu {
    fn is_blank(&self, region: &Region) -> bool {
        [REGION_RAM, REGION_NETWORK].contains(&region.name.as_str())
    }

    fn open(&self, region: &Region) -> io::Result<Option<File>> {
        self.0.lock().open(region)
    }

    fn finish(&self) -> io::Result<()> {
        let mut restore = self.0.lock();
        // `resume` tries again, and reports the error.
        if let Ok((saved, Some(_))) = restore.check_regions() {
            let _ = restore.launch_as(&saved);
        }
        Ok(())
    }

    fn abandon(&self) {
        self.0.lock().target.abandon();
    }
}

impl PreparedVm for PreparedQemu {
    fn target(&self) -> &dyn RestoreTarget {
        self
    }

    fn set_disk(&mut self, source: Arc<dyn BlockSource>) {
        let restore = self.0.get_mut();
        // An earlier disk uses the same directory.
        restore.launched = None;
        restore.chassis.disk = None;
        match disk::for_restore(
            &restore.spec,
            source,
            &restore.chassis.run_dir,
            &restore.chassis.settings.disk,
        ) {
            Ok(disk) => {
                (restore.chassis.disk, restore.disk_error) = (Some(disk), None);
                // `resume` tries again, and reports the error.
                let _ = restore.launch_on_a_guess();
            }
            Err(error) => restore.disk_error = Some(error),
        }
    }

    fn set_iso(&mut self, source: Arc<dyn BlockSource>) {
        let restore = self.0.get_mut();
        restore.launched = None;
        let options = restore.chassis.settings.disk.clone();
        let served = restore
            .chassis
            .restored_files()
            .and_then(|files| files.serve_iso(source, &options).map_err(io::Error::other));
        if let Err(error) = served {
            tracing::warn!(error = error_chain(&error), "cannot serve the ISO; it is copied instead");
        }
    }

    fn set_memory(&mut self, memory: File) -> Result<(), StartError> {
        let restore = self.0.get_mut();
        if restore.mode != RestoreMode::AsSaved || restore.target.ram().is_some() {
            return Err(NO_LOADED_MEMORY);
        }
        let bytes = restore.spec.memory_bytes;
        let size = memory.metadata().map_err(|source| StartError::MemoryFile {
            what: "guest memory",
            bytes,
            source,
        })?;
        check_room(&restore.chassis.settings, &restore.spec, size.len(), size.blocks() * 512)?;
        restore.target.set_loaded_ram(memory, size.len());
        // `resume` tries again, and reports the error.
        let _ = restore.launch_on_a_guess();
        Ok(())
    }

    fn allow_boot(&mut self) {
        self.0.get_mut().may_boot = true;
    }

    fn resume(self: Box<Self>) -> Result<Box<dyn Vm>, StartError> {
        Ok(Box::new(self.0.into_inner().resume()?))
    }
}

/// Converts a load failure. A QEMU that cannot parse a state exits, with the reason in its last output.
pub(super) fn load_failure(machine: &Machine, failure: LoadFailure) -> StartError {
    match failure {
        LoadFailure::Refused(reason) => {
            StartError::Load { reason: format!("{reason}; output: {}", machine.process.tail()) }
        }
        LoadFailure::Qmp(source) => match exit_report(&machine.process, &source) {
            Some(report) if report.signal.is_none() => StartError::Load { reason: report.to_string() },
            Some(report) => StartError::Exited { doing: "loading the device state", report },
            None => StartError::Qmp { doing: "loading the device state", source },
        },
    }
}
