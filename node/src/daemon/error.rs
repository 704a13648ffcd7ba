//! Startup errors.

use std::io;
use std::path::PathBuf;

use sustain_proto::NodeId;

use crate::exit;

/// Why a daemon does not start.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// The node's key cannot be loaded.
    #[error("cannot use the node's key")]
    Key(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The key file holds the key of another node.
    #[error("the key in {path} is not that of node `{name}`: its id is {found}")]
    OtherKey {
        /// The file.
        path: PathBuf,
        /// The node's name.
        name: String,
        /// The id that belongs to the key.
        found: NodeId,
    },
    /// The cluster's or a service's secret cannot be loaded.
    #[error("cannot use the cluster's or a service's secret")]
    Secret(#[from] crate::config::SecretError),
    /// The store cannot be opened.
    #[error("cannot open the store")]
    Store(#[from] sustain_store::OpenError),
    /// A directory, socket or port is unavailable; another node may hold it.
    #[error("cannot {doing} {what}")]
    Bind {
        /// The operation.
        doing: &'static str,
        /// Its object.
        what: String,
        /// The system's error.
        source: io::Error,
    },
    /// The cluster cannot be joined.
    #[error("cannot join the cluster")]
    Cluster(#[from] sustain_gossip::StartError),
    /// The configuration does not list this node.
    #[error("the configuration has no entry for node `{name}`")]
    NoEntry {
        /// The node's name.
        name: String,
    },
    /// The stored service definitions cannot be read.
    #[error("cannot read the service definitions")]
    Definitions(#[from] crate::definitions::DefinitionError),
    /// The node's key does not exist.
    #[error(
        "cannot use the node's key: {path} does not exist; if it is on a disk of its own, mount that disk"
    )]
    NoKey {
        /// The file.
        path: PathBuf,
    },
    /// A directory of the node was on a file system that is not mounted now.
    #[error(
        "the disk of {directory} is not mounted at {mount_point}; mount it, or if the directory has been moved on \
         purpose, delete {record}"
    )]
    Unmounted {
        /// The directory, as the configuration names it.
        directory: PathBuf,
        /// Where its file system was mounted.
        mount_point: PathBuf,
        /// The file that says so.
        record: PathBuf,
    },
    /// A directory of the node is behind a link whose target is missing.
    #[error(transparent)]
    Link(io::Error),
}

impl DaemonError {
    /// The process's exit code for it.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Store(error) => crate::ops::operations::exit_code(error.kind()),
            Self::Cluster(sustain_gossip::StartError::Removed { .. }) => exit::REMOVED,
            Self::Cluster(error) if error.kind() == sustain_gossip::ErrorKind::Corrupt => exit::CORRUPT,
            Self::Bind { source, .. } => match source.kind() {
                io::ErrorKind::AddrInUse | io::ErrorKind::ResourceBusy => exit::BUSY,
                _ => exit::FAILURE,
            },
            _ => exit::FAILURE,
        }
    }
}
