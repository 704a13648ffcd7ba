//! The callbacks from the cluster to the node that embeds it.

use std::collections::BTreeSet;
use std::future::Future;
use std::num::NonZeroU16;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use sustain_mesh::config::Peer;
use sustain_mesh::membership::RemovedNode;
use sustain_mesh::membership::driver::MembershipObserver;
use sustain_mesh::membership::driver::copies::SecretFile;
use sustain_mesh::net::NetObserver;
use sustain_mesh::net::forward::IncomingForward;
use sustain_proto::join::Offered;
use sustain_proto::wire::{Call, Message, Reply, Request, Response};
use sustain_proto::{InputPart, NodeId, ServiceName, SnapshotId};

use crate::replication::driver::ReplicationObserver;

/// A boxed future, so that [`Handler`] can be a trait object.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send + 'static>>;

/// The node that embeds the cluster. Synchronous methods are called from the cluster's tasks and must return
/// immediately, for example by queueing the event. Methods that return a future may take longer.
pub trait Handler: Send + Sync + 'static {
    /// Receives a one-way message, such as a heartbeat. Messages may arrive out of order. The cluster handles probes
    /// itself.
    fn message(&self, from: NodeId, message: Message);

    /// Handles a control request (`Poll`, `Claim`) and returns the response.
    fn control(&self, from: NodeId, request: Request) -> BoxFuture<Response>;

    /// Handles a peer's call about a service and returns the reply.
    fn call(&self, from: NodeId, service: ServiceName, call: Call) -> BoxFuture<Reply> {
        drop((from, service, call));
        Box::pin(async { Reply::NoService })
    }

    /// Answers a [`Call::Hosting`] from a member without the cluster's secret. It must change nothing.
    fn describe_host(&self, question: Vec<u8>) -> BoxFuture<Reply> {
        drop(question);
        Box::pin(async { Reply::NoService })
    }

    /// Answers a peer's [`Cluster::ask_definitions`](crate::Cluster::ask_definitions).
    fn definitions(&self, from: NodeId, request: Vec<u8>) -> BoxFuture<Option<Vec<u8>>> {
        drop((from, request));
        Box::pin(async { None })
    }

    /// Whether a peer means the same service by this name as this node does. If not, its heartbeats are dropped, and
    /// control requests and calls about the service are refused in both directions.
    fn shares(&self, peer: NodeId, service: &ServiceName) -> bool {
        let _ = (peer, service);
        true
    }

    /// Whether a peer's copy of a service counts towards durability. If not, its reports are dropped.
    fn protects(&self, peer: NodeId, service: &ServiceName) -> bool {
        let _ = (peer, service);
        true
    }

    /// Whether a service's snapshots are durable only if they survive the loss of this node's failure domain. It is
    /// asked at each [`Cluster::retain`](crate::Cluster::retain), and ignored while no member is outside the domain.
    fn needs_other_site(&self, service: &ServiceName) -> bool {
        let _ = service;
        false
    }

    /// Handles a client that a peer forwards to a guest port of a service. Call [`IncomingForward::accept`] or
    /// [`IncomingForward::refuse`]. The stream may outlive the future, but the future is cancelled when the cluster
    /// stops.
    fn connect(
        &self,
        from: NodeId,
        service: ServiceName,
        guest_port: NonZeroU16,
        incoming: IncomingForward,
    ) -> BoxFuture<()>;

    /// Serves a peer's [`Cluster::open_log`](crate::Cluster::open_log), as [`Handler::connect`] serves a client.
    fn log(&self, from: NodeId, service: ServiceName, incoming: IncomingForward) -> BoxFuture<()> {
        drop((from, service));
        Box::pin(incoming.refuse("this node keeps no checkpoint logs"))
    }

    /// Serves a peer's [`Cluster::open_tunnel`](crate::Cluster::open_tunnel), as [`Handler::connect`] serves a client.
    fn tunnel(
        &self,
        from: NodeId,
        service: ServiceName,
        id: u64,
        incoming: IncomingForward,
    ) -> BoxFuture<()> {
        drop((from, service, id));
        Box::pin(incoming.refuse("this node runs no services"))
    }

    /// Receives a part of an upload into a guest.
    fn input(
        &self,
        from: NodeId,
        service: ServiceName,
        part: InputPart,
        incoming: IncomingForward,
    ) -> BoxFuture<()> {
        drop((from, service, part));
        Box::pin(incoming.refuse("this node runs no services"))
    }

    /// A peer became reachable or unreachable. Every peer starts as unreachable. Calls for one peer arrive in order.
    fn peer_changed(&self, peer: NodeId, reachable: bool);

    /// A peer was banned for `time` because it violated the protocol.
    fn shut_out(&self, peer: NodeId, reason: &str, time: Duration) {
        let _ = (peer, reason, time);
    }

    /// The set of members or their details changed. `peers` lists all members except this node.
    fn members_changed(&self, peers: Vec<Peer>) {
        drop(peers);
    }

    /// This node was removed from the cluster. No member will talk to it again.
    fn removed(&self, removed: RemovedNode) {
        drop(removed);
    }

    /// The contents of the cluster's secrets file, for a joining node, or `None` if this node has none.
    fn secrets(&self) -> Option<String> {
        None
    }

    /// This node's secret files as they are now, for a removed node that asks whether it may erase its own.
    fn secret_files(&self) -> Vec<SecretFile> {
        Vec::new()
    }

    /// The services in this node's configuration, without secrets, for a joining node.
    fn services(&self) -> Vec<Offered> {
        Vec::new()
    }

    /// Snapshots of other nodes were synced to the local store, base first.
    fn imported(&self, snapshots: Vec<SnapshotId>);

    /// The catalogs of these services no longer list some data that was stored for other nodes, so the store may
    /// prune it.
    fn unlisted(&self, services: BTreeSet<ServiceName>) {
        let _ = services;
    }

    /// Reports how many node losses, in addition to this node, a snapshot survives. `None` means that other nodes
    /// cannot restore it yet.
    ///
    /// Called on every change, for branches whose primary is this node. Rapid changes are coalesced. It is also called
    /// when [`Cluster::site_copies`](crate::Cluster::site_copies) changes for the snapshot.
    fn level(&self, service: ServiceName, snapshot: SnapshotId, level: Option<u32>);
}

/// Passes the events of the layers to a [`Handler`].
pub(super) struct Observer(pub(super) Arc<dyn Handler>);

impl NetObserver for Observer {
    fn banned(&self, peer: NodeId, reason: &str, time: Duration) {
        self.0.shut_out(peer, reason, time);
    }
}

impl MembershipObserver for Observer {
    fn peer_changed(&self, peer: NodeId, reachable: bool) {
        self.0.peer_changed(peer, reachable);
    }

    fn members_changed(&self, peers: Vec<Peer>) {
        self.0.members_changed(peers);
    }

    fn removed(&self, removed: RemovedNode) {
        self.0.removed(removed);
    }

    fn secrets(&self) -> Option<String> {
        self.0.secrets()
    }

    fn services(&self) -> Vec<Offered> {
        self.0.services()
    }
}

impl ReplicationObserver for Observer {
    fn imported(&self, snapshots: Vec<SnapshotId>) {
        self.0.imported(snapshots);
    }

    fn unlisted(&self, services: BTreeSet<ServiceName>) {
        self.0.unlisted(services);
    }

    fn level(&self, service: ServiceName, snapshot: SnapshotId, level: Option<u32>) {
        self.0.level(service, snapshot, level);
    }

    fn needs_other_site(&self, service: &ServiceName) -> bool {
        self.0.needs_other_site(service)
    }
}
