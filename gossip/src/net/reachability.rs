//! The result of the latest probes, for every layer to read.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use sustain_proto::NodeId;

/// The reachability of one peer.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PeerView {
    pub(crate) reachable: bool,
    pub(crate) since_ms: u64,
    pub(crate) rtt_ms: Option<u64>,
}

/// The reachability of all peers. The prober updates it.
#[derive(Debug, Default)]
pub(crate) struct Reachability {
    views: Mutex<BTreeMap<NodeId, PeerView>>,
}

impl Reachability {
    /// Adds a peer, initially unreachable.
    pub(crate) fn add(&self, peer: NodeId) {
        self.views.lock().entry(peer).or_default();
    }

    /// Forgets a peer.
    pub(crate) fn remove(&self, peer: &NodeId) {
        self.views.lock().remove(peer);
    }

    pub(crate) fn view(&self, peer: &NodeId) -> PeerView {
        self.views.lock().get(peer).copied().unwrap_or_default()
    }

    pub(crate) fn publish(&self, peer: &NodeId, now: PeerView) {
        if let Some(view) = self.views.lock().get_mut(peer) {
            *view = now;
        }
    }

    pub(crate) fn reachable(&self, peer: &NodeId) -> bool {
        self.view(peer).reachable
    }
}
