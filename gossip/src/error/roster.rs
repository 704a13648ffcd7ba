//! Why a roster is not changed as asked, or a fact not believed.

use std::io;
use std::path::PathBuf;

use sustain_proto::{CodecError, DetailsError, NodeId};

/// Why a roster is not changed as asked, or a fact not believed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RosterError {
    /// It can't be signed, or is signed wrongly.
    #[error(transparent)]
    Statement(#[from] StatementError),
    /// The details that it gives are none.
    #[error("invalid node details")]
    Details(#[from] DetailsError),
    /// It is signed by a node that nobody has admitted.
    #[error("a statement is signed by {signer}, which was never admitted", signer = signer.short())]
    Stranger {
        /// The signer.
        signer: NodeId,
    },
    /// The roster has no room.
    #[error("the roster is full: it has {count} {what}")]
    Full {
        /// Of what.
        what: &'static str,
        /// How many there are.
        count: usize,
    },
    /// The node was removed, which is for ever.
    #[error("node {node} was removed from the cluster", node = node.short())]
    Removed {
        /// The node.
        node: NodeId,
    },
    /// A node can't remove itself: whom it has admitted would go with it.
    #[error("a node cannot remove itself from the cluster")]
    Itself,
    /// The node is no member.
    #[error("node {node} is not a member of the cluster", node = node.short())]
    NoMember {
        /// The node.
        node: NodeId,
    },
}

/// Why a statement can't be signed or isn't believed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StatementError {
    /// It has no encoding.
    #[error("cannot encode a roster statement")]
    Encode(#[from] CodecError),
    /// It is another node's to sign, or the key does not work.
    #[error("cannot sign the statement with this node's key")]
    Key,
    /// Its signature is not of the node that is said to have signed it.
    #[error("a roster statement has an invalid signature")]
    Signature,
}

/// Why a file that belongs to the roster can't be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RosterFileError {
    /// The disk fails.
    #[error("cannot {action} {path}")]
    Disk {
        /// What was being done.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// It is not what it should be.
    #[error("{path} is damaged")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Why.
        source: CodecError,
    },
}
