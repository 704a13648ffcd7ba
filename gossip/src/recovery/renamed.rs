//! Ids of snapshots from before a rebase. Nodes whose stores had a snapshot by its old id know what it is called now;
//! the others ask them.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::wire::{Request, Response};
use sustain_proto::{NodeId, SnapshotId};

use crate::recovery::gather::ask_all;
use crate::replication::driver::Replication;

/// How many nodes must say the same where none of them is the server of a line that lists the snapshot. The server
/// signs what its line lists, so that its word alone counts no less than that.
const WITNESSES: usize = 2;

/// The id that a snapshot has now; none if nobody knows it whose word counts.
pub(crate) async fn renamed(
    replication: &Replication,
    peers: Vec<NodeId>,
    former: SnapshotId,
) -> Option<SnapshotId> {
    let mut said: BTreeMap<_, BTreeSet<NodeId>> = BTreeMap::new();
    for (peer, answer) in ask_all(&replication.transfers, peers, &Request::Renamed { id: former }).await {
        if let Response::Renamed(service, id) = answer {
            said.entry((service, id)).or_default().insert(peer);
        }
    }
    let mut best = None;
    for ((service, id), by) in said {
        let lines = replication.lines(service).await;
        let mut listing = lines.iter().filter(|line| line.snapshots.iter().any(|(listed, _)| *listed == id));
        let weight = (listing.any(|line| by.contains(&line.server)), by.len());
        if weight.0 || weight.1 >= WITNESSES {
            best = best.max(Some((weight, id)));
        }
    }
    best.map(|(_, id)| id)
}
