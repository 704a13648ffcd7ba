//! Errors of programs that run in a guest.

use std::error::Error;
use std::io;
use std::time::Duration;

use super::ErrorKind;

/// Why a guest program did not run to completion.
#[derive(Debug, thiserror::Error)]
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
