//! The errors of cluster operations, and their coarse categories.

mod roster;

use std::io;
use std::net::SocketAddr;

use quinn::crypto::rustls::NoInitialCipherSuite;
use sustain_proto::NodeId;

pub use roster::{RosterError, RosterFileError, StatementError};

/// The category of an error. It determines the exit code of the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ErrorKind {
    /// No such node, snapshot or file.
    NotFound,
    /// A node is unreachable, or too few nodes are reachable.
    Unreachable,
    /// Data is corrupt.
    Corrupt,
    /// The operation is not allowed, or the peer refused it.
    Refused,
    /// A resource is in use.
    Busy,
    /// The disk is full.
    NoSpace,
    /// The operation was cancelled.
    Cancelled,
    /// Any other failure.
    Failed,
}

impl From<sustain_store::ErrorKind> for ErrorKind {
    fn from(kind: sustain_store::ErrorKind) -> Self {
        match kind {
            sustain_store::ErrorKind::NotFound => Self::NotFound,
            sustain_store::ErrorKind::Busy => Self::Busy,
            sustain_store::ErrorKind::Corrupt => Self::Corrupt,
            sustain_store::ErrorKind::NoSpace => Self::NoSpace,
            sustain_store::ErrorKind::Refused | sustain_store::ErrorKind::Key => Self::Refused,
            _ => Self::Failed,
        }
    }
}

/// An error from starting a cluster node.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A setting is invalid.
    #[error("invalid cluster settings")]
    Tuning(#[from] TuningError),
    /// The peer list is inconsistent.
    #[error("invalid peer {name}: {reason}")]
    Peer {
        /// The peer's name.
        name: String,
        /// The cause.
        reason: &'static str,
    },
    /// Too many peers are configured.
    #[error("a cluster supports at most {max} peers, but {found} are configured")]
    TooManyPeers {
        /// The limit.
        max: usize,
        /// The number of configured peers.
        found: usize,
    },
    /// The UDP socket cannot be bound or used.
    #[error("cannot listen on UDP {address}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The cause.
        source: io::Error,
    },
    /// TLS cannot be set up.
    #[error("cannot set up the node's identity")]
    Tls(#[from] TlsError),
    /// The roster file cannot be read or written.
    #[error("cannot load or save the roster")]
    RosterFile(#[from] RosterFileError),
    /// The roster rejects this node's own record.
    #[error("cannot create the roster")]
    Roster(#[from] RosterError),
    /// The node was removed from the cluster.
    #[error("this node was removed from the cluster by {by}")]
    Removed {
        /// The name of the node that removed it, or that node's id.
        by: String,
    },
    /// There is no tokio runtime.
    #[error("a cluster must be started inside a tokio runtime")]
    NoRuntime,
    /// The system's random number generator failed.
    #[error("the system's random number generator failed")]
    Random,
    /// The replica store cannot be opened.
    #[error("cannot open the replica store")]
    Depot(#[source] Box<dyn std::error::Error + Send + Sync>),
}

impl StartError {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Listen { source, .. } if source.kind() == io::ErrorKind::AddrInUse => ErrorKind::Busy,
            Self::Tuning(_) | Self::Peer { .. } | Self::TooManyPeers { .. } | Self::Removed { .. } => {
                ErrorKind::Refused
            }
            Self::RosterFile(RosterFileError::Damaged { .. }) => ErrorKind::Corrupt,
            _ => ErrorKind::Failed,
        }
    }
}

/// An error from changing the membership.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// The roster rejects the change.
    #[error(transparent)]
    Roster(#[from] RosterError),
    /// The change cannot be saved.
    #[error("cannot save the membership change")]
    File(#[from] RosterFileError),
    /// A peer cannot be added.
    #[error("cannot add the peer")]
    Start(#[from] StartError),
    /// Too many invitations are open.
    #[error("{max} invitations are already open; use one or wait for one to expire")]
    TooManyInvitations {
        /// The limit.
        max: usize,
    },
    /// This node is shutting down.
    #[error("this node is stopping")]
    Stopped,
}

impl MembershipError {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Roster(RosterError::NoMember { .. }) => ErrorKind::NotFound,
            Self::Roster(_) | Self::TooManyInvitations { .. } => ErrorKind::Refused,
            Self::Stopped => ErrorKind::Cancelled,
            Self::Start(error) => error.kind(),
            Self::File(_) => ErrorKind::Failed,
        }
    }
}

/// An error from a request to a peer.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The node is not in the cluster.
    #[error("node {} is not in this cluster", node.short())]
    UnknownNode {
        /// The node.
        node: NodeId,
    },
    /// This node is shutting down.
    #[error("this node is leaving the cluster")]
    Stopped,
    /// No connection could be established.
    #[error("cannot reach node {}: {reason}", node.short())]
    Unreachable {
        /// The node.
        node: NodeId,
        /// The reason that QUIC reports.
        reason: String,
    },
    /// The two nodes have no wire version in common.
    #[error("node {} {mismatch}", node.short())]
    Version {
        /// The node.
        node: NodeId,
        /// The versions of both nodes, and the remedy.
        mismatch: String,
    },
    /// The peer uses an older wire version that lacks this request.
    #[error("node {} uses wire version {version}, which does not support {what}", node.short())]
    Unspoken {
        /// The node.
        node: NodeId,
        /// The kind of request.
        what: &'static str,
        /// The wire version of the connection.
        version: u16,
    },
    /// The peer did not respond in time.
    #[error("node {} gave no answer to {what} within {timeout_ms} ms", node.short())]
    Timeout {
        /// The node.
        node: NodeId,
        /// The kind of request.
        what: &'static str,
        /// The timeout.
        timeout_ms: u64,
    },
    /// The connection failed during the request.
    #[error("the connection to node {} failed during {what}: {reason}", node.short())]
    Broken {
        /// The node.
        node: NodeId,
        /// The kind of request.
        what: &'static str,
        /// The reason that QUIC reports.
        reason: String,
    },
    /// The peer refused the request.
    #[error("node {} refused {what}: {reason}", node.short())]
    Refused {
        /// The node.
        node: NodeId,
        /// The kind of request.
        what: &'static str,
        /// The peer's reason.
        reason: String,
    },
    /// The response does not match the request.
    #[error("node {} sent an invalid response to {what}: {reason}", node.short())]
    Improper {
        /// The node.
        node: NodeId,
        /// The kind of request.
        what: &'static str,
        /// The defect.
        reason: String,
    },
    /// The request exceeds the protocol's limits.
    #[error("cannot send {what}")]
    Unsendable {
        /// The kind of request.
        what: &'static str,
        /// The cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The request carries raw bytes and needs its dedicated method.
    #[error("cannot send {what} as a plain request: it carries raw bytes")]
    Raw {
        /// The kind of request.
        what: &'static str,
    },
    /// The local store failed while sending.
    #[error("cannot read the data for {what} from the local store")]
    Store {
        /// The kind of request.
        what: &'static str,
        /// The cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

impl RequestError {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::UnknownNode { .. } => ErrorKind::NotFound,
            Self::Unreachable { .. } | Self::Version { .. } | Self::Timeout { .. } | Self::Broken { .. } => {
                ErrorKind::Unreachable
            }
            Self::Refused { .. } | Self::Unspoken { .. } => ErrorKind::Refused,
            Self::Improper { .. } => ErrorKind::Corrupt,
            Self::Stopped => ErrorKind::Cancelled,
            Self::Unsendable { .. } | Self::Raw { .. } | Self::Store { .. } => ErrorKind::Failed,
        }
    }
}

/// An error from setting up TLS with a node key.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The certificate cannot be created.
    #[error("cannot create a certificate from the node key")]
    Certificate(#[from] rcgen::Error),
    /// TLS rejects the key or the settings.
    #[error("cannot set up TLS with the node key")]
    Setup(#[from] rustls::Error),
    /// The crypto provider lacks QUIC's initial cipher suite.
    #[error("the TLS library lacks QUIC's initial cipher suite")]
    Cipher(#[from] NoInitialCipherSuite),
}

/// An invalid setting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("setting {setting} is {found}, {rule}")]
pub struct TuningError {
    /// The setting's name.
    pub setting: &'static str,
    /// The invalid value.
    pub found: u64,
    /// The constraint that the value violates.
    pub rule: &'static str,
}
