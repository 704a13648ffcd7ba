//! Errors from storing, reading and building fragments.

use std::path::PathBuf;

use sustain_proto::{CutError, FragmentId, ManifestError, PackId, SnapshotId};

use crate::error::{ErrorKind, Fault, ReadError};
use crate::format::coding::CodingError;
use crate::receive::import::ImportError;

/// An error from an operation on fragments.
#[derive(Debug, thiserror::Error)]
pub enum FragmentError {
    /// The fragment is not held.
    #[error("fragment {id} is not stored on this node")]
    NotFound {
        /// Its id.
        id: FragmentId,
    },
    /// Another process owns the fragments of this store.
    #[error("the fragments at {} are in use by another process", path.display())]
    Busy {
        /// Their directory.
        path: PathBuf,
    },
    /// This process is already receiving the fragment.
    #[error("fragment {id} is already being received")]
    Receiving {
        /// Its id.
        id: FragmentId,
    },
    /// The fragments were opened read-only, because another process may own them.
    #[error("the fragments were opened read-only")]
    ReadOnly,
    /// The fragment manifest is invalid.
    #[error(transparent)]
    Sheet(#[from] CutError),
    /// The encoded fragment manifest is too large.
    #[error(
        "a fragment manifest has {bytes} bytes, at most {max} are allowed",
        max = crate::limits::STORED_SHEET_BYTES_MAX
    )]
    SheetTooLarge {
        /// Its size.
        bytes: usize,
    },
    /// The fragment manifest does not list this fragment.
    #[error("there is no fragment {index} of {total}")]
    NoIndex {
        /// The requested number.
        index: u8,
        /// The total number of fragments.
        total: u8,
    },
    /// The bytes or the group list do not match the fragment.
    #[error("the supplied data is not fragment {id}")]
    Wrong {
        /// The expected fragment.
        id: FragmentId,
    },
    /// The stored fragment is damaged. It has been quarantined and counts as absent.
    #[error("fragment {id} is damaged")]
    Damaged {
        /// Its id.
        id: FragmentId,
    },
    /// The stored fragment manifest is damaged.
    #[error("the fragment manifest of pack {pack} is damaged")]
    SheetDamaged {
        /// The pack.
        pack: PackId,
    },
    /// Some groups have not been received.
    #[error("{groups} groups have not been received")]
    Incomplete {
        /// The number of missing groups.
        groups: usize,
    },
    /// The fragment manifest and the pack do not match.
    #[error("the fragment manifest of pack {pack} does not match the pack")]
    Contradiction {
        /// The pack.
        pack: PackId,
    },
    /// The fragment was written, but a failed sync may have lost it.
    #[error("fragment {id} was lost because a sync failed")]
    NotDurable {
        /// Its id.
        id: FragmentId,
    },
    /// The store holds the maximum number of fragments.
    #[error("the store already holds the maximum of {max} fragments", max = crate::limits::FRAGMENTS_MAX)]
    TooMany,
    /// The bytes are not a valid manifest.
    #[error("invalid manifest")]
    Manifest(#[from] ManifestError),
    /// The base still has kept deltas.
    #[error("base {base} is still needed by {delta}")]
    BaseNeeded {
        /// The base.
        base: SnapshotId,
        /// A delta against it.
        delta: SnapshotId,
    },
    /// The input fragments are unsuitable.
    #[error(transparent)]
    Coding(#[from] CodingError),
    /// The pack to encode cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The decoded pack cannot be stored.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// A file error.
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl FragmentError {
    /// Converts an error from opening the fragments.
    pub(crate) fn into_fault(self) -> Fault {
        match self {
            Self::Fault(fault) => fault,
            other => {
                let source = std::io::Error::other(sustain_base::error_chain(&other));
                Fault::Disk { doing: "open", path: "fragments".into(), source }
            }
        }
    }

    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::NotFound { .. } | Self::Incomplete { .. } => ErrorKind::NotFound,
            Self::Busy { .. } | Self::Receiving { .. } => ErrorKind::Busy,
            Self::ReadOnly => ErrorKind::ReadOnly,
            Self::Wrong { .. }
            | Self::Damaged { .. }
            | Self::SheetDamaged { .. }
            | Self::Contradiction { .. }
            | Self::Manifest(_) => ErrorKind::Corrupt,
            Self::Sheet(_)
            | Self::SheetTooLarge { .. }
            | Self::NoIndex { .. }
            | Self::TooMany
            | Self::BaseNeeded { .. }
            | Self::Coding(_) => ErrorKind::Refused,
            Self::NotDurable { .. } => ErrorKind::Failed,
            Self::Read(error) => error.kind(),
            Self::Import(error) => error.kind(),
            Self::Fault(fault) => fault.kind(),
        }
    }
}
