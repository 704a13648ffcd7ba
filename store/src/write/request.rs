//! The request and the report of a push.

use serde::Serialize;
use sustain_proto::{NodeId, PackRef, ServiceName, SnapshotId, Term, TermOrigin};

/// The parameters of a push.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PushRequest {
    /// The service that the snapshot belongs to.
    pub service: ServiceName,
    /// The snapshot's place in the lineage.
    pub lineage: PushLineage,
    /// Wall clock in milliseconds since 1970, for display only.
    pub time_ms: u64,
}

/// How a new snapshot's place in the lineage is determined.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PushLineage {
    /// Continue the service's newest snapshot in this store, in the same term. If there is none, or its term is
    /// another node's, start a new term. Two nodes that continue one snapshot thus never use the same sequence number
    /// in the same term.
    ContinueNewest {
        /// The pushing node.
        node: NodeId,
        /// The nonce for a new term.
        nonce: u64,
    },
    /// Use the position that the cluster has assigned.
    Explicit {
        /// The term.
        term: Term,
        /// Where the term branched off.
        origin: Option<TermOrigin>,
        /// The parent, followed by any merged snapshots. If the first is not complete in this store, the new snapshot
        /// becomes a base.
        parents: Vec<SnapshotId>,
        /// Its sequence number.
        seq: u64,
    },
}

/// The result of a push.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PushReport {
    /// The new snapshot.
    pub snapshot: SnapshotId,
    /// Its base; `None` if it is a base.
    pub base: Option<SnapshotId>,
    /// The term in which it was taken.
    pub term: Term,
    /// Its sequence number.
    pub seq: u64,
    /// The total size of its regions, in bytes.
    pub bytes_in: u64,
    /// The size of the packs written, in bytes.
    pub bytes_new: u64,
    /// The number of positions that differ from the parent or, without a parent, that are not zero.
    pub chunks_changed: u64,
    /// The number of chunks stored.
    pub chunks_new: u64,
    /// The packs that its manifest lists, which for a large base include the pages that list the others.
    pub packs: Vec<PackRef>,
}
