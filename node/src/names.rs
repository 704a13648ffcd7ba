//! The names of the cluster's nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::NodeId;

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
