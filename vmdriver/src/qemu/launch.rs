//! Starts QEMU from a plan. Launching and connecting are separate steps, so that a restore can fill memory while QEMU
//! starts.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::net::UnixStream;

use sustain_base::error_chain;
use sustain_proto::ServiceName;

use super::chassis::Chassis;
use super::command_line::{self, Blueprint, NETWORK_ID, Origin};
use super::device_header::MachineDescription;
use super::device_state::{self, StateFile};
use super::forwards::Forwards;
use super::plan::Plan;
use super::probe;
use super::serial::Attached;
use crate::driver::TrackingReport;
use crate::error::{CheckError, ControlError, QmpError, StartError};
use crate::firewall::lan::Lan;
use crate::firewall::{Firewall, Policy};
use crate::gateway::Gateway;
use crate::guest::{Guest, unplug_data};
use crate::limits;
use crate::memory::page_set::PageSet;
use crate::memory::precopy::GuestMemory;
use crate::memory::tracking::{self, Preload, Quotas};
use crate::qmp::{Client, exit_report};
use crate::spec::{Accel, PortForward, Reach};
use crate::sys::process::{Launch, Process};

/// A running QEMU, with its connections.
pub(crate) struct Machine {
    pub(crate) service: ServiceName,
    pub(crate) process: Process,
    pub(crate) qmp: Client,
    pub(crate) forwards: Forwards,
    /// The file that QEMU saves device state to.
    pub(crate) state_file: StateFile,
    pub(crate) guest: Guest,
    /// None without kernel write tracking.
    pub(crate) quotas: Option<Quotas>,
    /// The library's reports about the processors' registers. None unless the guest runs under KVM.
    pub(crate) registers: Option<Quotas>,
    /// Declared after `process`, so that it is dropped after QEMU exits.
    _console: Attached,
    pub(crate) firewall: Option<Firewall>,
    /// Why it has no gateway, although it should.
    pub(crate) gateway_refusal: Option<String>,
}

/// A QEMU that is starting. Dropping it kills the process.
pub(crate) struct Launched {
    process: Process,
    control: UnixStream,
    preload: Option<Preload>,
    origin: Origin,
    memory: File,
}

impl Launched {
    /// Starts QEMU without waiting for it. The memory file must already have its full size.
    pub(crate) fn start(
        plan: &Plan,
        origin: Origin,
        memory: File,
        chassis: &Chassis,
    ) -> Result<Self, StartError> {
        let spawn_failed = |source: io::Error| StartError::Spawn { source };
        let (control, theirs) = UnixStream::pair().map_err(spawn_failed)?;
        let mut line: Vec<OsString> = vec![plan.qemu.path.clone().into()];
        let cpu = probe::host_cpu::argument(&plan.qemu.path, &plan.blueprint.spec.cpu, plan.blueprint.accel)?;
        line.extend(command_line::arguments(&plan.blueprint, &plan.qemu.features, &cpu, origin));
        tracing::debug!(command_line = ?line, "starting QEMU");
        let preload = preload_for(plan, &memory)?;
        let mut confinement = plan.confinement().map_err(spawn_failed)?;
        if let Some(preload) = &preload {
            line = preload.wrap(line, &mut confinement).map_err(spawn_failed)?;
        }
        let stdin = memory.try_clone().map_err(spawn_failed)?.into();
        let console = Some(chassis.log.clone());
        let launch = Launch { command_line: line, stdin, stdout: theirs.into(), console };
        let process =
            Process::start_in(launch, Some(plan.run_dir.clone()), Some(confinement)).map_err(spawn_failed)?;
        Ok(Self { process, control, preload, origin, memory })
    }

    /// Waits for QEMU and configures it. The guest stays paused. For a restore, memory must be filled by now.
    pub(crate) fn join(self, plan: &Plan, chassis: &Chassis) -> Result<(Machine, GuestMemory), StartError> {
        let bytes = plan.blueprint.spec.memory_bytes;
        // All memory of a booting guest is unsaved. For a restored guest, only what the tracker reports is.
        let mut unsaved = PageSet::empty(bytes);
        if self.origin == Origin::Boot {
            unsaved.fill();
        }
        let (machine, preload, memory) = self.connect(plan, chassis)?;
        let tracker =
            tracking::choose(preload, machine.process.pid(), &memory, &mut unsaved).map_err(|source| {
                StartError::MemoryFile { what: "a copy of the guest's memory", bytes, source }
            })?;
        Ok((machine, GuestMemory::new(memory, tracker, unsaved, &plan.run_dir)))
    }

    /// Waits for QEMU and configures it. Also returns the library if it tracks writes, and the memory file.
    pub(super) fn connect(
        self,
        plan: &Plan,
        chassis: &Chassis,
    ) -> Result<(Machine, Option<Preload>, File), StartError> {
        let Self { process, control, preload, origin, memory } = self;
        let spec = &plan.blueprint.spec;
        let explain = |source| start_failure(&process, "starting", source);
        let mut qmp = Client::connect(control, limits::QEMU_START_TIMEOUT).map_err(explain)?;
        check_version(plan, &qmp)?;
        device_state::configure(&mut qmp).map_err(explain)?;
        let bytes = spec.memory_bytes;
        let state_file = StateFile::create().map_err(|source| StartError::MemoryFile {
            what: "device state",
            bytes,
            source,
        })?;
        state_file.send_to(&mut qmp).map_err(explain)?;
        let (firewall, gateway_refusal) = match Lan::open(spec)? {
            Some(lan) => {
                (Some(lan.attach(&mut qmp, NETWORK_ID, origin == Origin::Incoming).map_err(explain)?), None)
            }
            None => attach_firewall(&mut qmp, plan, chassis).map_err(explain)?,
        };
        let mut guest = Guest::plug(&mut qmp).map_err(explain)?;
        let forwards = Forwards::start(&mut qmp, &mut guest, spec).map_err(explain)?;
        firewall.iter().for_each(|firewall| firewall.set_forwards(forwards.assigned()));
        let console = chassis.serial.attach(&mut qmp, chassis.log.clone(), process.tail_buffer());
        let console = console.map_err(explain)?;
        let shared = preload.as_ref().map(|preload| preload.quotas.clone());
        let preload = preload.filter(Preload::is_tracking);
        let machine = Machine {
            service: spec.service.clone(),
            process,
            qmp,
            forwards,
            state_file,
            guest,
            quotas: shared.clone().filter(|_| preload.is_some()),
            registers: shared.filter(|_| plan.blueprint.accel == Accel::Kvm),
            _console: console,
            firewall,
            gateway_refusal,
        };
        Ok((machine, preload, memory))
    }
}

/// Prepares the library, if this QEMU needs it. Under KVM, no state could be saved safely without it.
fn preload_for(plan: &Plan, memory: &File) -> Result<Option<Preload>, StartError> {
    let is_tracking = plan.qemu.tracking == TrackingReport::Kernel;
    let uses_kvm = plan.blueprint.accel == Accel::Kvm;
    if plan.blueprint.is_proof || !(is_tracking || uses_kvm) {
        return Ok(None);
    }
    match Preload::new(is_tracking.then_some(memory)) {
        Ok(preload) => Ok(Some(preload)),
        Err(error) if uses_kvm => Err(StartError::Spawn { source: io::Error::other(error) }),
        Err(error) => {
            error.warn_once();
            Ok(None)
        }
    }
}

/// Takes the guest's frames, if anything needs them. A guest can run without its gateway, so a refusal is returned as a
/// reason.
fn attach_firewall(
    qmp: &mut Client,
    plan: &Plan,
    chassis: &Chassis,
) -> Result<(Option<Firewall>, Option<String>), QmpError> {
    let (spec, uplink) = (&plan.blueprint.spec, plan.blueprint.uplink());
    let is_filtered = spec.outbound && plan.policy.needs_filter();
    let policy = if is_filtered { plan.policy.clone() } else { Policy { reach: Reach::ALL, hold: None } };
    let mut attach =
        |gateway| Firewall::attach(qmp, NETWORK_ID, spec.service.clone(), policy.clone(), gateway);
    let refusal = match chassis.gateway().map(|gateway| attach(Some((gateway.clone(), uplink)))) {
        Some(Ok(firewall)) => return Ok((Some(firewall), None)),
        Some(Err(error @ QmpError::Refused { .. })) => Some(error_chain(&error)),
        Some(Err(error)) => return Err(error),
        None => None,
    };
    chassis.gateway().into_iter().for_each(Gateway::power_off);
    refusal.iter().for_each(|why| tracing::warn!(service = %spec.service, why, "the VM has no gateway"));
    Ok((is_filtered.then(|| attach(None)).transpose()?, refusal))
}

impl Machine {
    pub(crate) fn gateway(&self) -> Option<&Gateway> {
        self.firewall.as_ref()?.gateway()
    }

    /// Replaces the port forwards.
    pub(crate) fn set_forwards(&mut self, forwards: &[PortForward]) -> Result<(), ControlError> {
        let replaced = self.forwards.replace(&mut self.qmp, &mut self.guest, forwards);
        // Also after an error, because some may have changed.
        self.firewall.iter().for_each(|firewall| firewall.set_forwards(self.forwards.assigned()));
        replaced
    }

    /// Adds the data port to the machine and to its description.
    pub(crate) fn add_data_port(&mut self, description: &mut MachineDescription) -> Result<(), StartError> {
        let plugged = self.guest.plug_data(&mut self.qmp);
        plugged.map_err(|source| start_failure(&self.process, "adding a serial port", source))?;
        description.has_data_port = true;
        Ok(())
    }

    /// Adds or removes the data port of a guest that has just resumed.
    pub(crate) fn fit_data_port(
        &mut self,
        is_allowed: bool,
        description: &mut MachineDescription,
    ) -> Result<(), StartError> {
        if is_allowed && !description.has_data_port {
            self.add_data_port(description)?;
        } else if !is_allowed && description.has_data_port {
            let removed = unplug_data(&mut self.qmp);
            description.has_data_port =
                !removed.map_err(|source| start_failure(&self.process, "removing a serial port", source))?;
        }
        Ok(())
    }

    /// Describes the machine, including its CPU features.
    pub(crate) fn describe(&mut self, blueprint: &Blueprint) -> Result<MachineDescription, StartError> {
        let (major, minor, micro) = self.qmp.version();
        let failed = |source| start_failure(&self.process, "querying CPU features", source);
        let features = device_state::features(&mut self.qmp).map_err(failed)?;
        let address_bits = device_state::address_bits(&mut self.qmp).map_err(failed)?;
        Ok(MachineDescription {
            qemu: format!("{major}.{minor}.{micro}"),
            features,
            address_bits: Some(address_bits),
            ..blueprint.description()
        })
    }
}

fn check_version(plan: &Plan, qmp: &Client) -> Result<(), StartError> {
    let (major, minor, micro) = qmp.version();
    if probe::host::is_recent(major, minor) {
        return Ok(());
    }
    let found = format!("version {major}.{minor}.{micro}");
    let oldest = probe::host::QEMU_OLDEST_TEXT;
    Err(CheckError::QemuVersion { path: plan.qemu.path.clone(), found, oldest }.into())
}

/// Converts a QMP error during startup.
pub(crate) fn start_failure(process: &Process, doing: &'static str, source: QmpError) -> StartError {
    match exit_report(process, &source) {
        Some(report) => StartError::Exited { doing, report },
        None => StartError::Qmp { doing, source },
    }
}
