//! What all parts of a running node share.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::Connection;
use sustain_proto::wire::{Lane, Message};
use sustain_proto::{NodeId, Piece};
use sustain_store::Store;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

use crate::cluster::accept::Served;
use crate::cluster::handler::Handler;
use crate::config::share::Uplink;
use crate::config::tuning::Tuning;
use crate::membership::driver::health::Healths;
use crate::membership::driver::invitations::Invitations;
use crate::membership::driver::prober::{ProbeEvent, Reach};
use crate::membership::driver::registry::Registry;
use crate::net::bans::Standing;
use crate::net::duplicates::Duplicates;
use crate::net::links::Links;
use crate::net::peers::Peers;
use crate::net::tls::Pinned;
use crate::placement::overlay::asking_rank;
use crate::replication::audit::Audits;
use crate::replication::driver::Replication;
use crate::transfer::list_cache::ListCache;
use crate::util::tasks::Tasks;

/// A node as a member of its cluster.
pub(crate) struct Member {
    pub(crate) id: NodeId,
    pub(crate) cluster: String,
    pub(crate) peers: Peers,
    pub(crate) near: Mutex<BTreeSet<NodeId>>,
    pub(crate) registry: Registry,
    pub(crate) healths: Healths,
    pub(crate) pinned: Arc<Pinned>,
    pub(crate) invitations: Invitations,
    /// Room for those that join at once.
    pub(crate) joins: Semaphore,
    pub(crate) tuning: Tuning,
    pub(crate) store: Store,
    pub(crate) handler: Arc<dyn Handler>,
    pub(crate) tasks: Tasks,
    pub(crate) links: Links,
    pub(crate) duplicates: Arc<Duplicates>,
    pub(crate) served: Served,
    pub(crate) reach: Reach,
    pub(crate) standing: Standing,
    pub(crate) audits: Mutex<Audits>,
    pub(crate) probe_events: mpsc::Sender<ProbeEvent>,
    pub(crate) keeping: Replication,
    pub(crate) bulk_served: Semaphore,
    pub(crate) uplink: Uplink,
    pub(crate) lists: ListCache<Piece>,
    pub(crate) requests: AtomicU64,
    pub(crate) started: Instant,
}

impl Member {
    /// Milliseconds since the start, on a clock that never jumps back.
    pub(crate) fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Queues a message. False if the peer is unknown or not connected, or too many messages wait.
    pub(crate) fn send(&self, to: NodeId, message: Message) -> bool {
        let connected = self.links.live(to, Lane::Control).is_some();
        connected && self.peers.outbox(&to).is_some_and(|outbox| outbox.try_send(message).is_ok())
    }

    /// This node's neighbours in the overlay, as it is now.
    pub(crate) fn neighbours(&self) -> BTreeSet<NodeId> {
        self.near.lock().clone()
    }

    /// The peers in the order in which to ask them for data: neighbours first, lost ones last.
    pub(crate) fn asking_order(&self) -> Vec<NodeId> {
        let neighbours = self.neighbours();
        let mut order: Vec<NodeId> = self.peers.ids().into_iter().collect();
        order.sort_by_cached_key(|peer| {
            (!self.reach.reachable(peer), asking_rank(&self.id, &neighbours, peer))
        });
        order
    }

    /// Counts a request that is sent.
    pub(crate) fn count_request(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    /// How many requests were sent since the start.
    #[cfg(test)]
    pub(crate) fn requests_sent(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        Duration::from_millis(self.tuning.request_timeout_ms)
    }

    pub(crate) fn stall_timeout(&self) -> Duration {
        Duration::from_millis(self.tuning.stall_timeout_ms)
    }
}

/// Whether a connection ended because the peer said that it leaves.
pub(crate) fn left(connection: &Connection) -> bool {
    matches!(
        connection.close_reason(),
        Some(quinn::ConnectionError::ApplicationClosed(close))
            if close.error_code == crate::net::quic::CLOSE_LEAVING
    )
}
