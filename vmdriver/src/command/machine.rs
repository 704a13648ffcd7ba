//! Power states for a service of the command driver.
//!
//! The programs know no shutdown that keeps state, so powering off is a last `snapshot` followed by a kill, and
//! powering on is `restore` and `start`. In between, the snapshot directory holds the state and a marker file.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use sustain_proto::limits::REGIONS_MAX;
use sustain_store::RestoreTarget;

use super::programs::Programs;
use super::regions::{self, DirStamp};
use super::vm::{CommandVm, PreparedCommand};
use crate::driver::{
    GuestAgent, Power, PreparedVm, RestoreMode, SnapshotScope, SnapshotSink, SnapshotTimings, Vm, VmState,
};
use crate::error::{
    ControlError, ExitReport, GuestError, ProgramError, SnapshotError, StartError, StopError,
};
use crate::spec::{MachineSpec, PortForward};

/// The region whose presence marks the snapshot of a stopped service.
const MARKER: &str = "sustain-stopped";

/// A service that is running or stopped.
#[derive(Debug)]
pub(super) struct CommandMachine {
    /// None while it is stopped.
    running: Option<CommandVm>,
    programs: Programs,
    /// A failed start has changed the saved files, so only the store has the state.
    is_lost: bool,
}

fn marker(programs: &Programs) -> Result<PathBuf, ProgramError> {
    Ok(programs.snapshot_dir()?.join(MARKER))
}

fn mark(programs: &Programs) -> Result<(), ProgramError> {
    let path = marker(programs)?;
    fs::write(&path, "stopped\n").map_err(|source| ProgramError::Folder { doing: "write", path, source })
}

impl CommandMachine {
    pub(super) fn start(programs: Programs) -> Result<Self, ProgramError> {
        Ok(Self { running: Some(CommandVm::start(programs.clone(), false)?), programs, is_lost: false })
    }
}

impl Vm for CommandMachine {
    fn pid(&self) -> u32 {
        self.running.as_ref().map_or(0, Vm::pid)
    }

    fn forwards(&self) -> &[PortForward] {
        self.running.as_ref().map_or(&[], Vm::forwards)
    }

    fn state(&mut self) -> VmState {
        if self.is_lost {
            let output_tail = "a failed start has changed the files in SUSTAIN_SNAPSHOT".to_owned();
            return VmState::Exited(ExitReport { code: Some(1), signal: None, output_tail });
        }
        self.running.as_mut().map_or(VmState::Paused, Vm::state)
    }

    fn snapshot(
        &mut self,
        scope: SnapshotScope,
        sink: &mut dyn SnapshotSink,
    ) -> Result<SnapshotTimings, SnapshotError> {
        match &mut self.running {
            Some(running) => running.snapshot(scope, sink),
            None if self.is_lost => Err(ProgramError::Incomplete.into()),
            None => {
                regions::pass(regions::list(self.programs.snapshot_dir()?)?, sink)?;
                Ok(SnapshotTimings::default())
            }
        }
    }

    fn stay_after_snapshot(&mut self, stay: bool) -> Result<(), SnapshotError> {
        self.running.as_mut().map_or(Ok(()), |running| running.stay_after_snapshot(stay))
    }

    fn committed(&mut self) {}

    fn guest_agent(&mut self) -> Result<Arc<dyn GuestAgent>, GuestError> {
        self.running.as_mut().ok_or(GuestError::Absent)?.guest_agent()
    }

    fn power(&self) -> Power {
        if self.running.is_some() { Power::On } else { Power::Off }
    }

    fn request_shutdown(&mut self) -> Result<(), ControlError> {
        self.power_off()
    }

    fn power_off(&mut self) -> Result<(), ControlError> {
        let Some(running) = &mut self.running else { return Ok(()) };
        let programs = &self.programs;
        running.save_last(|files| match files {
            REGIONS_MAX => {
                let path = programs.snapshot_dir()?.to_owned();
                Err(ProgramError::Regions { path, found: files, max: REGIONS_MAX - 1 })
            }
            _ => mark(programs),
        })?;
        self.running.take().map_or(Ok(()), |running| Ok(Box::new(running).stop()?))
    }

    fn power_on(&mut self, spec: &MachineSpec) -> Result<(), StartError> {
        if self.running.is_some() {
            return Ok(());
        }
        let (directory, path) = (self.programs.snapshot_dir()?, marker(&self.programs)?);
        let programs = self.programs.clone().with_ports(&spec.forwards)?;
        programs.empty_state_dir()?;
        fs::remove_file(&path).map_err(|source| ProgramError::Folder { doing: "remove", path, source })?;
        let before = DirStamp::of(directory);
        match CommandVm::restore(programs) {
            Ok(running) => self.running = Some(running),
            Err(error) => {
                let is_intact = before.is_ok() && before.ok() == DirStamp::of(directory).ok();
                self.is_lost = !is_intact || mark(&self.programs).is_err();
                return Err(error.into());
            }
        }
        Ok(())
    }

    fn stop(self: Box<Self>) -> Result<(), StopError> {
        self.running.map_or(Ok(()), |running| Box::new(running).stop())
    }
}

/// A service that is being restored, and may have been stopped.
pub(super) struct PreparedMachine {
    pub(super) prepared: PreparedCommand,
    pub(super) mode: RestoreMode,
}

impl PreparedVm for PreparedMachine {
    fn target(&self) -> &dyn RestoreTarget {
        self.prepared.target()
    }

    fn resume(self: Box<Self>) -> Result<Box<dyn Vm>, StartError> {
        let programs = self.prepared.completed()?;
        let running = if self.mode == RestoreMode::PoweredOff || marker(&programs)?.exists() {
            mark(&programs)?;
            None
        } else {
            Some(CommandVm::restore(programs.clone())?)
        };
        Ok(Box::new(CommandMachine { running, programs, is_lost: false }))
    }
}
