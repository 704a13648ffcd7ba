//! Resolves snapshot ids from before a rebase. Nodes that stored a snapshot under its old id know the new one; other
//! nodes ask them.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::wire::{Request, Response};
use sustain_proto::{NodeId, SnapshotId};

use crate::recovery::gather::ask_all;
use crate::replication::driver::Replication;

/// The number of nodes that must agree, unless one of them is the primary of a branch that lists the snapshot. A
/// primary signs its branch's catalog, so its answer alone is sufficient.
const WITNESSES: usize = 2;

/// The current id of a snapshot, or `None` without a trustworthy answer.
pub(crate) async fn renamed(
    replication: &Replication,
    peers: Vec<NodeId>,
    former: SnapshotId,
) -> Option<SnapshotId> {
    let mut votes: BTreeMap<_, BTreeSet<NodeId>> = BTreeMap::new();
    for (peer, answer) in ask_all(&replication.transfers, peers, &Request::Renamed { id: former }).await {
        if let Response::Renamed(service, id) = answer {
            votes.entry((service, id)).or_default().insert(peer);
        }
    }
    let mut best = None;
    for ((service, id), by) in votes {
        let branches = replication.branches(service).await;
        let mut listing =
            branches.iter().filter(|branch| branch.snapshots.iter().any(|(listed, _)| *listed == id));
        let weight = (listing.any(|branch| by.contains(&branch.server)), by.len());
        if weight.0 || weight.1 >= WITNESSES {
            best = best.max(Some((weight, id)));
        }
    }
    best.map(|(_, id)| id)
}
