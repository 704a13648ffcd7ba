//! Errors from looking up and reading snapshots.

use std::path::PathBuf;

use sustain_proto::{ChunkId, PackId, PackRef, SnapshotId};

use super::{ErrorKind, Fault};

/// An error from looking up or reading a snapshot or a pack.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// No such snapshot.
    #[error("there is no snapshot {selector} in this store")]
    NotFound {
        /// The requested selector.
        selector: String,
    },
    /// No such pack.
    #[error("there is no pack {id} in this store")]
    PackNotFound {
        /// Its id.
        id: PackId,
    },
    /// A chunk's pack is absent and must be fetched from another node.
    #[error("chunk {} is in pack {}, which is not in this store", chunk.short(), pack.id.short())]
    Elsewhere {
        /// The pack.
        pack: PackRef,
        /// The chunk.
        chunk: ChunkId,
    },
    /// The prefix matches several ids.
    #[error("{selector} is a prefix of {count} snapshot ids")]
    Ambiguous {
        /// The requested selector.
        selector: String,
        /// The number of matches.
        count: usize,
    },
    /// The selector is not an id, `SERVICE@latest` or `SERVICE@-N`.
    #[error("invalid snapshot selector {selector:?}: {reason}")]
    Selector {
        /// The requested selector.
        selector: String,
        /// The reason.
        reason: &'static str,
    },
    /// The packs do not match the manifest.
    #[error("cannot assemble snapshot {id} from {}: {reason}", path.display())]
    Inconsistent {
        /// The snapshot.
        id: SnapshotId,
        /// Its manifest.
        path: PathBuf,
        /// The reason.
        reason: String,
    },
    /// The bytes were lost before the snapshot was taken.
    #[error("the data at offset {offset} was lost, because no node had a good copy")]
    Lost {
        /// The offset of the first lost sector in its region.
        offset: u64,
    },
    /// A file or journal error.
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl ReadError {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::NotFound { .. } | Self::PackNotFound { .. } | Self::Elsewhere { .. } => ErrorKind::NotFound,
            Self::Ambiguous { .. } | Self::Selector { .. } => ErrorKind::Refused,
            Self::Inconsistent { .. } | Self::Lost { .. } => ErrorKind::Corrupt,
            Self::Fault(fault) => fault.kind(),
        }
    }
}
