//! Errors from a rebase.

use sustain_proto::{ManifestError, ServiceName, SnapshotId};

use crate::error::{ErrorKind, Fault, ReadError};

/// An error from a rebase. The store is unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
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
            Self::Read(error) => error.kind(),
            Self::Fault(fault) => fault.kind(),
        }
    }
}
