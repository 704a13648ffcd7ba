//! The names of the cluster's nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_gossip::Cluster;
use sustain_proto::NodeId;

/// The present and the removed members of a cluster. A recovered cluster has none in common with its original.
pub(crate) fn members_ever(cluster: &Cluster) -> BTreeSet<NodeId> {
    let peers = cluster.peers().into_iter().map(|status| status.peer.id);
    peers.chain(cluster.removed().into_iter().map(|(node, _)| node)).chain([cluster.node_id()]).collect()
}

/// Names by id; clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Names {
    names: Arc<Mutex<BTreeMap<NodeId, String>>>,
}

impl Names {
    /// Adds or updates names. Those of departed nodes stay, because logs still mention them.
    pub(crate) fn learn(&self, names: impl IntoIterator<Item = (NodeId, String)>) {
        self.names.lock().extend(names);
    }

    /// A node's name, or the prefix of its id if the name is unknown.
    pub(crate) fn of(&self, node: &NodeId) -> String {
        let names = self.names.lock();
        names.get(node).cloned().unwrap_or_else(|| node.short())
    }
}
