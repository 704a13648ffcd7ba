//! Starts QEMU from a checked spec. Launching and connecting are separate steps, so that a restore can fill memory
//! while QEMU starts.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use serde_json::json;

use super::command_line::{self, Origin, QemuFeatures};
use super::device_header::MachineDescription;
use super::device_state::{self, StateFile};
use super::{forwards, probe};
use crate::disk::Disk;
use crate::error::{CheckError, QmpError, StartError};
use crate::guest::Guest;
use crate::limits;
use crate::memory::page_set::PageSet;
use crate::memory::precopy::GuestMemory;
use crate::memory::tracking::{self, Preload};
use crate::qmp::{Client, exit_report};
use crate::spec::{Accel, PortForward, VmSpec};
use crate::sys::console::ConsoleFile;
use crate::sys::process::{Launch, Process};

/// A running QEMU, with its connections and its disk.
pub(crate) struct Machine {
    pub(crate) spec: VmSpec,
    pub(crate) process: Process,
    pub(crate) qmp: Client,
    pub(crate) forwards: Vec<PortForward>,
    /// The file that QEMU saves device state to.
    pub(crate) state_file: StateFile,
    /// Declared after `process`, so that it is dropped after QEMU exits.
    pub(crate) disk: Option<Disk>,
    pub(crate) guest: Guest,
}

/// A checked spec, and the resolved settings for running it.
pub(crate) struct Plan {
    pub(crate) spec: VmSpec,
    pub(crate) qemu: PathBuf,
    pub(crate) features: QemuFeatures,
    pub(crate) settings: Settings,
    pub(crate) accel: Accel,
    pub(crate) run_dir: PathBuf,
}

/// A QEMU that is starting. Dropping it kills the process.
pub(crate) struct Launched {
    process: Process,
    control: UnixStream,
    preload: Option<Preload>,
    origin: Origin,
    memory: File,
    /// Declared after `process`, so that it is dropped after QEMU exits.
    disk: Option<Disk>,
}

impl Plan {
    /// Starts QEMU without waiting for it. The memory file must already have its full size.
    pub(crate) fn launch(
        &self,
        origin: Origin,
        memory: File,
        disk: Option<Disk>,
    ) -> Result<Launched, StartError> {
        let console = ConsoleFile::create(&self.run_dir)
            .map_err(|source| StartError::RunDir { path: self.run_dir.clone(), source })?;
        let spawn_failed = |source: io::Error| StartError::Spawn { source };
        let (control, theirs) = UnixStream::pair().map_err(spawn_failed)?;
        let mut line: Vec<OsString> = vec![self.qemu.clone().into()];
        let socket = disk.as_ref().map(Disk::socket);
        line.extend(command_line::arguments(&self.spec, &self.features, self.accel, origin, socket));
        tracing::debug!(command_line = ?line, "starting QEMU");
        let preload = self.preload(&memory);
        if let Some(preload) = &preload {
            line = preload.wrap(line);
        }
        let stdin = memory.try_clone().map_err(spawn_failed)?.into();
        let launch = Launch { command_line: line, stdin, stdout: theirs.into(), console: Some(console) };
        let process = Process::start(launch).map_err(spawn_failed)?;
        Ok(Launched { process, control, preload, origin, memory, disk })
    }

    /// Waits for QEMU and configures it. The guest stays paused. For a restore, memory must be filled by now.
    pub(crate) fn join(&self, launched: Launched) -> Result<(Machine, GuestMemory), StartError> {
        let Launched { process, control, preload, origin, memory, disk } = launched;
        let doing = "starting";
        let explain = |source| start_failure(&process, doing, source);
        let mut qmp = Client::connect(control, limits::QEMU_START_TIMEOUT).map_err(explain)?;
        self.check_version(&qmp)?;
        device_state::configure(&mut qmp).map_err(explain)?;
        let memory_failed =
            |what| move |source| StartError::MemoryFile { what, bytes: self.spec.memory_bytes, source };
        let state_file = StateFile::create().map_err(memory_failed("device state"))?;
        state_file.send_to(&mut qmp).map_err(explain)?;
        let forwards = find_forwards(&mut qmp, &self.spec.forwards).map_err(explain)?;
        let guest = Guest::plug(&mut qmp).map_err(explain)?;
        // All memory of a booting guest is unsaved. For a restored guest, only what the tracker reports is.
        let mut unsaved = PageSet::empty(self.spec.memory_bytes);
        if origin == Origin::Boot {
            unsaved.fill();
        }
        let tracker = tracking::choose(preload, process.pid(), &memory, &mut unsaved)
            .map_err(memory_failed("a copy of the guest's memory"))?;
        let memory = GuestMemory::new(memory, tracker, unsaved, &self.run_dir);
        Ok((Machine { spec: self.spec.clone(), process, qmp, forwards, state_file, disk, guest }, memory))
    }

    fn preload(&self, memory: &File) -> Option<Preload> {
        if self.settings.compare || probe::tracking::obstacle(&self.qemu, &self.features).is_some() {
            return None;
        }
        Preload::new(memory).map_err(|obstacle| obstacle.warn_once()).ok()
    }

    /// Describes the planned machine, without its CPU features.
    pub(crate) fn description(&self, qemu: String) -> MachineDescription {
        MachineDescription {
            machine: self.spec.machine.clone(),
            cpu: self.spec.cpu.clone(),
            accel: self.accel.as_str().to_owned(),
            cpus: self.spec.cpus,
            memory_bytes: self.spec.memory_bytes,
            qemu,
            features: Vec::new(),
            clock: Default::default(),
        }
    }

    /// Describes a running machine, including its CPU features.
    pub(crate) fn describe(&self, machine: &mut Machine) -> Result<MachineDescription, StartError> {
        let (major, minor, micro) = machine.qmp.version();
        let mut description = self.description(format!("{major}.{minor}.{micro}"));
        description.features = device_state::features(&mut machine.qmp)
            .map_err(|source| start_failure(&machine.process, "querying CPU features", source))?;
        Ok(description)
    }

    fn check_version(&self, qmp: &Client) -> Result<(), StartError> {
        let (major, minor, micro) = qmp.version();
        if probe::host::is_recent(major, minor) {
            return Ok(());
        }
        let found = format!("version {major}.{minor}.{micro}");
        let oldest = probe::host::QEMU_OLDEST_TEXT;
        Err(CheckError::QemuVersion { path: self.qemu.clone(), found, oldest }.into())
    }
}

fn find_forwards(qmp: &mut Client, wanted: &[PortForward]) -> Result<Vec<PortForward>, QmpError> {
    if wanted.iter().all(|forward| forward.host.port() != 0) {
        return Ok(wanted.to_vec());
    }
    let arguments = json!({ "command-line": "info usernet" });
    let table = qmp.execute("human-monitor-command", arguments, limits::QMP_COMMAND_TIMEOUT)?;
    forwards::resolve(wanted, table.as_str().unwrap_or_default())
        .ok_or(QmpError::Protocol { what: "no row for a forwarded port" })
}

/// Converts a QMP error during startup.
pub(crate) fn start_failure(process: &Process, doing: &'static str, source: QmpError) -> StartError {
    match exit_report(process, &source) {
        Some(report) => StartError::Exited { doing, report },
        None => StartError::Qmp { doing, source },
    }
}

/// Options of a driver.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Settings {
    /// Track writes by comparison, even if kernel tracking is available.
    pub(crate) compare: bool,
    /// Copy all memory in each pause, so that a test can compare.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) witness: bool,
}
