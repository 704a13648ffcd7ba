//! The errors of the archive.

use std::path::PathBuf;

use sustain_proto::{ServiceName, SnapshotId};
use sustain_store::{ErrorKind, ImportError, PinError, ReadError};

/// The failure of an operation on an archive.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// A setting is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The server or the folder has refused an operation, or is unavailable.
    #[error("cannot {action} {object}: {reason}")]
    Storage {
        /// The operation.
        action: &'static str,
        /// The object's location.
        object: String,
        /// The cause.
        reason: String,
    },
    /// The storage has one object, and cannot read it.
    #[error("cannot read {object}: {reason}")]
    Unreadable {
        /// The file.
        object: String,
        /// The cause.
        reason: String,
    },
    /// A directory on this machine is unusable.
    #[error("cannot {action} {}: {reason}", path.display())]
    Local {
        /// The operation.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// The access key may not delete objects.
    #[error("cannot delete {object}: {reason}")]
    Undeletable {
        /// The first of the objects.
        object: String,
        /// The server's answer.
        reason: String,
    },
    /// The node cannot show that it has the newest snapshot of the running branch.
    #[error("the service has no primary, or this node lacks its recent snapshots")]
    NotRunning,
    /// A later branch of the same cluster has written to the archive.
    #[error("a later primary has archived the service, and this node does not reach it")]
    Superseded,
    /// The location lacks the object that marks an archive.
    #[error("there is no archive at {0}")]
    NoArchive(String),
    /// An object is missing, or has the wrong contents.
    #[error("the archive's object {object} {fault}")]
    Damaged {
        /// The object's name.
        object: String,
        /// What is wrong, as the predicate of a sentence.
        fault: &'static str,
    },
    /// Another node has the lease.
    #[error("another node is writing to the archive")]
    Busy,
    /// The lease has expired, so another node may have changed the archive.
    #[error("the upload was stalled for so long that its lease has expired")]
    LeaseExpired,
    /// The caller has cancelled the operation.
    #[error("the operation was cancelled")]
    Cancelled,
    /// The store cannot decrypt an archived snapshot.
    #[error("the key of snapshot {} of {service} is missing", snapshot.short())]
    Key {
        /// The service.
        service: ServiceName,
        /// The snapshot.
        snapshot: SnapshotId,
    },
    /// The local store cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A local pin cannot be read.
    #[error(transparent)]
    Pin(#[from] PinError),
    /// The local store has refused archived data.
    #[error(transparent)]
    Import(#[from] ImportError),
}

impl ArchiveError {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Invalid(_) => ErrorKind::Refused,
            Self::Storage { .. } | Self::Unreadable { .. } | Self::Undeletable { .. } => ErrorKind::Failed,
            Self::Local { .. } | Self::Superseded | Self::LeaseExpired | Self::Cancelled => ErrorKind::Failed,
            Self::NoArchive(_) => ErrorKind::NotFound,
            Self::Damaged { .. } => ErrorKind::Corrupt,
            Self::Busy | Self::NotRunning => ErrorKind::Busy,
            Self::Key { .. } => ErrorKind::Key,
            Self::Read(error) => error.kind(),
            Self::Pin(error) => error.kind(),
            Self::Import(error) => error.kind(),
        }
    }
}
