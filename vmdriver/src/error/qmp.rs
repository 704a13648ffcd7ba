//! Errors of QEMU's control connection.

use std::io;
use std::time::Duration;

/// Why a QMP command failed.
#[derive(Debug, thiserror::Error)]
pub enum QmpError {
    /// QEMU closed the connection: it has exited or is exiting.
    #[error("QEMU closed its control connection")]
    Closed,
    /// The connection failed.
    #[error("QEMU's control connection failed")]
    Io {
        /// The underlying error.
        source: io::Error,
    },
    /// QEMU did not respond in time.
    #[error("timed out waiting for QEMU ({what}) after {} ms", timeout.as_millis())]
    Timeout {
        /// The command or event that was awaited.
        what: &'static str,
        /// The timeout.
        timeout: Duration,
    },
    /// QEMU rejected the command.
    #[error("QEMU rejected {command}: {description}")]
    Refused {
        /// The command.
        command: &'static str,
        /// QEMU's description.
        description: String,
    },
    /// QEMU sent something that is not valid QMP.
    #[error("QMP protocol error: {what}")]
    Protocol {
        /// The problem.
        what: &'static str,
    },
}

impl QmpError {
    pub(crate) fn io(source: io::Error) -> Self {
        Self::Io { source }
    }
}
