//! Errors from a rebase.

use sustain_proto::{ManifestError, ServiceName, SnapshotId};

use crate::error::{ErrorKind, Fault, ReadError};
use crate::write::error::PushError;

/// An error from a rebase. The store is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum RebaseError {
    /// A push or another rebase of the service is in progress.
    #[error("a push or another rebase of {service} is in progress")]
    Busy {
        /// The service.
        service: ServiceName,
    },
    /// The operation was cancelled.
    #[error("the rebase was cancelled")]
    Cancelled,
    /// The snapshot to promote belongs to another service.
    #[error("snapshot {id} does not belong to {service}")]
    OtherService {
        /// The snapshot.
        id: SnapshotId,
        /// The service.
        service: ServiceName,
    },
    /// The operation requires a base.
    #[error("snapshot {id} is not a base")]
    NoBase {
        /// The snapshot.
        id: SnapshotId,
    },
    /// A manifest exceeds a limit.
    #[error("could not encode a manifest of the new generation")]
    Manifest(#[from] ManifestError),
    /// An index exceeds a limit.
    #[error("could not encode an index of the new generation")]
    Index(#[source] sustain_proto::CodecError),
    /// A snapshot of the new generation exceeds a limit.
    #[error("could not write the new generation")]
    Write(#[source] Box<PushError>),
    /// A snapshot is absent or cannot be assembled.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A file or journal error.
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl RebaseError {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Busy { .. } => ErrorKind::Busy,
            Self::OtherService { .. } | Self::NoBase { .. } | Self::Manifest(_) | Self::Index(_) => {
                ErrorKind::Refused
            }
            Self::Cancelled => ErrorKind::Failed,
            Self::Write(error) => error.kind(),
            Self::Read(error) => error.kind(),
            Self::Fault(fault) => fault.kind(),
        }
    }
}

impl From<PushError> for RebaseError {
    /// Converts an error from writing a snapshot whose chunks come from the store.
    fn from(error: PushError) -> Self {
        match error {
            PushError::Source { .. } => Self::Cancelled,
            PushError::Manifest(error) => Self::Manifest(error),
            PushError::Index(error) => Self::Index(error),
            PushError::Parent(error) => Self::Read(error),
            PushError::Fault(fault) => Self::Fault(fault),
            error => Self::Write(Box::new(error)),
        }
    }
}
