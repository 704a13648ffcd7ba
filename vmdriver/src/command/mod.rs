//! The command driver: user-supplied programs start, snapshot, restore and stop the service. This supports other
//! hypervisors, containers and plain processes. `docs/reference/command-driver.md` defines the contract.
//!
//! | module | role |
//! |---|---|
//! | `output`, `job`, `stream` | run one program and read its output |
//! | `programs` | the verbs, and the environment of each |
//! | `regions` | snapshot files as regions |
//! | `agent` | `run-in-guest` |
//! | `vm` | a running service, and one being restored |
//! | `machine` | the same with power states |

mod agent;
mod job;
mod machine;
mod output;
mod programs;
mod regions;
mod stream;
mod vm;

use std::path::{Path, PathBuf};
use std::time::Duration;

pub use programs::Verb;
pub(crate) use programs::remove_left_behind;

use crate::driver::{CheckReport, PreparedVm, RestoreMode, Vm, VmDriver};
use crate::error::{CheckError, StartError};
use crate::limits;
use crate::spec::{Accel, MachineSpec};
use crate::sys::host;
use machine::{CommandMachine, PreparedMachine};
use programs::Programs;
use vm::PreparedCommand;

/// Configuration of the command driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandSettings {
    /// The directory that contains one program per verb.
    pub folder: PathBuf,
    /// Timeout of `snapshot`.
    pub snapshot_timeout: Duration,
    /// Timeout of `restore`, and for a started service to become `alive`.
    pub start_timeout: Duration,
    /// Interval between calls of `alive` while the service runs.
    pub alive_interval: Duration,
}

/// Runs a service through user-supplied programs.
#[derive(Debug, Clone)]
pub struct CommandDriver {
    settings: CommandSettings,
}

impl CommandDriver {
    /// Creates a driver for one service.
    #[must_use]
    pub fn new(settings: CommandSettings) -> Self {
        Self { settings }
    }

    fn programs(&self, spec: &MachineSpec) -> Result<Programs, CheckError> {
        let failed = |source| CheckError::Program { service: spec.service.clone(), source };
        Programs::find(&self.settings, &spec.service).map_err(failed)
    }

    /// Finds the service's programs, and sets up their directories and ports.
    fn set_up(&self, spec: &MachineSpec, run_dir: &Path) -> Result<Programs, StartError> {
        Ok(self.programs(spec)?.with_dirs(run_dir)?.with_ports(&spec.forwards)?)
    }
}

impl VmDriver for CommandDriver {
    fn check(&self, spec: &MachineSpec) -> Result<CheckReport, CheckError> {
        let programs = self.programs(spec)?;
        let failed = |source| CheckError::Program { service: spec.service.clone(), source };
        // No directories are set up: a check must not touch those of a running service.
        let stdout = match programs.call(Verb::Check) {
            Some(call) => call.run(limits::COMMAND_CHECK_TIMEOUT).map_err(failed)?.stdout,
            None => Vec::new(),
        };
        let stdout = String::from_utf8_lossy(&stdout);
        let line: String = stdout.lines().next().unwrap_or_default().chars().take(200).collect();
        Ok(CheckReport {
            qemu: self.settings.folder.clone(),
            qemu_version: if line.is_empty() { "user-supplied programs".to_owned() } else { line },
            // Acceleration is up to the programs.
            accel: Accel::Auto,
            memory_available_bytes: host::memory_available()?,
            tracking: None,
            boot_problem: None,
        })
    }

    fn start(&self, spec: &MachineSpec, run_dir: &Path) -> Result<Box<dyn Vm>, StartError> {
        let programs = self.set_up(spec, run_dir)?;
        Ok(Box::new(CommandMachine::start(programs)?))
    }

    fn prepare(
        &self,
        spec: &MachineSpec,
        run_dir: &Path,
        mode: RestoreMode,
    ) -> Result<Box<dyn PreparedVm>, StartError> {
        let programs = self.set_up(spec, run_dir)?;
        Ok(Box::new(PreparedMachine { prepared: PreparedCommand::new(programs)?, mode }))
    }
}
