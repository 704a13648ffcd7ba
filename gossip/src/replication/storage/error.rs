//! Errors of the replica store.

use std::io;
use std::path::PathBuf;

use sustain_proto::human::Size;
use sustain_proto::{CodecError, GroupListError, PackId, SnapshotId};
use sustain_store::{ErrorKind, Fault, FragmentError, ImportError, ReadError, RebaseError};

use crate::replication::logic::Part;

/// An error of the replica store.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReplicaStoreError {
    /// An I/O error on one of its own files.
    #[error("could not {doing} {}", path.display())]
    File {
        /// The operation.
        doing: &'static str,
        /// The file.
        path: PathBuf,
        /// The system error.
        source: io::Error,
    },
    /// A claim or catalog is too large to encode.
    #[error("could not encode {what}")]
    Encode {
        /// The claim or catalog.
        what: String,
        /// The cause.
        source: CodecError,
    },
    /// The part, or some of the requested range, is missing.
    #[error("{} is not stored on this node", name(part))]
    NotHere {
        /// The part.
        part: Part,
    },
    /// No known catalog lists the part.
    #[error("{} is not listed in any catalog", name(part))]
    Unlisted {
        /// The part.
        part: Part,
    },
    /// The required fragment manifest was neither received nor stored.
    #[error("the fragment manifest of pack {pack} is missing")]
    NoSheet {
        /// The pack.
        pack: PackId,
    },
    /// The fragment manifest does not match the catalog.
    #[error("wrong fragment manifest for pack {pack}")]
    WrongSheet {
        /// The pack.
        pack: PackId,
    },
    /// The group list does not match the part.
    #[error("wrong group list for {}", name(part))]
    List {
        /// The part.
        part: Part,
        /// The cause.
        source: GroupListError,
    },
    /// A list matches its id but cannot be decoded.
    #[error("pack list {list} is invalid")]
    InvalidList {
        /// The list.
        list: PackId,
        /// The cause.
        source: CodecError,
    },
    /// The local copy is damaged.
    #[error("{} is damaged on this node", name(part))]
    Damaged {
        /// The part.
        part: Part,
    },
    /// A download would use the space that the node keeps free.
    #[error("its disk is full, with {} left as a reserve", Size(*free_bytes))]
    NoRoom {
        /// The free space.
        free_bytes: u64,
    },
    /// Too many parts are being received.
    #[error("{count} parts are already being received")]
    TooMany {
        /// Their number.
        count: usize,
    },
    /// The store rejects every snapshot that lists the part, although all their packs are present.
    #[error("{} is unusable: snapshot {snapshot} does not match its packs", name(part))]
    Refused {
        /// The part.
        part: Part,
        /// A snapshot that lists it.
        snapshot: SnapshotId,
    },
    /// An error of the fragment store.
    #[error(transparent)]
    Fragment(#[from] FragmentError),
    /// An error in receiving or importing a pack.
    #[error(transparent)]
    Pack(#[from] ImportError),
    /// An error in reading the store.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// An error in a store file or the store's database.
    #[error(transparent)]
    Fault(#[from] Fault),
    /// An error in pruning snapshots.
    #[error(transparent)]
    Prune(#[from] RebaseError),
}

fn name(part: &Part) -> String {
    use crate::replication::logic::Which;
    match part.which {
        Which::Whole => format!("pack {}", part.pack.short()),
        Which::Fragment(index) => format!("fragment {index} of pack {}", part.pack.short()),
    }
}

impl ReplicaStoreError {
    /// Whether retrying or downloading again is useless, because the published data itself is wrong.
    pub(crate) fn is_permanent(&self) -> bool {
        matches!(self, Self::Refused { .. })
    }
}

/// Whether importing the same bytes would fail again.
pub(super) fn is_permanent(error: &ImportError) -> bool {
    matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Refused)
        && !matches!(error, ImportError::Read(_) | ImportError::Fault(_))
}
