//! Why a node does not start.

use std::io;
use std::path::PathBuf;

use sustain_proto::NodeId;

/// Why a daemon doesn't start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DaemonError {
    /// The node's key can't be used.
    #[error("can't use the node's key")]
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
    /// The cluster's secret, or a service's, can't be used.
    #[error("can't use the cluster's secret, or a service's")]
    Secret(#[from] crate::config::SecretError),
    /// The store can't be opened.
    #[error("can't open the store")]
    Store(#[from] sustain_store::OpenError),
    /// A folder, socket or port can't be had; another node may have it.
    #[error("can't {doing} {what}")]
    Bind {
        /// What was being done.
        doing: &'static str,
        /// On what.
        what: String,
        /// What the system says.
        source: io::Error,
    },
    /// The cluster can't be joined.
    #[error("can't join the cluster")]
    Cluster(#[from] sustain_gossip::StartError),
    /// The configuration doesn't name this node.
    #[error("the configuration has no entry for node `{name}`")]
    NoEntry {
        /// The node's name.
        name: String,
    },
}

impl DaemonError {
    /// The process's exit code for it.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Store(error) => crate::ops::operations::exit_code(error.kind()),
            Self::Cluster(sustain_gossip::StartError::Removed { .. }) => 15,
            Self::Cluster(error) if error.kind() == sustain_gossip::ErrorKind::Corrupt => 13,
            Self::Bind { source, .. } => match source.kind() {
                io::ErrorKind::AddrInUse | io::ErrorKind::ResourceBusy => 11,
                _ => 1,
            },
            _ => 1,
        }
    }
}
