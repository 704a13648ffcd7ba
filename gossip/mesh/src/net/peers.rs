//! The current set of peers, which changes while the node runs.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use sustain_proto::NodeId;
use sustain_proto::wire::Message;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

use crate::config::Peer;

/// The table of peers.
#[derive(Default)]
pub struct Peers {
    table: Mutex<BTreeMap<NodeId, Slot>>,
    /// Notified when a peer is added or removed. Has a single waiter.
    pub(crate) changed: Notify,
}

struct Slot {
    peer: Peer,
    outbox: mpsc::Sender<Message>,
    /// Cancels the peer's tasks.
    end: CancellationToken,
}

impl Peers {
    pub fn contains(&self, node: &NodeId) -> bool {
        self.table.lock().contains_key(node)
    }

    pub fn ids(&self) -> BTreeSet<NodeId> {
        self.table.lock().keys().copied().collect()
    }

    /// All peers, sorted by id.
    pub fn list(&self) -> Vec<Peer> {
        self.table.lock().values().map(|slot| slot.peer.clone()).collect()
    }

    pub fn get(&self, node: &NodeId) -> Option<Peer> {
        self.table.lock().get(node).map(|slot| slot.peer.clone())
    }

    pub(crate) fn outbox(&self, node: &NodeId) -> Option<mpsc::Sender<Message>> {
        self.table.lock().get(node).map(|slot| slot.outbox.clone())
    }

    /// The token that cancels the tasks of a peer when it is removed.
    pub(crate) fn lifetime(&self, node: &NodeId) -> Option<CancellationToken> {
        self.table.lock().get(node).map(|slot| slot.end.clone())
    }

    pub(crate) fn add(&self, peer: Peer, outbox: mpsc::Sender<Message>) {
        self.table.lock().insert(peer.id, Slot { peer, outbox, end: CancellationToken::new() });
        self.changed.notify_one();
    }

    /// Replaces the details of a known peer.
    pub fn update(&self, peer: Peer) {
        if let Some(slot) = self.table.lock().get_mut(&peer.id) {
            slot.peer = peer;
        }
    }

    /// Removes a peer and cancels its tasks.
    pub fn remove(&self, node: &NodeId) {
        if let Some(slot) = self.table.lock().remove(node) {
            slot.end.cancel();
        }
        self.changed.notify_one();
    }
}
