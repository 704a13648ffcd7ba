//! Errors from opening a store.

use std::path::PathBuf;

use super::{ErrorKind, Fault};

/// Why a store can't be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// There is none.
    #[error("there is no store at {}", path.display())]
    NotFound {
        /// Where it was looked for.
        path: PathBuf,
    },
    /// A node has it.
    #[error("the store at {} is in use by another running node", path.display())]
    Node {
        /// Where it is.
        path: PathBuf,
    },
    /// The folder holds things that are no store's.
    #[error("{} is not a store and is not empty", path.display())]
    Foreign {
        /// The folder.
        path: PathBuf,
    },
    /// The key is not the one that the store was made with.
    #[error("the store at {} was created with another key", path.display())]
    WrongKey {
        /// Where it is.
        path: PathBuf,
    },
    /// The store holds no key of its own: it belongs to a cluster.
    #[error("the store at {} belongs to a cluster, which manages its key", path.display())]
    ClusterKey {
        /// Where it is.
        path: PathBuf,
    },
    /// A file or the database.
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl OpenError {
    /// What a caller can do about it.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::NotFound { .. } => ErrorKind::NotFound,
            Self::Node { .. } => ErrorKind::Busy,
            Self::Foreign { .. } => ErrorKind::Refused,
            Self::WrongKey { .. } | Self::ClusterKey { .. } => ErrorKind::Key,
            Self::Fault(fault) => fault.kind(),
        }
    }
}
