//! Terms. Every takeover starts a new, globally unique term without needing a quorum.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::NodeId;

/// The leadership of one primary over one service.
///
/// The counter is one more than that of the previous term. Node and nonce distinguish primaries that took over
/// concurrently on both sides of a partition. The order is total but does not imply ancestry; see
/// [`Lineage`](crate::Lineage).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Term {
    /// One more than the counter of the term that was taken over; the first term has 1.
    pub counter: u64,
    /// The primary.
    pub node: NodeId,
    /// Random: one node may take over twice from the same term (crash, partition).
    pub nonce: u64,
}

impl Term {
    /// Identifies the run of the VM, from its boot or restore to its end. A primary that takes a greater term
    /// without restarting the VM keeps its nonce, so both terms belong to one run.
    #[must_use]
    pub const fn run(&self) -> (NodeId, u64) {
        (self.node, self.nonce)
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{:08x}", self.counter, self.node.short(), self.nonce as u32)
    }
}

/// The snapshot from which a term branched off. Every manifest of the term stores it, so ancestry remains decidable
/// after intermediate manifests are pruned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TermOrigin {
    /// The term that was taken over.
    pub parent: Term,
    /// The sequence number of the snapshot that was restored.
    pub seq: u64,
}
