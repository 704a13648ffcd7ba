//! Paths to peers: direct where possible, and through a relaying member otherwise.
//!
//! QUIC dials a peer at a virtual address that never changes. The `socket` asks the `router` where such a packet goes,
//! and the `finder` keeps the router up to date, so connections survive a change of path. This file drives the finder.

pub mod echo;
mod finder;
mod frame;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
pub mod host;
mod probe;
mod router;
mod socket;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{AsyncUdpSocket, Connection};
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::Ed25519KeyPair;
use serde::Serialize;
use sustain_proto::NodeId;
use sustain_proto::address::{Address, placeholder};
use sustain_proto::wire::Lane;
use tokio::sync::mpsc;

use crate::config::{ClusterConfig, PathConfig};
use crate::error::StartError;
use crate::limits;
use crate::net::Net;
use crate::net::uplink::Uplink;
use echo::PacketSizes;
use finder::{Finder, Hints, PathAction};
pub use frame::Side;
use frame::{HopKey, Virtual, short};
use probe::Probe;
use router::{Route, Router};
use socket::{EndpointSocket, ReceivedProbe, Socket};

/// The path to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum Path {
    /// Packets go to this address.
    Direct(SocketAddr),
    /// Packets go through a member.
    Relayed {
        /// That member.
        relay: NodeId,
        /// Whether no other member is known to relay to the peer.
        is_sole: bool,
    },
}

/// The paths to all peers.
pub struct Paths {
    socket: Arc<Socket>,
    finder: Mutex<Finder>,
    key: Ed25519KeyPair,
    config: PathConfig,
    /// The address or host name of each peer that the configuration lists.
    configured: BTreeMap<NodeId, Address>,
    /// Addresses from an earlier run, until their peer is added.
    remembered: Mutex<BTreeMap<NodeId, Vec<Address>>>,
    /// The members, this node included, whose addresses are being looked up.
    looking_up: Mutex<BTreeSet<NodeId>>,
    probes: Mutex<Option<mpsc::Receiver<ReceivedProbe>>>,
}

/// The address at which QUIC dials a peer.
pub(crate) fn dial_address(peer: NodeId) -> SocketAddr {
    Virtual::Peer(short(peer)).address()
}

/// The IP address of a node that asks to join, as far as it is known.
pub(crate) fn joiner_ip(node: NodeId, remote: SocketAddr) -> IpAddr {
    match Virtual::of(remote) {
        None => remote.ip(),
        Some(Virtual::Guest { guest, .. }) if !frame::guest_ip(guest).is_unspecified() => {
            frame::guest_ip(guest).into()
        }
        Some(_) => placeholder(node.as_bytes()),
    }
}

impl Paths {
    pub(crate) fn new(
        udp: &Arc<dyn AsyncUdpSocket>,
        cluster: &ClusterConfig,
        config: PathConfig,
        uplink: Arc<Uplink>,
    ) -> Result<Self, StartError> {
        let (me, (sender, probes)) = (cluster.key.node_id(), mpsc::channel(limits::PATH_PROBES_QUEUED_MAX));
        let socket = Socket::new(udp, Router::new(me, config.relay), sender, uplink);
        let socket = socket.map_err(|source| StartError::Listen { address: cluster.listen, source })?;
        let mut seed = [0; 32];
        SystemRandom::new().fill(&mut seed).map_err(|_| StartError::Random)?;
        let names = config.addresses.iter().filter(|address| address.ip().is_none());
        let names = names.take(sustain_proto::limits::NODE_HOST_NAMES_MAX).cloned().collect();
        let mut finder = Finder::new(me, names, cluster.tuning.probe_interval_ms, seed);
        finder.surveyed(host::own_addresses(&config.addresses, &[], socket.local));
        let mut configured: BTreeMap<NodeId, Address> =
            cluster.peers.iter().map(|peer| (peer.id, peer.address.into())).collect();
        configured.extend(config.host_names.clone());
        Ok(Self {
            socket: Arc::new(socket),
            finder: Mutex::new(finder),
            key: cluster.key.pair().ok_or(StartError::Random)?,
            config,
            configured,
            remembered: Mutex::default(),
            looking_up: Mutex::default(),
            probes: Mutex::new(Some(probes)),
        })
    }

    /// The socket for one of the two QUIC endpoints.
    pub(crate) fn endpoint_socket(
        &self,
        udp: Arc<dyn AsyncUdpSocket>,
        side: Side,
    ) -> Arc<dyn AsyncUdpSocket> {
        Arc::new(EndpointSocket { udp, socket: self.socket.clone(), side })
    }

    /// The bytes of all packets that this node has sent.
    pub fn sent_bytes(&self) -> u64 {
        self.socket.sent_bytes.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Takes the addresses of an earlier run. Call it before the peers are added.
    pub(crate) fn recall(&self, remembered: BTreeMap<NodeId, Vec<Address>>) {
        *self.remembered.lock() = remembered;
    }

    /// The addresses to try after a restart.
    pub(crate) fn remembered(&self) -> BTreeMap<NodeId, Vec<Address>> {
        self.finder.lock().remembered()
    }

    pub(crate) fn remove(&self, peer: NodeId) {
        let mut finder = self.finder.lock();
        finder.remove_peer(peer);
        self.socket.router.lock().remove(peer);
    }

    /// Records that a peer has answered a membership probe.
    pub(crate) fn confirm(&self, peer: NodeId) {
        self.finder.lock().confirm(peer, self.socket.now_ms());
    }

    /// Takes the addresses that a search of the LAN has found for a peer.
    pub(crate) fn discovered(&self, peer: NodeId, addresses: Vec<SocketAddr>) {
        self.finder.lock().discovered(peer, addresses);
    }

    /// Tells the relays whether to pass joining nodes on to this one.
    pub(crate) fn set_inviting(&self, is_inviting: bool) {
        self.finder.lock().set_inviting(is_inviting);
    }

    /// Authenticates relayed packets with a key from a control connection, until the guard is dropped.
    pub fn authenticate(&self, peer: NodeId, side: Side, connection: &Connection) -> HopGuard<'_> {
        let mut key = HopKey::default();
        let key =
            connection.export_keying_material(&mut key, b"EXPORTER-sustain-relay", b"").ok().map(|()| key);
        if let Some(slot) = self.socket.router.lock().key(peer, side) {
            *slot = key;
        }
        HopGuard { paths: self, peer, side, key }
    }

    /// The selected path to each peer. It may have stopped working.
    pub fn selected(&self) -> BTreeMap<NodeId, Path> {
        let finder = self.finder.lock();
        let paths =
            finder.selected(self.socket.now_ms()).filter_map(|(peer, selection)| match selection.route? {
                Route::Direct(address) => Some((peer, Path::Direct(address))),
                Route::Relay(relay) => Some((peer, Path::Relayed { relay, is_sole: selection.is_sole })),
            });
        paths.collect()
    }

    /// The pairs of members that reach each other only through this node.
    pub fn dependants(&self) -> Vec<(NodeId, NodeId)> {
        self.socket.router.lock().dependants(self.socket.now_ms())
    }

    /// The number of peers to which joining nodes are passed on.
    #[cfg(any(test, feature = "testing"))]
    pub fn inviters(&self) -> usize {
        self.socket.router.lock().inviters.len()
    }

    pub fn client_addresses(&self, node: NodeId) -> Vec<IpAddr> {
        self.finder.lock().client_addresses(node)
    }

    /// The addresses at which a new node may reach this one, best first.
    pub fn entrances(&self, listed: SocketAddr) -> Vec<SocketAddr> {
        self.finder.lock().entrances(listed, self.socket.now_ms())
    }

    /// The real address behind one that QUIC reports: the relay's, if there is one.
    pub(crate) fn real(&self, address: SocketAddr) -> SocketAddr {
        self.socket.router.lock().outgoing(address).map_or(address, |hop| hop.address)
    }

    /// A peer's path or its addresses, for error messages.
    pub(crate) fn describe(&self, peer: NodeId) -> String {
        match (self.socket.router.lock().outgoing(dial_address(peer)), self.config.host_names.get(&peer)) {
            (Some(hop), _) if hop.header.is_some() => format!("the relay at {}", hop.address),
            (_, Some(name)) => name.to_string(),
            (Some(hop), None) => hop.address.to_string(),
            (None, None) => "any known address".to_owned(),
        }
    }
}

/// Withdraws a hop key when its connection ends.
pub struct HopGuard<'a> {
    paths: &'a Paths,
    peer: NodeId,
    side: Side,
    key: Option<HopKey>,
}

impl Drop for HopGuard<'_> {
    fn drop(&mut self) {
        // A newer connection may have replaced the key.
        if let Some(slot) =
            self.paths.socket.router.lock().key(self.peer, self.side).filter(|it| **it == self.key)
        {
            *slot = None;
        }
    }
}

impl Net {
    /// Adds a peer's path, or changes its address in the roster.
    pub(crate) fn set_address(self: &Arc<Self>, peer: NodeId, listed: SocketAddr) {
        let remembered = self.paths.remembered.lock().remove(&peer).unwrap_or_default();
        let hints = Hints { configured: self.paths.configured.get(&peer).cloned(), remembered };
        self.with_finder(None, |finder, now_ms| finder.set_peer(peer, listed, hints, now_ms));
    }

    /// Starts the rounds of pings that are due. The prober calls it, which saves a timer.
    pub fn tick_paths(self: &Arc<Self>) {
        let caller =
            |peer| self.inbound.live(peer, Lane::Control).map(|connection| connection.remote_address());
        self.with_finder(None, |finder, now_ms| finder.tick(now_ms, caller));
    }

    /// Tests the path to a peer with large and small echoes. It needs no connection.
    pub async fn packet_sizes(self: &Arc<Self>, peer: NodeId) -> PacketSizes {
        let began_ms = self.paths.socket.now_ms();
        let mut sizes = PacketSizes::Unknown;
        for _ in 0..limits::ECHO_ROUNDS {
            self.with_finder(None, |finder, now_ms| finder.echo(peer, now_ms));
            tokio::time::sleep(Duration::from_millis(limits::ECHO_INTERVAL_MS)).await;
            sizes = self.paths.finder.lock().echoes(peer).judge(began_ms, self.paths.socket.now_ms());
            if sizes == PacketSizes::Sufficient {
                break;
            }
        }
        sizes
    }

    /// Handles path probes until the cluster stops.
    pub(crate) async fn receive_probes(self: Arc<Self>) {
        let Some(mut probes) = self.paths.probes.lock().take() else { return };
        while let Some(ReceivedProbe { route, bytes, local }) = probes.recv().await {
            let is_wanted = |probe: &Probe| self.paths.finder.lock().wants(probe);
            if let Some(probe) = Probe::open(&bytes, is_wanted) {
                self.with_finder(local, |finder, now_ms| finder.probe(route, probe, now_ms));
            }
        }
    }

    /// Gives the finder an event, and carries out its actions. Answers to a probe leave from the address `local`.
    fn with_finder(self: &Arc<Self>, local: Option<IpAddr>, event: impl FnOnce(&mut Finder, u64)) {
        let Paths { socket, finder, key, .. } = &*self.paths;
        let mut finder = finder.lock();
        event(&mut finder, socket.now_ms());
        let actions = finder.actions();
        // The finder stays locked, so that the router receives its selections in order.
        for action in &actions {
            if let PathAction::Select(peer, selection) = action {
                socket.router.lock().select(*peer, *selection);
            }
        }
        drop(finder);
        for action in actions {
            match action {
                // A process that is refused as a duplicate must not attract the original's traffic.
                PathAction::Send(..) if self.duplicates.withdrawn().is_some() => {}
                PathAction::Send(route, probe) => {
                    let hop = socket.router.lock().along(probe.to, route);
                    if let Some((hop, datagram)) = hop.and_then(|hop| Some((hop, probe.seal(key)?))) {
                        socket.send_packet(hop, &datagram, local);
                    }
                }
                PathAction::Select(peer, selection) if selection.is_proven => {
                    tracing::debug!(peer = %peer.short(), route = ?selection.route, "path selected");
                }
                PathAction::Select(..) => {}
                PathAction::Resolve(peer, names) => self.look_up(peer, names),
                PathAction::Survey => self.look_up(self.id, self.paths.config.addresses.clone()),
            }
        }
    }

    /// Resolves the names of a peer or of this node, unless an earlier lookup is still running.
    fn look_up(self: &Arc<Self>, node: NodeId, names: Vec<Address>) {
        if !self.paths.looking_up.lock().insert(node) {
            return;
        }
        let net = self.clone();
        self.tasks.spawn(async move {
            let resolved = host::resolve(&names).await;
            net.paths.looking_up.lock().remove(&node);
            if node == net.id {
                net.paths.socket.forget_lost_addresses();
                let own = host::own_addresses(&names, &resolved, net.paths.socket.local);
                net.with_finder(None, |finder, _| finder.surveyed(own));
            } else {
                net.with_finder(None, |finder, now_ms| finder.resolved(node, resolved, now_ms));
            }
        });
    }
}
