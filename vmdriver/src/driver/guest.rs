//! The interface to a guest: running programs, the channel, and the result of the post-restore steps.

use std::error::Error;
use std::io::{Read, Take, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use serde::Serialize;
use sustain_base::error_chain;

use super::milliseconds;
use crate::error::GuestError;
use crate::limits;

/// Runs programs inside a guest. The handle can be used on any thread, so that snapshots and monitoring continue
/// while a program runs.
pub trait GuestAgent: Send + Sync {
    /// Runs a program in the guest to completion. `input` is read in full before the program starts and becomes its
    /// standard input. Its standard output is streamed to `output`. Concurrent calls run one after the other.
    ///
    /// # Errors
    /// If the program cannot be run to completion. A non-zero exit code is not an error.
    fn run(
        &self,
        command: &GuestCommand,
        input: &mut dyn Read,
        output: &mut dyn Write,
    ) -> Result<GuestExit, GuestError>;

    /// Like [`run`](Self::run), for large input and output. The limit of `input` must be its length. Where the guest
    /// allows it, the program's standard streams are pipes and the guest stores neither. A fatal signal is then
    /// reported as in a shell, as the exit code 128 plus its number, unless it hit the whole process group. If the
    /// transfer fails, the program is killed before it sees the end of its input.
    ///
    /// # Errors
    /// As for [`run`](Self::run).
    fn stream(
        &self,
        command: &GuestCommand,
        mut input: Take<&mut dyn Read>,
        output: &mut dyn Write,
    ) -> Result<GuestExit, GuestError> {
        self.run(command, &mut input, output)
    }

    /// Starts a program whose standard streams are connected to the caller. Any number can run at once. The command's
    /// deadline is ignored: the caller ends the program by dropping the handle.
    ///
    /// # Errors
    /// If the program cannot be started. A missing program is not an error; it exits with code 127.
    fn spawn(&self, command: &GuestCommand) -> Result<Box<dyn GuestProgram>, GuestError> {
        let _ = command;
        Err(GuestError::Unsupported)
    }

    /// Makes the guest write its cache back to its disk, without running a program there.
    ///
    /// # Errors
    /// If the agent cannot freeze the guest's file systems.
    fn flush(&self) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }
}

/// The time between SIGTERM and SIGKILL for a [`GuestProgram`] that is dropped.
pub(crate) const PROGRAM_GRACE: Duration = Duration::from_secs(2);

/// A program that runs in a guest. No method waits for the program, which blocks while its output is not read.
/// Dropping the handle terminates the program's process group, unless [`ProgramOutput::exit`] was reported.
pub trait GuestProgram: Send {
    /// Appends to the program's standard input, and returns how many bytes were accepted.
    ///
    /// # Errors
    /// If the connection to the guest fails.
    fn write(&mut self, input: &[u8]) -> Result<usize, GuestError>;

    /// Ends the program's standard input after the accepted bytes.
    ///
    /// # Errors
    /// If the connection to the guest fails.
    fn close_input(&mut self) -> Result<(), GuestError>;

    /// Returns a bounded part of the output that is available now.
    ///
    /// # Errors
    /// If the connection to the guest fails.
    fn read(&mut self) -> Result<ProgramOutput, GuestError>;
}

/// The result of [`GuestProgram::read`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ProgramOutput {
    /// The next bytes of standard output.
    pub stdout: Vec<u8>,
    /// The next bytes of standard error.
    pub stderr: Vec<u8>,
    /// Once all output has been returned: the exit code, or as in a shell 128 plus the number of the fatal signal.
    pub exit: Option<u8>,
}

/// Converts a wait status to [`ProgramOutput::exit`].
pub(crate) fn shell_status(code: Option<i64>, signal: Option<i64>) -> u8 {
    let status = code.or(signal.map(|signal| signal.saturating_add(128)));
    status.and_then(|status| u8::try_from(status).ok()).unwrap_or(u8::MAX)
}

/// A program to run inside the guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestCommand {
    /// A path, or a name to look up in the guest's standard directories.
    pub program: String,
    /// Its arguments.
    pub arguments: Vec<String>,
    /// Environment variables, in addition to a standard `PATH` and `HOME=/`.
    pub environment: Vec<(String, String)>,
    /// The total timeout, including input and output.
    pub deadline: Duration,
}

impl GuestCommand {
    /// Performs the checks that need no guest.
    pub(crate) fn validate(&self) -> Result<(), GuestError> {
        let invalid = |reason| Err(GuestError::Invalid { reason });
        if self.program.is_empty() {
            return invalid("the program name is empty");
        }
        let variables = self.environment.iter().flat_map(|(name, value)| [name, value]);
        let texts = || std::iter::once(&self.program).chain(&self.arguments).chain(variables.clone());
        if texts().any(|text| text.contains('\0')) {
            return invalid("arguments and variables must not contain NUL");
        }
        if self.environment.iter().any(|(name, _)| name.is_empty() || name.contains('=')) {
            return invalid("a variable name must not be empty or contain =");
        }
        if texts().map(String::len).sum::<usize>() > limits::GUEST_ARGUMENTS_BYTES_MAX {
            return invalid("the arguments and variables are too long");
        }
        Ok(())
    }
}

/// The result of a guest program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestExit {
    /// The exit code, or `None` if a signal terminated the program. The shell returns 126 if the program is not
    /// executable and 127 if it is missing.
    pub code: Option<i32>,
    /// The terminating signal.
    pub signal: Option<i32>,
    /// The end of its standard error.
    pub stderr_tail: String,
    /// Bytes of input.
    pub input_bytes: u64,
    /// Bytes of output.
    pub output_bytes: u64,
}

/// A function that reads from the socket of a guest's port, as [`Read::read`] does.
pub type PortReader = Box<dyn FnMut(&UnixStream, &mut [u8]) -> std::io::Result<usize> + Send>;

/// The host end of a VM's channel, not yet in use.
#[derive(Debug)]
pub struct ChannelEnd {
    /// The socket connected to the guest's port.
    pub stream: UnixStream,
    /// The VM was restored, and a guest program had the port open at the snapshot. That program may be waiting for a
    /// response that was lost, and must be told to repeat its request.
    pub waiting: bool,
}

/// The result of the post-restore steps.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct WakeReport {
    /// Announcing the MAC address.
    pub network: WakeStep,
    /// Adding entropy to the guest's random number generator.
    pub entropy: WakeStep,
    /// Whether the guest's kernel reseeded immediately.
    pub entropy_at_once: bool,
    /// Setting the clock.
    pub clock: WakeStep,
    /// Guest time minus host time before the correction, in ms.
    pub clock_before_ms: Option<f64>,
    /// The same offset after the correction.
    pub clock_after_ms: Option<f64>,
    /// Checking the host name.
    pub host_name: WakeStep,
    /// The guest's host name.
    pub host_name_found: Option<String>,
}

/// The outcome of one step.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum WakeStep {
    /// The step succeeded.
    Done {
        /// How long it took.
        ms: f64,
    },
    /// The guest has no agent.
    NoAgent,
    /// The step failed.
    Failed {
        /// The reason.
        reason: String,
    },
}

impl WakeStep {
    pub(crate) fn of(outcome: Result<(), Box<dyn Error + Send + Sync>>, started: Instant) -> Self {
        match outcome {
            Ok(()) => Self::Done { ms: milliseconds(started.elapsed()) },
            Err(error) => Self::Failed { reason: error_chain(&*error) },
        }
    }

    /// Whether the step succeeded.
    #[must_use]
    pub fn is_done(&self) -> bool {
        matches!(self, Self::Done { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_commands_are_rejected_without_a_guest() {
        let command = |program: &str, argument: &str, name: &str| GuestCommand {
            program: program.to_owned(),
            arguments: vec![argument.to_owned()],
            environment: vec![(name.to_owned(), "=".to_owned())],
            deadline: Duration::from_secs(1),
        };
        command("a", "", "B").validate().unwrap();
        let long = "x".repeat(limits::GUEST_ARGUMENTS_BYTES_MAX);
        for bad in [
            command("", "", "B"),
            command("a", "\0", "B"),
            command("a", "", "B=C"),
            command("a", "", ""),
            command("a", &long, "B"),
        ] {
            assert!(matches!(bad.validate(), Err(GuestError::Invalid { .. })), "{bad:?}");
        }
    }
}
