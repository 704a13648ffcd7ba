//! The top layer: [`Cluster`] starts the lower layers, exposes their operations, and routes inbound streams to them.

mod accept;
pub(crate) mod control;
pub(crate) mod handler;
pub(crate) mod logs;
pub(crate) mod paths;
pub(crate) mod peer_status;
mod restriction;
mod serve;
mod sites;
pub(crate) mod uploads;
mod versions;
pub(crate) mod witnesses;

use std::collections::BTreeSet;
use std::net::{SocketAddr, UdpSocket};
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use sustain_proto::join::Token;
#[cfg(test)]
use sustain_proto::wire::SnapshotSummary;
use sustain_proto::wire::{AnyRequest, Call, Lane, Message, Reply, Request, Response};
use sustain_proto::{ChunkId, Held, KeyId, NodeId, PackRef, RegionName, ServiceName, SnapshotId, Term};
use sustain_store::{SnapshotReader, Store};
use tokio_util::sync::DropGuard;

use crate::error::{ChunkError, GatherError, PurgeError};
use crate::limits;
use crate::recovery::gather;
use crate::recovery::remote::{self, RemoteSnapshot};
use crate::recovery::renamed;
use crate::recovery::report::GatherReport;
use crate::recovery::start::{self, Started};
use crate::replication::driver::{self, BranchView, Replication, ReplicationStatus, Retain};
use crate::replication::logic::Branch;
use crate::replication::logic::progress::ReplicationProgress;
use crate::transfer::{SharedProgress, Transfers};
use handler::{Handler, Observer};
use peer_status::PeerStatus;
use sustain_mesh::config::{ClusterConfig, PathConfig};
use sustain_mesh::error::{MembershipError, RequestError, StartError};
use sustain_mesh::membership::RemovedNode;
use sustain_mesh::membership::driver::health::HealthEvent;
use sustain_mesh::membership::driver::invitations::Invitee;
use sustain_mesh::membership::driver::{Membership, join_server, registry, startup};
use sustain_mesh::membership::witness::{Ports, Restriction};
use sustain_mesh::net::exchange::Exchange;
use sustain_mesh::net::forward::ForwardStream;
use sustain_mesh::net::paths::host;
use sustain_mesh::net::{Net, discovery, duplicates, exchange, forward, frames, quic};
use sustain_mesh::util::tasks::Tasks;
use sustain_mesh::util::wall_ms;

/// The layers of a running node, lowest first. Inbound streams are dispatched to them.
pub(crate) struct Layers {
    pub(crate) net: Arc<Net>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) transfers: Arc<Transfers>,
    pub(crate) replication: Arc<Replication>,
    handler: Arc<dyn Handler>,
}

/// A handle to a running cluster node. Clones share the node. If the last clone is dropped without
/// [`shutdown`](Self::shutdown), the tasks end and peers detect the loss by timeout.
#[derive(Clone)]
pub struct Cluster {
    layers: Arc<Layers>,
    address: SocketAddr,
    _stop: Arc<DropGuard>,
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Cluster({} at {})", self.layers.net.id.short(), self.address)
    }
}

impl Cluster {
    /// Starts listening and dials the peers. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// Fails if a setting is invalid or the port is unavailable.
    pub fn start(config: ClusterConfig, store: Store, handler: Arc<dyn Handler>) -> Result<Self, StartError> {
        let address = config.listen;
        let listen = |source| StartError::Listen { address, source };
        let socket = host::bind(address).map_err(listen)?;
        Self::start_on(socket, config, store, handler)
    }

    /// As [`start`](Self::start), on a socket that is already bound. This lets nodes on ephemeral ports learn one
    /// another's addresses before any of them starts.
    ///
    /// # Errors
    /// Fails if a setting is invalid or the socket is unusable.
    pub fn start_on(
        socket: UdpSocket,
        config: ClusterConfig,
        store: Store,
        handler: Arc<dyn Handler>,
    ) -> Result<Self, StartError> {
        let paths = PathConfig { addresses: vec![config.own.address.into()], ..PathConfig::default() };
        Self::start_with(socket, config, paths, store, handler)
    }

    /// As [`start_on`](Self::start_on), with further addresses and host names.
    ///
    /// # Errors
    /// As [`start_on`](Self::start_on).
    pub fn start_with(
        socket: UdpSocket,
        config: ClusterConfig,
        paths: PathConfig,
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
        let searcher = paths.discovery.clone();
        let (net, endpoint) = Net::new(socket, &config, paths, tasks, observer.clone())?;
        net.restrict(versions::admitted(config.tuning.versions, &store))?;
        // Read from disk before any task starts, so that a node that cannot start never contacts its peers.
        let state = driver::open(&config, &store)?;
        let membership =
            Membership::start(net.clone(), (roster, config.roster), invitations, observer.clone())?;
        let transfers = Transfers::new(membership.clone(), store);
        let replication = Replication::start(transfers.clone(), state, observer)?;
        let layers = Arc::new(Layers { net, membership, transfers, replication, handler });
        layers.net.tasks.spawn(accept::run(layers.clone(), endpoint));
        layers.net.tasks.spawn(versions::follow(layers.clone()));
        layers.net.tasks.spawn(discovery::run(layers.net.clone(), searcher, config.own.address, address));
        let peers = layers.net.peers.ids().len();
        tracing::info!(cluster = layers.net.cluster, node = %layers.net.id, %address, peers, "joined");
        Ok(Self { layers, address, _stop: stop })
    }

    /// This node's id.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.layers.net.id
    }

    /// The address on which this node listens.
    #[must_use]
    pub fn local_address(&self) -> SocketAddr {
        self.address
    }

    /// The status of all peers, sorted by id.
    #[must_use]
    pub fn peers(&self) -> Vec<PeerStatus> {
        peer_status::all(&self.layers)
    }

    /// The peers whose last answer was that they share no wire version with this node.
    #[must_use]
    pub fn incompatible_peers(&self) -> Vec<NodeId> {
        self.layers.net.bans.incompatible_peers()
    }

    /// All removed nodes that this node knows of.
    #[must_use]
    pub fn removed(&self) -> Vec<(NodeId, RemovedNode)> {
        self.layers.membership.registry.all_removed()
    }

    /// The member that admitted this node, if one did and is still a member.
    #[must_use]
    pub fn inviter(&self) -> Option<NodeId> {
        self.layers.membership.registry.inviter()
    }

    /// Creates an invitation that lets one node join within `valid_for`. A `holder` only stores data and receives no
    /// secrets.
    ///
    /// # Errors
    /// Fails if the invitation cannot be saved, or too many are open.
    pub async fn invite(&self, holder: bool, valid_for: Duration) -> Result<Token, MembershipError> {
        if holder {
            return self
                .invite_keyless(Restriction { is_witness: false, ports: Ports::new() }, valid_for)
                .await;
        }
        self.invite_as(Invitee::Full, valid_for).await
    }

    async fn invite_as(&self, invitee: Invitee, valid_for: Duration) -> Result<Token, MembershipError> {
        let layers = self.layers.clone();
        let valid_ms = u64::try_from(valid_for.as_millis()).unwrap_or(u64::MAX);
        let make = move || {
            let now_ms = wall_ms();
            let secret =
                layers.membership.invitations.create(invitee, now_ms, now_ms.saturating_add(valid_ms));
            join_server::update_admission(&layers.membership);
            secret
        };
        let made = self.layers.net.tasks.blocking(make).await.map_err(|_| MembershipError::Stopped)??;
        let own = self.layers.membership.registry.members().remove(&self.layers.net.id);
        let mut addresses = self.layers.net.paths.entrances(own.map_or(self.address, |own| own.address));
        addresses.truncate(sustain_proto::join::ADDRESSES_MAX);
        if addresses.len() > 1 {
            // The relays learn of the invitation from a ping, their reply and its pong.
            self.layers.net.tick_paths();
            tokio::time::sleep(self.layers.net.reachability.extend(Duration::from_millis(50))).await;
        }
        Ok(Token { inviter: self.layers.net.id, addresses, secret: made })
    }

    /// Permanently removes a node from the cluster. On return, the removal is saved and announced to the neighbours.
    ///
    /// # Errors
    /// Fails if the node is not a member or is this node, or if the roster cannot be saved.
    pub async fn remove(&self, node: NodeId) -> Result<(), MembershipError> {
        registry::remove(&self.layers.membership, node).await
    }

    /// This node's neighbours in the overlay, reachable or not.
    #[must_use]
    pub fn neighbours(&self) -> Vec<NodeId> {
        self.layers.membership.neighbours().into_iter().collect()
    }

    /// Queues a one-way message. Returns false and drops the message if the peer is unknown or not connected, or if
    /// its queue is full. True does not guarantee delivery.
    pub fn send(&self, to: NodeId, message: Message) -> bool {
        self.layers.net.send(to, message)
    }

    /// Queues a one-way message for every peer. Returns the number of peers for which it was queued.
    pub fn broadcast(&self, message: &Message) -> usize {
        self.layers.net.peers.ids().into_iter().filter(|peer| self.send(*peer, message.clone())).count()
    }

    /// Sends a request and waits for its response.
    ///
    /// # Errors
    /// Fails if the peer is unknown or unreachable, does not respond in time, or refuses.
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
            request => {
                if let Some(service) = control::service_of(&request) {
                    self.require_shared(Exchange::new(to, &request), service)?;
                }
                let response = self.until_stopped(self.layers.net.request(to, &request, timeout)).await?;
                match restriction::of(&self.layers, to) {
                    Some(restriction) if control::service_of(&request).is_some() => {
                        Ok(restriction::vet_response(response, &restriction))
                    }
                    _ => Ok(response),
                }
            }
        }
    }

    fn require_shared(
        &self,
        Exchange { to, what }: Exchange,
        service: &ServiceName,
    ) -> Result<(), RequestError> {
        if self.layers.handler.shares(to, service) {
            return Ok(());
        }
        Err(RequestError::Refused { node: to, what, reason: control::UNSHARED.to_owned() })
    }

    /// Declares this node the primary of a branch, and replicates what its store retains of the service. Call it
    /// again after every change. Returns immediately; [`Handler::level`] reports progress.
    pub fn retain(&self, retain: Retain) {
        self.layers.replication.retain(retain);
    }

    /// As [`Cluster::retain`], for the branch of a running service. Of the snapshots that the store keeps only until
    /// the next rebase, just the recent ones stay listed, which bounds the work per snapshot.
    pub fn retain_periodic(&self, retain: Retain) {
        self.layers.replication.retain_periodic(retain);
    }

    /// Replicates the files of a prepared rebase at low priority, in place of any staged before. Returns true once they
    /// survive as many losses as the branch's snapshots must, and false if this node does not publish the branch or
    /// its store is of format 1. It has no deadline. The files stay listed until [`Cluster::unstage`].
    pub async fn stage(&self, service: ServiceName, term: Term, packs: Vec<PackRef>) -> bool {
        let work = self.layers.replication.stage(Branch { service, term }, packs);
        self.layers.net.tasks.until_stopped(work).await.unwrap_or(false)
    }

    /// Stops replicating a branch's staged files. Call it when the rebase has been committed or abandoned.
    pub fn unstage(&self, service: ServiceName, term: Term) {
        self.layers.replication.unstage(Branch { service, term });
    }

    /// How far the replication of a service is behind. `None` if no snapshot of it is known, or if the replicator does
    /// not respond in time.
    pub async fn progress(&self, service: &ServiceName) -> Option<ReplicationProgress> {
        self.layers.replication.progress(service.clone()).await
    }

    /// This node's replication status, or `None` if the replicator does not respond in time.
    pub async fn keeping(&self) -> Option<ReplicationStatus> {
        self.layers.replication.status().await
    }

    /// [`ReplicationStatus::trouble`] alone, which costs nothing to look up.
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        self.layers.replication.trouble()
    }

    /// The known branches of a service, each with the snapshots that its primary has published.
    pub async fn lines(&self, service: &ServiceName) -> Vec<BranchView> {
        self.layers.replication.branches(service.clone()).await
    }

    /// The keys of the snapshots that the known branches of a service list, or `None` if the replicator does not
    /// respond in time.
    pub async fn keys_listed(&self, service: &ServiceName) -> Option<BTreeSet<KeyId>> {
        self.layers.replication.keys_listed(service.clone()).await
    }

    /// Removes a service's catalogs, snapshots, pins and fragments under these keys from this node, and refuses them
    /// from now on. After a restart, pass the keys to [`Store::ban_keys`] before the cluster starts.
    ///
    /// # Errors
    /// If the purge is not complete. Call it again.
    pub async fn purge(&self, service: ServiceName, keys: BTreeSet<KeyId>) -> Result<(), PurgeError> {
        self.layers.replication.purge(service, keys).await
    }

    /// Gathers a snapshot from other nodes into the local store. Must run inside a tokio runtime. Dropping the future
    /// cancels it.
    ///
    /// # Errors
    /// Reports which data is unavailable, and why.
    pub async fn gather(
        &self,
        id: SnapshotId,
        progress: SharedProgress,
    ) -> Result<GatherReport, GatherError> {
        let work = gather::gather(self.layers.transfers.clone(), id, progress);
        self.layers.net.tasks.until_stopped(work).await.unwrap_or(Err(GatherError::Cancelled { id }))
    }

    /// As [`Cluster::gather`], but passes a reader for [`SnapshotReader::restore_as_it_comes`] to `opened` while the
    /// packs are still arriving. `opened` is not called if little is missing, or if some pack exists only as
    /// fragments.
    ///
    /// # Errors
    /// Reports which data is unavailable, and why.
    pub async fn gather_and_read(
        &self,
        id: SnapshotId,
        progress: SharedProgress,
        opened: impl FnOnce(SnapshotReader) + Send + 'static,
    ) -> Result<GatherReport, GatherError> {
        let work = start::gather_and_read(self.layers.transfers.clone(), id, progress, Box::new(opened));
        self.layers.net.tasks.until_stopped(work).await.unwrap_or(Err(GatherError::Cancelled { id }))
    }

    /// Gathers what is needed to restore a snapshot without `lazy_regions`. The remaining data, which reachable peers
    /// hold, can be fetched by [`Cluster::fetch_chunk`] or [`Cluster::gather`]. The store lists a snapshot of format 2
    /// at once, and once this node [retains](Cluster::retain) it, fetches the rest by itself. Must run inside a tokio
    /// runtime. Dropping the future cancels it.
    ///
    /// # Errors
    /// Reports which data is unavailable, and why.
    pub async fn gather_to_start(
        &self,
        id: SnapshotId,
        lazy_regions: Vec<RegionName>,
    ) -> Result<Started, GatherError> {
        let work = start::gather_to_start(self.layers.transfers.clone(), id, lazy_regions);
        self.layers.net.tasks.until_stopped(work).await.unwrap_or(Err(GatherError::Cancelled { id }))
    }

    /// Fetches, verifies and decodes one chunk of a partially gathered snapshot. Peers that responded quickly before
    /// are asked first.
    ///
    /// # Errors
    /// Fails if no peer currently supplies the chunk.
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

    /// The snapshots of a service that its primaries have published, newest last. A snapshot that a peer reports but
    /// no primary has signed is omitted.
    pub async fn known_snapshots(&self, service: &ServiceName) -> Vec<(SnapshotId, Held)> {
        let work = gather::signed_snapshots(&self.layers.replication, self.reachable(), service);
        self.layers.net.tasks.until_stopped(work).await.unwrap_or_default()
    }

    /// The current id of a snapshot that had the id `former` before a rebase that this node has not seen. Returns
    /// `None` without a trustworthy answer.
    pub async fn renamed(&self, former: SnapshotId) -> Option<SnapshotId> {
        let work = renamed::renamed(&self.layers.replication, self.reachable(), former);
        self.layers.net.tasks.until_stopped(work).await.flatten()
    }

    /// The reachable peers, neighbours first.
    fn reachable(&self) -> Vec<NodeId> {
        let reachable = |peer: &NodeId| self.layers.net.reachability.reachable(peer);
        self.layers.membership.request_order().into_iter().filter(reachable).collect()
    }

    /// The snapshots of a service that each reachable peer reports.
    #[cfg(test)]
    pub(crate) async fn reported_snapshots(
        &self,
        service: &ServiceName,
    ) -> Vec<(NodeId, Vec<SnapshotSummary>)> {
        gather::ask_snapshots(&self.layers.transfers, self.reachable(), service.clone()).await
    }

    /// Connects to a port of a service through a peer. Dropping the stream resets it.
    ///
    /// # Errors
    /// Fails if the peer is unknown or unreachable, does not respond in time, or refuses.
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
        self.forward_as(Exchange { to, what: "a probe" }, service, Call::Probe { guest_port }).await
    }

    /// As [`Cluster::forward`], and tells the client's address.
    ///
    /// # Errors
    /// As for [`Cluster::forward`].
    pub async fn forward_from(
        &self,
        to: NodeId,
        service: ServiceName,
        guest_port: NonZeroU16,
        address: std::net::SocketAddr,
    ) -> Result<ForwardStream, RequestError> {
        let call = Call::Client { guest_port, address };
        self.forward_as(Exchange { to, what: "a client's connection" }, service, call).await
    }

    async fn forward_as(
        &self,
        exchange: Exchange,
        service: ServiceName,
        call: Call,
    ) -> Result<ForwardStream, RequestError> {
        self.until_stopped(forward::open(&self.layers.net, exchange, AnyRequest::Call(service, call))).await
    }

    /// Opens a tunnel to the gateway of a service's VM on a peer. See [`Call::Tunnel`].
    ///
    /// # Errors
    /// The peer is unknown or unreachable, speaks an older wire version, or refuses.
    pub async fn open_tunnel(
        &self,
        to: NodeId,
        service: ServiceName,
        id: u64,
    ) -> Result<ForwardStream, RequestError> {
        let (exchange, request) =
            (Exchange { to, what: "a tunnel" }, AnyRequest::Call(service, Call::Tunnel { id }));
        self.until_stopped(forward::open(&self.layers.net, exchange, request)).await
    }

    /// Opens a stream to a peer's replica of a service's checkpoint log. Its bytes go before those of clients.
    ///
    /// # Errors
    /// The peer is unknown or unreachable, speaks an older wire version, or refuses.
    pub async fn open_log(&self, to: NodeId, service: ServiceName) -> Result<ForwardStream, RequestError> {
        let exchange = Exchange { to, what: "its checkpoint log" };
        self.require_shared(exchange, &service)?;
        let open = forward::open(&self.layers.net, exchange, AnyRequest::Call(service, Call::Log));
        self.until_stopped(open).await.inspect(ForwardStream::prioritize)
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
        let exchange = Exchange { to, what: "a service call" };
        self.require_shared(exchange, &service)?;
        let reply = self.ask(exchange, AnyRequest::Call(service, call), timeout).await?;
        Ok(if restriction::of(&self.layers, to).is_some() { restriction::vet_reply(reply) } else { reply })
    }

    /// Sends a request about service definitions to a peer's [`Handler::definitions`], and returns its answer.
    ///
    /// # Errors
    /// As for [`Cluster::call`].
    pub async fn ask_definitions(
        &self,
        to: NodeId,
        request: Vec<u8>,
        timeout: Duration,
    ) -> Result<Option<Vec<u8>>, RequestError> {
        self.ask(Exchange { to, what: "service definitions" }, AnyRequest::Definitions(request), timeout)
            .await
    }

    async fn ask<T: DeserializeOwned>(
        &self,
        exchange: Exchange,
        request: AnyRequest,
        timeout: Duration,
    ) -> Result<T, RequestError> {
        let net = &self.layers.net;
        if request.lane() != Lane::Control {
            return Err(RequestError::Raw { what: exchange.what });
        }
        let work = async {
            let (mut send, mut receive) = exchange.open(net, &request).await?;
            // Fails only if the stream is already finished.
            let _ = send.finish();
            let reply = exchange.read(net, &mut receive, Lane::Control.frame_bytes_max()).await?;
            frames::take_end(&mut receive).await;
            Ok(reply)
        };
        self.until_stopped(exchange.within(net, timeout, work)).await
    }

    /// One message, with the remedy, for each member whose key two running processes use. That includes this node.
    /// A message disappears a few seconds after the copy has stopped.
    #[must_use]
    pub fn duplicate_identities(&self) -> Vec<String> {
        duplicates::describe_all(&self.layers.net)
    }

    /// Whether this process is excluded from the cluster because another one with the same key is in it.
    #[must_use]
    pub fn is_refused_as_duplicate(&self) -> bool {
        self.layers.net.duplicates.withdrawn().is_some()
    }

    /// Notifies the peers, cancels all tasks and closes the socket. Waits a bounded time for disk operations in
    /// progress. Later calls on the cluster fail.
    pub async fn shutdown(&self) {
        // Announce the departure through SWIM, so that peers need not detect it. The yield lets the packets leave
        // before the connections close.
        self.layers.membership.health_table.tell(HealthEvent::Leaving);
        tokio::task::yield_now().await;
        let endpoint = self.close_connections();
        if let Some(endpoint) = &endpoint {
            endpoint.close(quic::CLOSE_LEAVING, b"leaving");
        }
        if !self.layers.net.tasks.stop(limits::SHUTDOWN_TIMEOUT).await {
            tracing::warn!(
                cluster = self.layers.net.cluster,
                "store operations are still running at shutdown"
            );
        }
        // Close connections that were established in the meantime.
        self.close_connections();
        if let Some(endpoint) = endpoint {
            // Wait for the peers to acknowledge the close. Dead peers never will.
            drop(tokio::time::timeout(limits::SHUTDOWN_TIMEOUT, endpoint.wait_idle()).await);
        }
    }

    /// Closes all connections and prevents new dials. Only the first call returns the endpoints.
    pub(crate) fn close_connections(&self) -> Option<quic::Endpoints> {
        let endpoint = self.layers.net.links.leave();
        self.layers.net.inbound.leave();
        endpoint
    }

    /// Closes all connections at once, to simulate a crash.
    #[cfg(test)]
    pub(crate) fn crash(&self) {
        if let Some(endpoint) = self.close_connections() {
            endpoint.close(quic::CLOSE_LEAVING, b"aborted");
        }
    }

    /// The number of running tasks.
    #[cfg(test)]
    pub(crate) fn tasks_running(&self) -> usize {
        self.layers.net.tasks.running()
    }

    /// The layers behind the handle.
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
