//! The errors of the roster and its files.

use std::io;
use std::path::PathBuf;

use sustain_proto::{CodecError, DetailsError, NodeId};

/// The reason why the roster rejects a change or a fact.
#[derive(Debug, thiserror::Error)]
pub enum RosterError {
    /// The statement cannot be signed, or its signature is invalid.
    #[error(transparent)]
    Statement(#[from] StatementError),
    /// The node details are invalid.
    #[error("invalid node details")]
    Details(#[from] DetailsError),
    /// The signer was never admitted.
    #[error("a statement is signed by {signer}, which was never admitted", signer = signer.short())]
    Stranger {
        /// The signer.
        signer: NodeId,
    },
    /// The roster is full.
    #[error("the roster is full: it has {count} {what}")]
    Full {
        /// The kind of entry that reached its limit.
        what: &'static str,
        /// The number of such entries.
        count: usize,
    },
    /// The node was removed. Removal is permanent.
    #[error("node {node} was removed from the cluster", node = node.short())]
    Removed {
        /// The node.
        node: NodeId,
    },
    /// A node cannot remove itself, because that would also remove the nodes that it admitted.
    #[error("a node cannot remove itself from the cluster")]
    Itself,
    /// The node is not a member.
    #[error("node {node} is not a member of the cluster", node = node.short())]
    NoMember {
        /// The node.
        node: NodeId,
    },
    /// The signer is a witness or a storage-only node.
    #[error("a node without the cluster's secret cannot admit or remove members")]
    Restricted,
}

/// An error from signing or verifying a statement.
#[derive(Debug, thiserror::Error)]
pub enum StatementError {
    /// The statement cannot be encoded.
    #[error("cannot encode a roster statement")]
    Encode(#[from] CodecError),
    /// The statement names another signer, or the key is unusable.
    #[error("cannot sign the statement with this node's key")]
    Key,
    /// The signature is not that of the named signer.
    #[error("a roster statement has an invalid signature")]
    Signature,
}

/// An error from reading or writing the roster file or a related file.
#[derive(Debug, thiserror::Error)]
pub enum RosterFileError {
    /// An I/O operation failed.
    #[error("cannot {action} {path}")]
    Disk {
        /// The operation that failed.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The file is corrupt.
    #[error("{path} is damaged")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: CodecError,
    },
}
