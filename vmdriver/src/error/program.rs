//! Errors of the command driver.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use super::{ErrorKind, ExitReport};

/// A failure of a user-supplied program.
#[derive(Debug, thiserror::Error)]
pub enum ProgramError {
    /// A required program is missing.
    #[error("program {} is missing or not executable", path.display())]
    Missing {
        /// The expected path.
        path: PathBuf,
    },
    /// A process, pipe or file could not be created.
    #[error("cannot start {}", path.display())]
    Start {
        /// The program.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The program timed out and was killed.
    #[error("{} timed out after {} s and was killed", path.display(), patience.as_secs_f64())]
    TimedOut {
        /// The program.
        path: PathBuf,
        /// The timeout.
        patience: Duration,
    },
    /// The program exited unsuccessfully.
    #[error("{} failed: {report}", path.display())]
    Failed {
        /// The program.
        path: PathBuf,
        /// Its exit status.
        report: Box<ExitReport>,
    },
    /// The call was cancelled because the service is stopping.
    #[error("cancelled because the service is stopping")]
    Cancelled,
    /// The service exited during the call.
    #[error("the service exited: {report}")]
    Gone {
        /// Its exit status.
        report: Box<ExitReport>,
    },
    /// `snapshot` reported success without writing anything.
    #[error(
        "`snapshot` exited with 0 but wrote no file in {}, so the files are from an earlier call. If nothing has \
         changed, it must `touch` a file",
        path.display()
    )]
    Untouched {
        /// The snapshot directory.
        path: PathBuf,
    },
    /// The service exited before `alive` succeeded.
    #[error("the service exited before it was alive: {report}")]
    Ended {
        /// Its exit status.
        report: Box<ExitReport>,
    },
    /// `alive` did not succeed within the start timeout.
    #[error("the service was not alive after {} s: {last}", patience.as_secs_f64())]
    NotAlive {
        /// The timeout.
        patience: Duration,
        /// The last error from `alive`.
        last: String,
    },
    /// A directory operation failed.
    #[error("cannot {doing} {}", path.display())]
    Folder {
        /// The operation.
        doing: &'static str,
        /// The path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A file written by `snapshot` is not a valid region.
    #[error("{} is not a valid snapshot region: {reason}", path.display())]
    Region {
        /// The file.
        path: PathBuf,
        /// The reason.
        reason: String,
    },
    /// `snapshot` wrote no files, or too many.
    #[error("`snapshot` left {found} files in {}: expected 1 to {max}", path.display())]
    Regions {
        /// The snapshot directory.
        path: PathBuf,
        /// The number of files.
        found: usize,
        /// The limit.
        max: usize,
    },
    /// Not all regions were restored.
    #[error("cannot start the service from an incompletely restored snapshot")]
    Incomplete,
    /// The service's processes could not be signalled.
    #[error("cannot pause or resume the service")]
    Signal {
        /// The underlying error.
        source: io::Error,
    },
    /// No free port was found.
    #[error("cannot find a free port for guest port {guest_port}")]
    Port {
        /// The guest port.
        guest_port: u16,
        /// The underlying error.
        source: io::Error,
    },
}

impl ProgramError {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Missing { .. } => ErrorKind::Missing,
            Self::Ended { .. } | Self::Gone { .. } => ErrorKind::Gone,
            Self::Region { .. } | Self::Regions { .. } | Self::Incomplete => ErrorKind::Corrupt,
            _ => ErrorKind::Failed,
        }
    }
}
