//! Error categories, low-level faults, and the errors that several layers share.

mod open;
mod read;

pub use open::OpenError;
pub use read::ReadError;

use std::io;
use std::path::{Path, PathBuf};

use serde::Serialize;
use sustain_proto::{KeyId, ServiceName};
use sustain_seal::TooLong;

/// The category of an error, which tells a caller how to react. It determines the command line's exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ErrorKind {
    /// There is no such store, snapshot or pack.
    NotFound,
    /// Another operation is in progress; retry later.
    Busy,
    /// Stored or received data is damaged or cannot be verified.
    Corrupt,
    /// The disk is full.
    NoSpace,
    /// The key is missing, or the data is encrypted under another key.
    Key,
    /// The file system is read-only, so only reads work.
    ReadOnly,
    /// The request is invalid.
    Refused,
    /// Any other error, usually a disk failure.
    Failed,
}

/// A low-level failure that any operation can encounter.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// A system call failed.
    #[error("could not {doing} {}", path.display())]
    Disk {
        /// The attempted action.
        doing: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Another process has held the commit lock for too long.
    #[error("timed out waiting for the store at {}, which is locked by {}", path.display(), named(*process))]
    Busy {
        /// The store.
        path: PathBuf,
        /// The other process, if known.
        process: Option<u32>,
    },
    /// The file system does not support locks, which processes need to detect each other.
    #[error("the file system of {} has no locks (flock), which a store requires", path.display())]
    NoLocks {
        /// The path that could not be locked.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A store file is missing or has invalid contents.
    #[error("{} is damaged: {reason}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The reason.
        reason: String,
    },
    /// The data is present, but its key is not.
    #[error("key {key} is missing, so the data encrypted under it cannot be read")]
    KeyMissing {
        /// Its id.
        key: KeyId,
    },
    /// The service has no key to encrypt with.
    #[error("the key of {service} is missing, so its snapshots cannot be stored")]
    ServiceKeyMissing {
        /// The service.
        service: ServiceName,
    },
    /// The system's random source failed.
    #[error("could not get random bytes: {reason}")]
    Random {
        /// The underlying error.
        reason: String,
    },
    /// The store cannot be upgraded while a release that knows only format 1 has it open.
    #[error("the store at {} is in use by {} of an older release", path.display(), named(*process))]
    OlderProcess {
        /// The store.
        path: PathBuf,
        /// The other process, if known.
        process: Option<u32>,
    },
}

fn named(process: Option<u32>) -> String {
    process.map_or_else(|| "another process".to_owned(), |number| format!("process {number}"))
}

impl From<TooLong> for Fault {
    /// Unreachable in practice: blocks and directories are far smaller than the cipher's limit.
    fn from(_: TooLong) -> Self {
        let source = io::Error::from(io::ErrorKind::FileTooLarge);
        Self::Disk { doing: "encrypt", path: PathBuf::from("a block"), source }
    }
}

impl Fault {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Disk { source, .. } => io_kind(source),
            Self::Damaged { .. } => ErrorKind::Corrupt,
            Self::KeyMissing { .. } | Self::ServiceKeyMissing { .. } => ErrorKind::Key,
            Self::Busy { .. } | Self::OlderProcess { .. } => ErrorKind::Busy,
            Self::NoLocks { .. } | Self::Random { .. } => ErrorKind::Failed,
        }
    }

    /// Whether the file itself is bad: its contents are invalid, or the disk reports an I/O error for it.
    pub(crate) fn is_unreadable(&self) -> bool {
        match self {
            Self::Damaged { .. } => true,
            Self::Disk { source, .. } => source.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()),
            _ => false,
        }
    }

    pub(crate) fn damaged(path: &Path, reason: impl ToString) -> Self {
        Self::Damaged { path: path.to_owned(), reason: reason.to_string() }
    }

    /// Converts an error from listing a store directory. Finding something other than a directory is damage.
    pub(crate) fn listing(path: &Path, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::NotADirectory | io::ErrorKind::AlreadyExists => {
                Self::damaged(path, "it is not a directory")
            }
            _ if is_no_file(&source) => Self::damaged(path, NO_FILE),
            _ => Self::Disk { doing: "list", path: path.to_owned(), source },
        }
    }

    /// Converts an error from reading a file that the store wrote. A missing or truncated file is damage.
    pub(crate) fn reading(path: &Path, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::NotFound => Self::damaged(path, "the file is missing"),
            io::ErrorKind::UnexpectedEof => Self::damaged(path, "the file is truncated"),
            io::ErrorKind::IsADirectory => Self::damaged(path, "it is a directory"),
            _ if is_no_file(&source) => Self::damaged(path, NO_FILE),
            _ => Self::Disk { doing: "read", path: path.to_owned(), source },
        }
    }
}

const NO_FILE: &str = "it is not a regular file but a pipe, a socket, a device or a symbolic link loop";

/// Whether the error means that a path is a special file or a symbolic link loop.
pub(crate) fn is_no_file(source: &io::Error) -> bool {
    use rustix::io::Errno;
    [Errno::LOOP, Errno::NXIO].iter().any(|errno| source.raw_os_error() == Some(errno.raw_os_error()))
}

/// The category of an I/O error.
pub(crate) fn io_kind(source: &io::Error) -> ErrorKind {
    match source.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge => {
            ErrorKind::NoSpace
        }
        io::ErrorKind::ReadOnlyFilesystem => ErrorKind::ReadOnly,
        _ => ErrorKind::Failed,
    }
}

/// Adds the action and the path to an I/O error.
pub(crate) trait DiskContext<T> {
    fn during(self, doing: &'static str, path: &Path) -> Result<T, Fault>;
}

impl<T> DiskContext<T> for io::Result<T> {
    fn during(self, doing: &'static str, path: &Path) -> Result<T, Fault> {
        self.map_err(|source| Fault::Disk { doing, path: path.to_owned(), source })
    }
}

/// A missing or damaged file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct BadFile {
    /// Its path, which is in the directory `aside` if it was quarantined.
    pub path: PathBuf,
    /// The reason.
    pub reason: String,
}

/// The fault for a compression context that cannot be allocated.
pub(crate) fn no_memory(source: io::Error) -> Fault {
    Fault::Disk { doing: "allocate memory for", path: PathBuf::from("compression"), source }
}
