//! The statistics that a gather returns.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use sustain_proto::{NodeId, SnapshotId};

/// The statistics of a gather.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct GatherReport {
    /// Bytes received, including duplicates and unused data.
    pub bytes_fetched: u64,
    /// Bytes reused from an earlier, interrupted gather.
    pub bytes_resumed: u64,
    /// Packs obtained from other nodes.
    pub packs_fetched: usize,
    /// How many of those were rebuilt from fragments.
    pub packs_rebuilt: usize,
    /// Packs that were already present.
    pub packs_here: usize,
    /// Transfers that failed or stalled and were resumed with the same or another peer.
    pub transfers_broken: usize,
    /// Bytes received from each peer.
    pub peers: BTreeMap<NodeId, u64>,
    /// Peers that sent corrupt data.
    pub liars: BTreeSet<NodeId>,
    /// The imported snapshots, base first.
    pub snapshots: Vec<SnapshotId>,
}
