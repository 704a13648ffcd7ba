//! A command-driver service that is being restored.

use sustain_store::RestoreTarget;

use super::programs::{Programs, Verb};
use super::regions::DirTarget;
use super::vm::CommandVm;
use crate::driver::{PreparedVm, Vm};
use crate::error::{ProgramError, StartError};

/// The directories that a snapshot is restored into.
#[derive(Debug)]
pub(super) struct PreparedCommand {
    programs: Programs,
    target: DirTarget,
}

impl PreparedCommand {
    pub(super) fn new(programs: Programs) -> Result<Self, ProgramError> {
        let target = DirTarget::new(programs.snapshot_dir()?.to_owned());
        Ok(Self { programs, target })
    }
}

impl PreparedVm for PreparedCommand {
    fn target(&self) -> &dyn RestoreTarget {
        &self.target
    }

    fn resume(self: Box<Self>) -> Result<Box<dyn Vm>, StartError> {
        if !self.target.is_complete() {
            return Err(ProgramError::Incomplete.into());
        }
        let call = self.programs.call(Verb::Restore).ok_or(ProgramError::Incomplete)?;
        call.run(self.programs.settings().start_timeout)?;
        Ok(Box::new(CommandVm::start(self.programs, true)?))
    }
}
