//! Errors from opening a store.

use std::path::PathBuf;

use super::{ErrorKind, Fault};

/// An error from opening a store.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// There is no store at the path.
    #[error("there is no store at {}", path.display())]
    NotFound {
        /// The path.
        path: PathBuf,
    },
    /// Another node has the store open.
    #[error("the store at {} is in use by another running node", path.display())]
    Node {
        /// The store's path.
        path: PathBuf,
    },
    /// The directory contains files that do not belong to a store.
    #[error("{} is not a store and is not empty", path.display())]
    Foreign {
        /// The directory.
        path: PathBuf,
    },
    /// The store was created with a different key.
    #[error("the store at {} was created with another key", path.display())]
    WrongKey {
        /// The store's path.
        path: PathBuf,
    },
    /// The store belongs to a cluster and has no keys of its own.
    #[error("the store at {} belongs to a cluster, which manages its key", path.display())]
    ClusterKey {
        /// The store's path.
        path: PathBuf,
    },
    /// A file or journal error.
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl OpenError {
    /// The category of the error.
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
