//! Errors from looking up and reading snapshots.

use std::path::PathBuf;

use sustain_proto::{ChunkId, PackId, PackRef, SnapshotId};

use super::{ErrorKind, Fault};

/// Why something can't be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// No such snapshot.
    #[error("there is no snapshot {selector} in this store")]
    NotFound {
        /// What was asked for.
        selector: String,
    },
    /// No such pack.
    #[error("there is no pack {id} in this store")]
    PackNotFound {
        /// Its id.
        id: PackId,
    },
    /// A chunk's pack is not here. Somebody else has it.
    #[error("chunk {} is in pack {}, which is not in this store", chunk.short(), pack.id.short())]
    Elsewhere {
        /// The pack.
        pack: PackRef,
        /// The chunk.
        chunk: ChunkId,
    },
    /// A prefix of several ids.
    #[error("{selector} is a prefix of {count} snapshot ids")]
    Ambiguous {
        /// What was asked for.
        selector: String,
        /// How many it fits.
        count: usize,
    },
    /// Neither an id nor `SERVICE@latest` nor `SERVICE@-1`.
    #[error("invalid snapshot selector {selector:?}: {reason}")]
    Selector {
        /// What was asked for.
        selector: String,
        /// What is wrong with it.
        reason: &'static str,
    },
    /// The packs hold something else than the manifest says.
    #[error("cannot assemble snapshot {id} from {}: {reason}", path.display())]
    Inconsistent {
        /// The snapshot.
        id: SnapshotId,
        /// Its manifest.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// A file or the database.
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl ReadError {
    /// What a caller can do about it.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::NotFound { .. } | Self::PackNotFound { .. } | Self::Elsewhere { .. } => ErrorKind::NotFound,
            Self::Ambiguous { .. } | Self::Selector { .. } => ErrorKind::Refused,
            Self::Inconsistent { .. } => ErrorKind::Corrupt,
            Self::Fault(fault) => fault.kind(),
        }
    }
}
