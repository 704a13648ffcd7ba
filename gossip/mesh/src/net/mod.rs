//! The network layer: authenticated QUIC connections to peers, and requests over them.
//!
//! A node has one UDP socket, and one connection per peer, lane and direction. [`Net`] owns these connections together
//! with what is known about each peer: its path, its reachability, and whether it is banned. It knows nothing about
//! the roster or the store.

pub(crate) mod bans;
pub mod channel;
pub mod congestion;
pub(crate) mod connection_ids;
pub mod discovery;
pub(crate) mod duplicate_log;
pub mod duplicates;
pub mod exchange;
pub mod forward;
pub mod frames;
pub mod inbound;
pub(crate) mod links;
pub mod messages;
pub mod paths;
pub mod peer_score;
pub(crate) mod peers;
pub mod protocol;
pub mod pump;
pub mod quic;
pub(crate) mod reachability;
pub mod responder;
pub mod tls;
pub(crate) mod uplink;

use std::net::UdpSocket;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quinn::{Endpoint, VarInt};
use sustain_proto::NodeId;
use sustain_proto::wire::Versions;
use sustain_proto::wire::{Lane, Message};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::config::tuning::Tuning;
use crate::config::{ClusterConfig, PathConfig, Peer};
use crate::error::StartError;
use crate::identity::random;
use crate::limits;
use crate::util::tasks::Tasks;
use bans::Bans;
use duplicates::Duplicates;
use inbound::Inbound;
use links::Links;
use paths::Paths;
use peers::Peers;
use quic::{Endpoints, SocketBuffers};
use reachability::Reachability;
use tls::Pinned;
use uplink::Uplink;

/// Receives the events of the network layer.
pub trait NetObserver: Send + Sync {
    /// A peer was banned for `time`.
    fn banned(&self, peer: NodeId, reason: &str, time: Duration);
}

/// The state of the network layer.
pub struct Net {
    pub id: NodeId,
    /// The name of the cluster.
    pub cluster: String,
    pub tuning: Tuning,
    pub tasks: Tasks,
    pub peers: Peers,
    pub(crate) pinned: Arc<Pinned>,
    pub paths: Arc<Paths>,
    pub links: Links,
    pub inbound: Inbound,
    pub duplicates: Arc<Duplicates>,
    pub reachability: Arc<Reachability>,
    pub bans: Bans,
    pub uplink: Arc<Uplink>,
    pub buffers: SocketBuffers,
    observer: Arc<dyn NetObserver>,
    requests: AtomicU64,
    started: Instant,
}

impl Net {
    /// Sets up QUIC on a bound socket. The caller accepts inbound connections from the returned endpoint.
    pub fn new(
        socket: UdpSocket,
        config: &ClusterConfig,
        paths: PathConfig,
        tasks: Tasks,
        observer: Arc<dyn NetObserver>,
    ) -> Result<(Arc<Self>, Endpoint), StartError> {
        let pinned = Arc::<Pinned>::default();
        let (uplink, reachability) = (Arc::new(Uplink::new(&config.share)), Arc::<Reachability>::default());
        let (udp, buffers) = quic::socket(socket, config)?;
        let paths = Arc::new(Paths::new(&udp, config, paths, uplink.clone())?);
        let server = quic::server_config(&config.key, pinned.clone(), &config.tuning)?;
        let endpoints = Endpoints::new(&udp, &paths, config, server.clone())?;
        let endpoint = endpoints.server.clone();
        let duplicates = Arc::new(Duplicates::new(random()?, &config.tuning));
        let net = Self {
            id: config.key.node_id(),
            cluster: config.cluster.clone(),
            tuning: config.tuning.clone(),
            tasks,
            peers: Peers::default(),
            pinned,
            links: Links::new(
                (endpoints, server),
                config,
                paths.clone(),
                reachability.clone(),
                duplicates.clone(),
                random()?,
            ),
            paths,
            inbound: Inbound::default(),
            duplicates,
            reachability,
            bans: Bans::default(),
            uplink,
            buffers,
            observer,
            requests: AtomicU64::new(0),
            started: Instant::now(),
        };
        Ok((Arc::new(net), endpoint))
    }

    /// Speaks only these wire versions from now on, and closes the connections of older ones.
    pub fn restrict(&self, versions: Versions) -> Result<(), StartError> {
        if versions == self.links.versions() {
            return Ok(());
        }
        self.links.restrict(versions, self.pinned.clone())?;
        for (peer, lane) in
            self.peers.ids().into_iter().flat_map(|peer| channel::Channel::ALL.map(|lane| (peer, lane)))
        {
            let old = self.inbound.live(peer, lane).filter(|live| protocol::version(live) < versions.least());
            old.iter().for_each(|old| old.close(quic::CLOSE_VERSION, versions.to_text().as_bytes()));
        }
        Ok(())
    }

    /// Adds a peer and starts its network tasks.
    pub(crate) fn add_peer(self: &Arc<Self>, peer: Peer) -> Result<(), StartError> {
        let id = peer.id;
        self.links.add(id)?;
        self.set_address(id, peer.address);
        self.reachability.add(id);
        let (outbox, queued) = mpsc::channel(limits::OUTBOX_MESSAGES_MAX);
        self.peers.add(peer, outbox);
        self.spawn_for(id, messages::send_messages(self.clone(), id, queued));
        self.spawn_for(id, duplicates::receive_notices(self.clone(), id));
        Ok(())
    }

    /// Removes a peer, cancels its tasks and closes its connections.
    pub(crate) fn remove_peer(self: &Arc<Self>, peer: NodeId, code: VarInt, reason: &[u8]) {
        self.peers.remove(&peer);
        self.inbound.close(peer, code, reason);
        self.links.remove(peer, code, reason);
        // The close, which may carry the peer's removal, is sent by a task and still needs the path.
        let net = self.clone();
        self.tasks.spawn(async move {
            tokio::time::sleep(Duration::from_millis(limits::PATH_NEWS_MS)).await;
            if !net.peers.contains(&peer) {
                net.paths.remove(peer);
            }
        });
        self.reachability.remove(&peer);
        self.bans.forget(&peer);
    }

    /// Starts a task that ends when the peer is removed. Drops the task if the peer is unknown.
    pub fn spawn_for(&self, peer: NodeId, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(lifetime) = self.peers.lifetime(&peer) {
            self.tasks.spawn(async move {
                lifetime.run_until_cancelled_owned(task).await;
            });
        }
    }

    /// Monotonic milliseconds since the node started.
    pub fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Queues a message. Returns false if the peer is unknown or not connected, or if its queue is full.
    pub fn send(&self, to: NodeId, message: Message) -> bool {
        let connected = self.links.live(to, Lane::Control).is_some();
        connected && self.peers.outbox(&to).is_some_and(|outbox| outbox.try_send(message).is_ok())
    }

    /// Counts an outbound request.
    pub(crate) fn count_request(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    /// The number of requests sent since the node started.
    #[cfg(any(test, feature = "testing"))]
    pub fn requests_sent(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    pub fn request_timeout(&self) -> Duration {
        Duration::from_millis(self.tuning.request_timeout_ms)
    }

    pub fn stall_timeout(&self) -> Duration {
        self.reachability.extend(Duration::from_millis(self.tuning.stall_timeout_ms))
    }
}
