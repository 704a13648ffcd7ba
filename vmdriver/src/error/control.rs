//! The error of commands to an existing VM.

use std::io;
use std::net::SocketAddr;

use super::{ErrorKind, ProgramError, QmpError, StopError};
use crate::spec::SpecError;

/// Why a VM did not carry out a command.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// The driver lacks the operation.
    #[error("this service's driver cannot {what}")]
    Unsupported {
        /// The operation.
        what: &'static str,
    },
    /// The operation needs a running guest.
    #[error("the VM is powered off")]
    PoweredOff,
    /// The request is invalid.
    #[error(transparent)]
    Spec(#[from] SpecError),
    /// A QMP command failed.
    #[error("QEMU failed while {doing}")]
    Qmp {
        /// The operation.
        doing: &'static str,
        /// The QMP error.
        source: QmpError,
    },
    /// QEMU cannot listen on a forward's address.
    #[error("cannot forward {host}: {reason}")]
    Forward {
        /// The host address.
        host: SocketAddr,
        /// QEMU's message.
        reason: String,
    },
    /// The console does not accept input.
    #[error("cannot write to the guest's console")]
    Console {
        /// The underlying error.
        source: io::Error,
    },
    /// The VM's process cannot be ended.
    #[error(transparent)]
    Stop(#[from] StopError),
    /// A program of the command driver failed.
    #[error("the service's programs failed")]
    Program {
        /// The underlying error.
        #[from]
        source: ProgramError,
    },
}

impl ControlError {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Unsupported { .. } => ErrorKind::Unsupported,
            Self::PoweredOff => ErrorKind::Gone,
            Self::Spec(_) => ErrorKind::Invalid,
            Self::Program { source } => source.kind(),
            Self::Qmp { .. } | Self::Forward { .. } | Self::Console { .. } | Self::Stop(_) => {
                ErrorKind::Failed
            }
        }
    }
}
