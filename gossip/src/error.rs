//! The errors of fetching and removing replicated data.

use sustain_mesh::error::ErrorKind;
use sustain_proto::{ChunkId, PackId, SnapshotId};

/// An error from gathering a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum GatherError {
    /// No peer responded.
    #[error("cannot gather snapshot {}: no other node is reachable", id.short())]
    NoPeers {
        /// The snapshot.
        id: SnapshotId,
    },
    /// Peers responded, but none knows the snapshot.
    #[error("none of {asked} reachable nodes knows snapshot {}", id.short())]
    Unknown {
        /// The snapshot, or the base that it needs.
        id: SnapshotId,
        /// The number of nodes that responded.
        asked: usize,
    },
    /// No responding node has these packs.
    #[error(
        "{} of the packs of snapshot {} are on none of {asked} reachable nodes; the first is {}",
        missing.len(), id.short(), missing.first().map_or_else(String::new, PackId::short)
    )]
    Missing {
        /// The snapshot.
        id: SnapshotId,
        /// The packs.
        missing: Vec<PackId>,
        /// The number of nodes that responded.
        asked: usize,
    },
    /// The holders of these packs failed or stalled repeatedly.
    #[error(
        "{} of the packs of snapshot {} could not be fetched; the first is {}: {reason}",
        missing.len(), id.short(), missing.first().map_or_else(String::new, PackId::short)
    )]
    Unreachable {
        /// The snapshot.
        id: SnapshotId,
        /// The packs.
        missing: Vec<PackId>,
        /// The last failure.
        reason: String,
    },
    /// Every holder of these packs sends corrupt data.
    #[error(
        "{} of the packs of snapshot {} are damaged on every reachable node; the first is {}",
        damaged.len(), id.short(), damaged.first().map_or_else(String::new, PackId::short)
    )]
    Damaged {
        /// The snapshot.
        id: SnapshotId,
        /// The packs.
        damaged: Vec<PackId>,
    },
    /// No responding node has the complete pack, and too few of its fragments are available.
    #[error(
        "pack {} of snapshot {} is on none of {asked} reachable nodes and cannot be rebuilt: found {found} \
         distinct fragments, need {}",
        pack.short(), id.short(), needed.map_or_else(|| "some".to_owned(), |needed| needed.to_string())
    )]
    TooFew {
        /// The snapshot.
        id: SnapshotId,
        /// The pack.
        pack: PackId,
        /// The number of distinct fragments available.
        found: usize,
        /// The number of fragments needed, if a fragment manifest was found.
        needed: Option<usize>,
        /// The number of nodes that responded.
        asked: usize,
    },
    /// The local store failed.
    #[error("cannot {action} of snapshot {}", id.short())]
    Store {
        /// The snapshot.
        id: SnapshotId,
        /// The operation that failed.
        action: &'static str,
        /// The store's error.
        source: Box<dyn std::error::Error + Send + Sync>,
        /// The category of the store's error.
        kind: ErrorKind,
    },
    /// The gather was cancelled.
    #[error("gathering snapshot {} was cancelled", id.short())]
    Cancelled {
        /// The snapshot.
        id: SnapshotId,
    },
}

impl GatherError {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::NoPeers { .. } | Self::Missing { .. } | Self::Unreachable { .. } | Self::TooFew { .. } => {
                ErrorKind::Unreachable
            }
            Self::Unknown { .. } => ErrorKind::NotFound,
            Self::Damaged { .. } => ErrorKind::Corrupt,
            Self::Store { kind, .. } => *kind,
            Self::Cancelled { .. } => ErrorKind::Cancelled,
        }
    }
}

/// A chunk is currently unavailable.
#[derive(Debug, thiserror::Error)]
#[error("no peer supplied chunk {} of pack {}: {reason}", chunk.short(), pack.short())]
pub struct ChunkError {
    /// The chunk.
    pub chunk: ChunkId,
    /// The chunk's pack.
    pub pack: PackId,
    /// The last failure.
    pub reason: String,
}

/// Why a purge is not complete yet.
#[derive(Debug, thiserror::Error)]
pub enum PurgeError {
    /// Other work on the service has to end first.
    #[error("the service's data is still in use")]
    Busy,
    /// The store failed.
    #[error("cannot remove the service's data")]
    Store(#[source] Box<dyn std::error::Error + Send + Sync>),
}
