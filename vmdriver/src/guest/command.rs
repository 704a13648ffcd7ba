//! The interface to a guest: running programs, the channel, and the result of the post-restore steps.

use std::error::Error;
use std::io::{self, Read, Write};
use std::time::Duration;

use crate::error::ErrorKind;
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

/// Why a guest program did not run to completion.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GuestError {
    /// The driver cannot run programs in its guests.
    #[error("this VM's driver cannot run programs in the guest")]
    Unsupported,
    /// No process in the guest has the agent's port open.
    #[error("no agent is running in the guest; install and start qemu-guest-agent there")]
    Absent,
    /// The port is open, but the agent does not respond.
    #[error("the guest agent does not respond; check whether qemu-guest-agent or the guest is hung")]
    Silent {
        /// The command that timed out.
        source: Box<dyn Error + Send + Sync>,
    },
    /// A required agent command is missing or disabled.
    #[error(
        "the guest agent (version {version}) does not support {command}: it is too old, or the command is \
         disabled (qemu-ga --block-rpcs, or FILTER_RPC_ARGS)"
    )]
    Incapable {
        /// The agent's version.
        version: String,
        /// The command.
        command: &'static str,
    },
    /// The command is invalid.
    #[error("invalid guest command: {reason}")]
    Invalid {
        /// The reason.
        reason: &'static str,
    },
    /// An agent command failed.
    #[error("the guest agent failed while {doing}")]
    Failed {
        /// The operation.
        doing: &'static str,
        /// The agent's error.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The VM or its agent exited while the program ran, so the outcome is unknown.
    #[error(
        "the guest program's outcome is unknown: the VM or its agent exited or was restored while it ran"
    )]
    Lost {
        /// The error that revealed this.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The program timed out and was killed.
    #[error("the guest program timed out after {} ms and was killed", deadline.as_millis())]
    Deadline {
        /// The timeout.
        deadline: Duration,
    },
    /// The program's input cannot be read.
    #[error("cannot read the guest program's input")]
    Input {
        /// The underlying error.
        source: io::Error,
    },
    /// The program's output cannot be written.
    #[error("cannot write the guest program's output")]
    Output {
        /// The underlying error.
        source: io::Error,
    },
}

impl GuestError {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Unsupported | Self::Incapable { .. } => ErrorKind::Unsupported,
            Self::Absent => ErrorKind::Missing,
            Self::Invalid { .. } => ErrorKind::Invalid,
            Self::Lost { .. } => ErrorKind::Gone,
            _ => ErrorKind::Failed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_no_program_can_be_given_is_refused_before_the_guest_is_asked() {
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
