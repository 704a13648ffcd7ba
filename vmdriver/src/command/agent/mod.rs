//! Runs programs next to a command-driver service, as the guest agent does inside a VM.

mod program;

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::path::PathBuf;

use super::job::Call;
use super::stream::{StreamError, Streamed};
use crate::driver::{GuestAgent, GuestCommand, GuestExit, GuestProgram};
use crate::error::{GuestError, ProgramError};
use crate::limits;
use crate::sys::temp_file::nameless_file;

/// A [`GuestAgent`] that calls the user's `run-in-guest` program.
#[derive(Debug)]
pub(super) struct RunInGuest {
    pub(super) call: Call,
}

impl RunInGuest {
    fn call_of(&self, command: &GuestCommand) -> Call {
        let mut call = self.call.clone();
        for (name, value) in &command.environment {
            call = call.with(name, value);
        }
        call.arguments.push(OsString::from(&command.program));
        call.arguments.extend(command.arguments.iter().map(OsString::from));
        call
    }
}

/// The path at which a child process can open one of this process's descriptors.
fn path_of(file: &impl AsRawFd) -> PathBuf {
    format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()).into()
}

impl GuestAgent for RunInGuest {
    fn run(
        &self,
        command: &GuestCommand,
        input: &mut dyn Read,
        output: &mut dyn Write,
    ) -> Result<GuestExit, GuestError> {
        command.validate()?;
        let mut file = nameless_file(&self.call.dir).map_err(|source| GuestError::Input { source })?;
        let copied = io::copy(&mut input.take(limits::COMMAND_INPUT_BYTES_MAX + 1), &mut file);
        let input_bytes = copied.map_err(|source| GuestError::Input { source })?;
        if input_bytes > limits::COMMAND_INPUT_BYTES_MAX {
            return Err(GuestError::Input { source: io::ErrorKind::FileTooLarge.into() });
        }
        let mut call = self.call_of(command);
        // Reopening the file through /proc resets the read position.
        call.input = path_of(&file);
        let deadline = command.deadline.min(limits::COMMAND_GUEST_TIMEOUT);
        let streamed = call.stream(deadline, output).map_err(|error| match error {
            StreamError::Output(source) => GuestError::Output { source },
            StreamError::Program(ProgramError::TimedOut { .. }) => GuestError::Deadline { deadline },
            StreamError::Program(error) => {
                GuestError::Failed { doing: "running `run-in-guest`", source: error.into() }
            }
        })?;
        let Streamed { report, output_bytes, stderr: stderr_tail } = streamed;
        Ok(GuestExit { code: report.code, signal: report.signal, stderr_tail, input_bytes, output_bytes })
    }

    fn spawn(&self, command: &GuestCommand) -> Result<Box<dyn GuestProgram>, GuestError> {
        command.validate()?;
        Ok(Box::new(program::Program::start(self.call_of(command))?))
    }
}
