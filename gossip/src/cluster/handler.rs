//! What the cluster tells the node above it.

use std::collections::BTreeSet;
use std::future::Future;
use std::num::NonZeroU16;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use sustain_proto::join::Offered;
use sustain_proto::wire::{Call, Message, Reply, Request, Response};
use sustain_proto::{NodeId, ServiceName, SnapshotId};

use crate::config::Peer;
use crate::membership::RemovedNode;
use crate::membership::driver::MembershipObserver;
use crate::net::NetObserver;
use crate::net::forward::IncomingForward;
use crate::replication::driver::ReplicationObserver;

/// A boxed future, so that [`Handler`] can be a trait object.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send + 'static>>;

/// The node above the cluster. The plain methods are called from the cluster's tasks and must return at
/// once (hand the event to a queue); the others may take their time.
pub trait Handler: Send + Sync + 'static {
    /// A one-way message came, such as a heartbeat. Probes are the cluster's own and never seen here.
    /// Messages may overtake one another.
    fn message(&self, from: NodeId, message: Message);

    /// A control request (`Poll`, `Claim`) came; the answer is sent back.
    fn control(&self, from: NodeId, request: Request) -> BoxFuture<Response>;

    /// A peer's call about a service came on the control lane; the reply is sent back.
    fn call(&self, service: ServiceName, call: Call) -> BoxFuture<Reply> {
        drop((service, call));
        Box::pin(async { Reply::NoService })
    }

    /// A peer forwards a client to this port of a service, by its number in the guest. [`IncomingForward::accept`] or
    /// [`IncomingForward::refuse`] it; the stream lives on after the future has ended, if it is kept,
    /// but a future that carries it is ended with the cluster.
    fn connect(
        &self,
        from: NodeId,
        service: ServiceName,
        guest_port: NonZeroU16,
        incoming: IncomingForward,
    ) -> BoxFuture<()>;

    /// A peer became reachable, or was lost. Every peer begins as lost. Calls for one peer come in order.
    fn peer_changed(&self, peer: NodeId, reachable: bool);

    /// A peer misbehaves, and this node has nothing to do with it for so long.
    fn shut_out(&self, peer: NodeId, reason: &str, time: Duration) {
        let _ = (peer, reason, time);
    }

    /// There are other members now: all of them but this node. What is known of one may be different, too.
    fn members_changed(&self, peers: Vec<Peer>) {
        drop(peers);
    }

    /// This node itself was removed from the cluster. No member talks to it any more.
    fn removed(&self, removed: RemovedNode) {
        drop(removed);
    }

    /// The text of the file with the cluster's secrets, for a node that joins; none if there is none here.
    fn secrets(&self) -> Option<String> {
        None
    }

    /// The services of this node's configuration, for a node that joins: without any secret.
    fn services(&self) -> Vec<Offered> {
        Vec::new()
    }

    /// Snapshots of other nodes were synced here, base first.
    fn imported(&self, snapshots: Vec<SnapshotId>);

    /// Something of these services, which others had listed, is kept for them no more: the store may let go of it.
    fn unlisted(&self, services: BTreeSet<ServiceName>) {
        let _ = services;
    }

    /// A snapshot of a line whose server is this node survives so many losses of nodes now, besides this one's; none if
    /// it does not survive even now. Called whenever that changes; of changes that come fast only for the last one.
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
}
