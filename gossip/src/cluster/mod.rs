//! The handle by which a node takes part in its cluster.

mod accept;
mod control;
pub(crate) mod handler;
pub(crate) mod peer_status;
mod serve;

use std::net::{SocketAddr, UdpSocket};
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use sustain_proto::join::Token;
#[cfg(test)]
use sustain_proto::wire::SnapshotSummary;
use sustain_proto::wire::{AnyRequest, Call, Lane, Message, Reply, Request, Response};
use sustain_proto::{ChunkId, Held, NodeId, PackRef, RegionName, ServiceName, SnapshotId};
use sustain_store::{SnapshotReader, Store};

use crate::config::ClusterConfig;
use crate::error::{ChunkError, GatherError, MembershipError, RequestError, StartError};
use crate::limits;
use crate::membership::RemovedNode;
use crate::membership::driver::health::HealthEvent;
use crate::membership::driver::{Membership, join_server, registry, startup};
use crate::net::exchange::{self, Exchange};
use crate::net::forward::{self, ForwardStream};
use crate::net::{Net, duplicates, quic};
use crate::recovery::gather::{self, GatherReport};
use crate::recovery::remote::{self, RemoteSnapshot};
use crate::recovery::renamed;
use crate::recovery::start::{self, Started};
use crate::replication::driver::{self, BranchView, Replication, ReplicationStatus, Retain};
use crate::transfer::{SharedProgress, Transfers};
use crate::util::tasks::{StopOnDrop, Tasks};
use handler::{Handler, Observer};
use peer_status::PeerStatus;

/// The layers of a running node, lowest first. Inbound streams are dispatched to them.
pub(crate) struct Layers {
    pub(crate) net: Arc<Net>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) transfers: Arc<Transfers>,
    pub(crate) replication: Arc<Replication>,
    handler: Arc<dyn Handler>,
}

/// A node's part in its cluster. Clones are one and the same; when the last one is dropped without
/// [`shutdown`](Self::shutdown), the tasks end, and peers find out by themselves.
#[derive(Clone)]
pub struct Cluster {
    layers: Arc<Layers>,
    address: SocketAddr,
    _stop: Arc<StopOnDrop>,
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Cluster({} at {})", self.layers.net.id.short(), self.address)
    }
}

impl Cluster {
    /// Begins to listen, and calls the peers. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// A setting can't work, or the port can't be had.
    pub fn start(config: ClusterConfig, store: Store, handler: Arc<dyn Handler>) -> Result<Self, StartError> {
        let address = config.listen;
        let listen = |source| StartError::Listen { address, source };
        let socket = UdpSocket::bind(address).map_err(listen)?;
        Self::start_on(socket, config, store, handler)
    }

    /// As [`start`](Self::start), on a socket that is bound already: so nodes on free ports can know one
    /// another's addresses before any of them starts.
    ///
    /// # Errors
    /// A setting can't work, or the socket can't be used.
    pub fn start_on(
        socket: UdpSocket,
        config: ClusterConfig,
        store: Store,
        handler: Arc<dyn Handler>,
    ) -> Result<Self, StartError> {
        config.check()?;
        let runtime = tokio::runtime::Handle::try_current().map_err(|_| StartError::NoRuntime)?;
        let listen = config.listen;
        let address = socket.local_addr().map_err(|source| StartError::Listen { address: listen, source })?;
        let roster = startup::roster(&config, address)?;
        let invitations = startup::invitations(&config)?;
        let tasks = Tasks::new(runtime);
        let stop = Arc::new(tasks.stop_on_drop());
        let observer = Arc::new(Observer(handler.clone()));
        let (net, endpoint) = Net::new(socket, &config, tasks, observer.clone())?;
        // Read from disk before any task starts, so that a node that cannot start never contacts its peers.
        let state = driver::open(&config, &store)?;
        let membership =
            Membership::start(net.clone(), (roster, config.roster), invitations, observer.clone())?;
        let transfers = Transfers::new(membership.clone(), store);
        let replication = Replication::start(transfers.clone(), state, observer)?;
        let layers = Arc::new(Layers { net, membership, transfers, replication, handler });
        layers.net.tasks.spawn(accept::run(layers.clone(), endpoint));
        let peers = layers.net.peers.ids().len();
        tracing::info!(cluster = layers.net.cluster, node = %layers.net.id, %address, peers, "joined");
        Ok(Self { layers, address, _stop: stop })
    }

    /// This node.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.layers.net.id
    }

    /// Where this node listens.
    #[must_use]
    pub fn local_address(&self) -> SocketAddr {
        self.address
    }

    /// How all peers stand, by id.
    #[must_use]
    pub fn peers(&self) -> Vec<PeerStatus> {
        peer_status::all(&self.layers)
    }

    /// Everyone who was removed from the cluster, as far as this node has heard.
    #[must_use]
    pub fn removed(&self) -> Vec<(NodeId, RemovedNode)> {
        self.layers.membership.registry.all_removed()
    }

    /// Makes an invitation, with which one node may join for as long as it is valid. One that is to hold data only
    /// gets no secret.
    ///
    /// # Errors
    /// If it can't be kept, or too many are open.
    pub async fn invite(&self, holder: bool, valid_for: Duration) -> Result<Token, MembershipError> {
        let layers = self.layers.clone();
        let valid_ms = u64::try_from(valid_for.as_millis()).unwrap_or(u64::MAX);
        let make = move || {
            let now_ms = join_server::wall_ms();
            let secret = layers.membership.invitations.make(holder, now_ms, now_ms.saturating_add(valid_ms));
            join_server::open_door(&layers.membership);
            secret
        };
        let made = self.layers.net.tasks.blocking(make).await.map_err(|_| MembershipError::Stopped)??;
        let own = self.layers.membership.registry.members().remove(&self.layers.net.id);
        let address = own.map_or(self.address, |own| own.address);
        Ok(Token { inviter: self.layers.net.id, addresses: vec![address], secret: made })
    }

    /// Removes a node from the cluster for ever. It is kept when this returns, and told to the neighbours.
    ///
    /// # Errors
    /// It is no member, or this node itself, or the roster can't be kept.
    pub async fn remove(&self, node: NodeId) -> Result<(), MembershipError> {
        registry::remove(&self.layers.membership, node).await
    }

    /// This node's neighbours in the overlay, reachable or not.
    #[must_use]
    pub fn neighbours(&self) -> Vec<NodeId> {
        self.layers.membership.neighbours().into_iter().collect()
    }

    /// Sends a one-way message, without waiting. False if the peer is unknown or not connected, or too
    /// many messages wait for it; the message is dropped then. True does not mean that it will arrive.
    pub fn send(&self, to: NodeId, message: Message) -> bool {
        self.layers.net.send(to, message)
    }

    /// Sends a one-way message to every peer. Returns to how many it goes.
    pub fn broadcast(&self, message: &Message) -> usize {
        self.layers
            .net
            .peers
            .ids()
            .into_iter()
            .filter(|peer| self.layers.net.send(*peer, message.clone()))
            .count()
    }

    /// Sends a request and waits for its answer. A refusal is an error.
    ///
    /// # Errors
    /// Unknown or unreachable peer, no answer in time, or a refusal.
    pub async fn request(
        &self,
        to: NodeId,
        request: Request,
        timeout: Duration,
    ) -> Result<Response, RequestError> {
        match request {
            Request::GetPack { .. }
            | Request::GetGroups { .. }
            | Request::GetRanges { .. }
            | Request::Ask(_)
            | Request::Connect { .. } => Err(RequestError::Raw { what: exchange::name(&request) }),
            request => self.until_stopped(self.layers.net.request(to, &request, timeout)).await,
        }
    }

    /// Says that this node is the server of a line, and has what its store retains of the service kept by all. To be
    /// called again whenever that has changed. Returns at once; [`Handler::level`] tells what becomes of it.
    pub fn retain(&self, retain: Retain) {
        self.layers.replication.retain(retain);
    }

    /// What this node holds of what the cluster stores; none if that can't be said now.
    pub async fn keeping(&self) -> Option<ReplicationStatus> {
        self.layers.replication.status().await
    }

    /// What is known of the lines of a service: what each of their servers has kept by all.
    pub async fn lines(&self, service: &ServiceName) -> Vec<BranchView> {
        self.layers.replication.lines(service.clone()).await
    }

    /// Gathers a snapshot from the other nodes into this node's store. Must run inside a tokio runtime;
    /// dropping the future stops it.
    ///
    /// # Errors
    /// Says what can't be had, and why.
    pub async fn gather(
        &self,
        id: SnapshotId,
        progress: SharedProgress,
    ) -> Result<GatherReport, GatherError> {
        let work = gather::gather(self.layers.transfers.clone(), id, progress);
        self.layers.net.tasks.until_stopped(work).await.unwrap_or(Err(GatherError::Cancelled { id }))
    }

    /// As [`Cluster::gather`], and hands over the snapshot while its packs come, for
    /// [`SnapshotReader::restore_as_it_comes`]. That is left out where it does not pay or can't be: little is lacking,
    /// or nobody has all of it whole.
    ///
    /// # Errors
    /// Says what can't be had, and why.
    pub async fn gather_and_read(
        &self,
        id: SnapshotId,
        progress: SharedProgress,
        opened: impl FnOnce(SnapshotReader) + Send + 'static,
    ) -> Result<GatherReport, GatherError> {
        let work = start::gather_and_read(self.layers.transfers.clone(), id, progress, Box::new(opened));
        self.layers.net.tasks.until_stopped(work).await.unwrap_or(Err(GatherError::Cancelled { id }))
    }

    /// Gathers what a restore of a snapshot takes that can do without these regions at first. Everything else, which
    /// some peer that can be reached has, comes by [`Cluster::fetch_chunk`] or by [`Cluster::gather`]. Must run inside
    /// a tokio runtime; dropping the future stops it.
    ///
    /// # Errors
    /// Says what can't be had, and why.
    pub async fn gather_to_start(
        &self,
        id: SnapshotId,
        lazy_regions: Vec<RegionName>,
    ) -> Result<Started, GatherError> {
        let work = start::gather_to_start(self.layers.transfers.clone(), id, lazy_regions);
        self.layers.net.tasks.until_stopped(work).await.unwrap_or(Err(GatherError::Cancelled { id }))
    }

    /// The plain bytes of one chunk of a snapshot that is not whole here, from whichever peer has its pack. Those that
    /// were quick before are asked first; what a peer sends counts only if it is the chunk.
    ///
    /// # Errors
    /// If no peer gives it now.
    pub async fn fetch_chunk(
        &self,
        snapshot: &RemoteSnapshot,
        pack: PackRef,
        chunk: ChunkId,
    ) -> Result<Vec<u8>, ChunkError> {
        let work = remote::fetch_chunk(&self.layers.transfers, snapshot, pack, chunk);
        let stopped = || ChunkError { chunk, pack: pack.id, reason: RequestError::Stopped.to_string() };
        self.layers.net.tasks.until_stopped(work).await.unwrap_or_else(|| Err(stopped()))
    }

    /// The snapshots of a service that its servers have kept by the cluster, newest last. What a peer says it has, and
    /// no server has signed, does not count.
    pub async fn known_snapshots(&self, service: &ServiceName) -> Vec<(SnapshotId, Held)> {
        let work = gather::signed_snapshots(&self.layers.replication, self.reachable(), service);
        self.layers.net.tasks.until_stopped(work).await.unwrap_or_default()
    }

    /// The id that a snapshot has now which had this one before a rebase that this node has not seen; none if nobody
    /// says so whose word counts.
    pub async fn renamed(&self, former: SnapshotId) -> Option<SnapshotId> {
        let work = renamed::renamed(&self.layers.replication, self.reachable(), former);
        self.layers.net.tasks.until_stopped(work).await.flatten()
    }

    /// Peers that can be reached, neighbours first.
    fn reachable(&self) -> Vec<NodeId> {
        let reachable = |peer: &NodeId| self.layers.net.reach.reachable(peer);
        self.layers.membership.asking_order().into_iter().filter(reachable).collect()
    }

    /// The snapshots of a service that each reachable peer says it has.
    #[cfg(test)]
    pub(crate) async fn told_snapshots(&self, service: &ServiceName) -> Vec<(NodeId, Vec<SnapshotSummary>)> {
        gather::ask_snapshots(&self.layers.transfers, self.reachable(), service.clone()).await
    }

    /// Connects to a port of a service through a peer. Dropping the stream breaks it off.
    ///
    /// # Errors
    /// Unknown or unreachable peer, no answer in time, or a refusal.
    pub async fn forward(
        &self,
        to: NodeId,
        service: ServiceName,
        guest_port: NonZeroU16,
    ) -> Result<ForwardStream, RequestError> {
        self.until_stopped(forward::connect(&self.layers.net, to, service, guest_port)).await
    }

    /// As [`Cluster::forward`], for a health probe. A peer with wire version 4 sees an ordinary client.
    ///
    /// # Errors
    /// As for [`Cluster::forward`].
    pub async fn forward_probe(
        &self,
        to: NodeId,
        service: ServiceName,
        guest_port: NonZeroU16,
    ) -> Result<ForwardStream, RequestError> {
        let request = AnyRequest::Call(service.clone(), Call::Probe { guest_port });
        match self
            .until_stopped(forward::open(&self.layers.net, Exchange { to, what: "a probe" }, request))
            .await
        {
            Err(RequestError::Unspoken { .. }) => self.forward(to, service, guest_port).await,
            outcome => outcome,
        }
    }

    /// Sends a call on the control lane and waits for the reply.
    ///
    /// # Errors
    /// The peer is unknown or unreachable, speaks an older wire version, or does not reply in time.
    pub async fn call(
        &self,
        to: NodeId,
        service: ServiceName,
        call: Call,
        timeout: Duration,
    ) -> Result<Reply, RequestError> {
        let (net, request) = (&self.layers.net, AnyRequest::Call(service, call));
        let exchange = Exchange { to, what: "a service call" };
        if request.lane() != Lane::Control {
            return Err(RequestError::Raw { what: exchange.what });
        }
        let work = async {
            let (mut send, mut receive) = exchange.open(net, &request).await?;
            // Fails only on a stream that is finished already.
            let _ = send.finish();
            exchange.read(net, &mut receive, Lane::Control.frame_bytes_max()).await
        };
        self.until_stopped(exchange.within(timeout, work)).await
    }

    /// One message, with the remedy, for each member whose key two running processes use. That includes this node.
    /// A message disappears a few seconds after the copy has stopped.
    #[must_use]
    pub fn duplicate_identities(&self) -> Vec<String> {
        duplicates::describe_all(&self.layers.net)
    }

    /// Whether this process stays out of the cluster because another one with the same key is in it.
    #[must_use]
    pub fn is_refused_as_duplicate(&self) -> bool {
        self.layers.net.duplicates.withdrawn().is_some()
    }

    /// Leaves the cluster: tells the peers, ends all tasks, and closes the socket. Work with the disk that
    /// is under way is waited for, for a while. What is asked of the cluster afterwards fails.
    pub async fn shutdown(&self) {
        // So that the others need not find out. What it sends leaves before the farewell.
        self.layers.membership.healths.tell(HealthEvent::Leaving);
        tokio::task::yield_now().await;
        let endpoint = self.say_goodbye();
        if let Some(endpoint) = &endpoint {
            endpoint.close(quic::CLOSE_LEAVING, b"leaving");
        }
        if !self.layers.net.tasks.stop(limits::SHUTDOWN_TIMEOUT).await {
            tracing::warn!(
                cluster = self.layers.net.cluster,
                "store operations are still running at shutdown"
            );
        }
        // What was dialled or admitted meanwhile.
        self.say_goodbye();
        if let Some(endpoint) = endpoint {
            // Until the peers have heard; those that are gone never will.
            drop(tokio::time::timeout(limits::SHUTDOWN_TIMEOUT, endpoint.wait_idle()).await);
        }
    }

    /// Tells the peers, and lets nobody dial any more. The endpoint is the first caller's.
    pub(crate) fn say_goodbye(&self) -> Option<quinn::Endpoint> {
        let endpoint = self.layers.net.links.leave();
        self.layers.net.served.leave();
        endpoint
    }

    /// Ends all connections at once, as if the node had died right here.
    #[cfg(test)]
    pub(crate) fn break_off(&self) {
        if let Some(endpoint) = self.say_goodbye() {
            endpoint.close(quic::CLOSE_LEAVING, b"aborted");
        }
    }

    /// How many tasks there are.
    #[cfg(test)]
    pub(crate) fn tasks_running(&self) -> usize {
        self.layers.net.tasks.running()
    }

    /// What is behind the handle.
    #[cfg(test)]
    pub(crate) fn layers(&self) -> &Arc<Layers> {
        &self.layers
    }

    pub(crate) async fn until_stopped<T>(
        &self,
        work: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        self.layers.net.tasks.until_stopped(work).await.unwrap_or(Err(RequestError::Stopped))
    }
}
