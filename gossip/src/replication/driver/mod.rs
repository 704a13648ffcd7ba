//! Drives the [`Replicator`]. One task owns it, and turns its actions into messages, transfers and disk jobs.
//!
//! ```text
//!   members ──┐                             ┌─▶ messages: to other replicators
//!   messages ─┼─▶ event_loop ─▶ actions ────┼─▶ download, upload: bytes of parts
//!   store ────┘      ▲                      ├─▶ disk_jobs: sync, build and remove parts
//!                    └────── results ───────┴─▶ levels: durability, for the observer
//! ```
//!
//! *Records* (the claim and the catalogs) are persisted before any later action runs, except for actions that make no
//! node rely on this one (see `persistence`). Every queue is bounded. Messages that do not fit are dropped, which the
//! replicator tolerates.

pub(crate) mod auditor;
mod disk_errors;
mod disk_jobs;
mod disk_queue;
mod download;
mod event_loop;
mod levels;
mod link_speed;
mod member_changes;
pub(crate) mod messages;
mod pending_requests;
mod persistence;
pub(crate) mod reproduction;
mod retention;
mod signing;
mod staging;
mod status;
mod upload;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sustain_proto::wire::Ask;
use sustain_proto::{KeyId, NodeId, PackRef, ServiceName, SnapshotId, Term};
use sustain_store::Store;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

pub use retention::Retain;
pub use status::{BranchView, NewestKept, ReplicationStatus, SnapshotLevel};
pub(crate) use upload::serve_ask;

use crate::error::PurgeError;
use crate::limits;
use crate::replication::audit::Audits;
use crate::replication::logic::codec::Frame;
use crate::replication::logic::progress::ReplicationProgress;
use crate::replication::logic::{
    Action, Branch, Catalog, Claimed, Entry, Event, OverlayCache, Part, Replicator, ReplicatorConfig,
    SiteCopies,
};
use crate::replication::storage::{
    PartList, PartReceiver, ReadList, ReplicaStore, ReplicaStoreError, SyncReport,
};
use crate::transfer::Transfers;
use pending_requests::Decision;
use signing::KeySigner;
use sustain_mesh::config::ClusterConfig;
use sustain_mesh::error::StartError;
use sustain_mesh::identity::random;
use sustain_mesh::membership::driver::Membership;
use sustain_mesh::net::Net;
use sustain_mesh::util::wall_ms;

/// The directory inside the store that holds the node's claim and the catalogs.
const STATE_DIRECTORY: &str = "keeping";

/// Receives the events of the replication layer.
pub(crate) trait ReplicationObserver: Send + Sync {
    /// Snapshots of other nodes were synced to this node's store, base first.
    fn imported(&self, snapshots: Vec<SnapshotId>);
    /// The catalogs of these services no longer list some data, so the store may prune it.
    fn unlisted(&self, services: BTreeSet<ServiceName>);
    /// The number of node losses that a snapshot survives has changed.
    fn level(&self, service: ServiceName, snapshot: SnapshotId, level: Option<u32>);
    /// Whether a service's snapshots must survive the loss of this node's site.
    fn needs_other_site(&self, service: &ServiceName) -> bool;
}

/// An input of the event loop.
enum Input {
    /// A local event.
    Event(Event),
    /// A peer's message, with its share of the queue's byte budget.
    Message { from: NodeId, frame: Frame, _budget: OwnedSemaphorePermit },
    /// A peer requests bytes.
    Asked { from: NodeId, ask: Ask, answer: oneshot::Sender<Decision> },
    /// A download needs a part opened, with this group list.
    Open { part: Part, list: PartList, answer: oneshot::Sender<Opened> },
    /// A disk job finished.
    JobFinished(JobResult),
    /// The retained snapshots of a service were read from the store.
    Listed { retain: Retain, staged: Option<Arc<[PackRef]>>, listed: Option<Listed> },
    /// Sets a branch's staged packs, with a waiter for their durability.
    Stage(Branch, Vec<PackRef>, oneshot::Sender<()>),
    /// A query for the progress of a service.
    Progress(ServiceName, oneshot::Sender<Option<ReplicationProgress>>),
    /// A query for the status.
    Status(oneshot::Sender<ReplicationStatus>),
    /// A query for the acknowledgements of this node's branches, and for the replica store.
    Acknowledgements(oneshot::Sender<(Claimed, Arc<ReplicaStore>)>),
    /// A query for the branches of a service.
    Branches(ServiceName, oneshot::Sender<Vec<BranchView>>),
    /// A service that is being purged, the keys of all purged services, and a query for the replica store.
    Purged(ServiceName, BTreeSet<KeyId>, oneshot::Sender<Arc<ReplicaStore>>),
    /// A query for the catalogs of a service.
    Catalogs(ServiceName, oneshot::Sender<Vec<Arc<Catalog>>>),
}

/// The retained snapshots, and their parts that are missing locally.
type Listed = (Vec<Entry>, Vec<Part>);

type Opened = Result<Arc<PartReceiver>, ReplicaStoreError>;

/// The result of a disk job.
enum JobResult {
    Synced { asked: Vec<Part>, report: SyncReport },
    Made(Part, Result<(), ReplicaStoreError>),
    Dropped(Vec<Part>),
    Checked { lost: Vec<Part>, report: SyncReport },
    Released(SyncReport),
    Lists(Vec<ReadList>),
    Opened(Part, Opened, oneshot::Sender<Opened>),
    Recorded(persistence::Recorded),
    NotRecorded(Vec<Action>),
}

/// The shared state of the replication layer, and the handle to its event loop.
pub(crate) struct Replication {
    pub(crate) net: Arc<Net>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) transfers: Arc<Transfers>,
    pub(crate) audits: Mutex<Audits>,
    pub(crate) reproducer: reproduction::Reproducer,
    observer: Arc<dyn ReplicationObserver>,
    local: mpsc::Sender<Input>,
    messages: mpsc::Sender<Input>,
    /// Bounds the bytes of queued messages.
    budget: Arc<Semaphore>,
    retains: Mutex<BTreeMap<(ServiceName, Term), Retain>>,
    /// The branches of running services.
    periodic: Mutex<BTreeSet<Branch>>,
    /// The branches whose staged packs are to be removed.
    unstaged: Mutex<BTreeSet<Branch>>,
    retain_changed: Notify,
    outboxes: Mutex<BTreeMap<NodeId, mpsc::Sender<Frame>>>,
    levels: levels::Levels,
    /// Updated before the levels that depend on it are delivered.
    site_copies: Mutex<BTreeMap<ServiceName, SiteCopies>>,
    /// The peers whose storage limit keeps them from holding their share of this primary's data.
    capped: Mutex<BTreeSet<NodeId>>,
    disk_errors: disk_errors::DiskErrors,
    /// Stops the replicator's clock, so that a test can prove that progress depends on no timer.
    #[cfg(test)]
    pub(crate) is_time_frozen: std::sync::atomic::AtomicBool,
}

/// The receiving ends of the event loop's queues.
struct Inbox {
    local: mpsc::Receiver<Input>,
    messages: mpsc::Receiver<Input>,
}

/// Opens the replica store and restores the replicator from it.
pub(crate) fn open(config: &ClusterConfig, store: &Store) -> Result<(Replicator, ReplicaStore), StartError> {
    let directory = store.path().join(STATE_DIRECTORY);
    let (replicas, kept) = ReplicaStore::open(store.clone(), config.key.node_id(), &directory)
        .map_err(|error| StartError::Depot(Box::new(error)))?;
    let settings = ReplicatorConfig {
        degree: config.tuning.neighbours,
        hold_off_ms: config.tuning.hold_off_ms,
        upload_bytes_per_second: config.share.upload_bytes_per_second,
        storage_bytes_max: config.share.storage_bytes.unwrap_or(u64::MAX),
        ..ReplicatorConfig::default()
    };
    let incarnation = wall_ms();
    let signer = Arc::new(KeySigner::new(&config.key)?);
    let me = config.key.node_id();
    let mut replicator = Replicator::new(me, settings, OverlayCache::default(), incarnation, kept, signer);
    replicator.set_purged_keys(store.banned_keys());
    replicator.set_unimported(replicas.unimported());
    // Their stored parts are among the persisted ones.
    replicas.all_lists().into_iter().for_each(|(id, packs)| replicator.add_list(id, packs, Vec::new()));
    Ok((replicator, replicas))
}

impl Replication {
    /// Starts the event loop and the auditor, with the state from [`open`].
    pub(crate) fn start(
        transfers: Arc<Transfers>,
        state: (Replicator, ReplicaStore),
        observer: Arc<dyn ReplicationObserver>,
    ) -> Result<Arc<Self>, StartError> {
        let (local, local_inbox) = mpsc::channel(limits::KEEPER_EVENTS_MAX);
        let (messages, message_inbox) = mpsc::channel(limits::KEEPER_EVENTS_MAX);
        let replication = Arc::new(Self {
            net: transfers.net.clone(),
            membership: transfers.membership.clone(),
            transfers,
            audits: Mutex::new(Audits::new(StdRng::seed_from_u64(random()?))),
            reproducer: reproduction::Reproducer::default(),
            observer,
            local,
            messages,
            budget: Arc::new(Semaphore::new(limits::KEEPER_MESSAGES_BYTES_MAX)),
            retains: Mutex::default(),
            periodic: Mutex::default(),
            unstaged: Mutex::default(),
            retain_changed: Notify::new(),
            outboxes: Mutex::default(),
            levels: levels::Levels::default(),
            site_copies: Mutex::default(),
            capped: Mutex::default(),
            disk_errors: disk_errors::DiskErrors::default(),
            #[cfg(test)]
            is_time_frozen: Default::default(),
        });
        let inbox = Inbox { local: local_inbox, messages: message_inbox };
        let seed = StdRng::seed_from_u64(random()?);
        replication.net.tasks.spawn(auditor::run(replication.clone()));
        replication.net.tasks.spawn(event_loop::run(replication.clone(), inbox, state, seed));
        Ok(replication)
    }

    /// Queues a message, or drops it if the queue is full or the peer is unknown. The first message for a peer starts
    /// the task that sends to it.
    pub(crate) fn post(&self, to: &NodeId, message: impl Into<Frame>) {
        let mut outboxes = self.outboxes.lock();
        if outboxes.get(to).is_none_or(mpsc::Sender::is_closed) {
            // Removing a peer ends its task, which closes its outbox.
            outboxes.retain(|_, outbox| !outbox.is_closed());
            let (outbox, queued) = mpsc::channel(limits::KEEPER_OUTBOX_MAX);
            self.net.spawn_for(*to, messages::send(self.net.clone(), *to, queued));
            outboxes.insert(*to, outbox);
        }
        if let Some(outbox) = outboxes.get(to) {
            let _ = outbox.try_send(message.into());
        }
    }

    /// Queues a local input, waiting if the queue is full.
    async fn submit(&self, input: Input) {
        // Fails only if the node is stopping.
        let _ = self.local.send(input).await;
    }

    /// Sets the nodes whose acknowledgements do not count.
    pub(crate) async fn doubt(&self, nodes: BTreeSet<NodeId>) {
        self.submit(Input::Event(Event::Doubted { nodes })).await;
    }

    /// Makes the event loop read and publish what the store retains.
    pub(crate) fn retain(&self, retain: Retain) {
        self.retains.lock().insert((retain.service.clone(), retain.term), retain);
        self.retain_changed.notify_one();
    }

    /// Implements [`Cluster::retain_periodic`](crate::Cluster::retain_periodic).
    pub(crate) fn retain_periodic(&self, retain: Retain) {
        self.periodic.lock().insert(Branch { service: retain.service.clone(), term: retain.term });
        self.retain(retain);
    }

    /// Implements [`Cluster::stage`](crate::Cluster::stage).
    pub(crate) async fn stage(&self, branch: Branch, packs: Vec<PackRef>) -> bool {
        let (waiter, durable) = oneshot::channel();
        self.unstaged.lock().remove(&branch);
        self.submit(Input::Stage(branch, packs, waiter)).await;
        durable.await.is_ok()
    }

    /// Implements [`Cluster::unstage`](crate::Cluster::unstage).
    pub(crate) fn unstage(&self, branch: Branch) {
        self.unstaged.lock().insert(branch);
        self.retain_changed.notify_one();
    }

    /// The progress of a service. `None` if it has no snapshot, or the replicator does not respond in time.
    pub(crate) async fn progress(&self, service: ServiceName) -> Option<ReplicationProgress> {
        self.query(|answer| Input::Progress(service, answer)).await.flatten()
    }

    /// Implements [`Cluster::site_copies`](crate::Cluster::site_copies).
    pub(crate) fn site_copies(&self, service: &ServiceName) -> SiteCopies {
        self.site_copies.lock().get(service).cloned().unwrap_or_default()
    }

    /// The current disk error.
    pub(crate) fn trouble(&self) -> Option<String> {
        self.disk_errors.first()
    }

    /// The reason that a peer reports for not holding its share of this primary's data.
    pub(crate) fn refusal(&self, peer: &NodeId) -> Option<String> {
        self.capped
            .lock()
            .contains(peer)
            .then(|| "its storage limit is too low to hold all of the data".to_owned())
    }

    /// Compares catalogs with a peer that appears to have newer ones.
    pub(crate) async fn compare(&self, node: NodeId) {
        self.submit(Input::Event(Event::Compare { node })).await;
    }

    /// The known branches of a service. Empty if the replicator does not respond in time.
    pub(crate) async fn branches(&self, service: ServiceName) -> Vec<BranchView> {
        self.query(|answer| Input::Branches(service, answer)).await.unwrap_or_default()
    }

    /// Implements [`Cluster::purge`](crate::Cluster::purge).
    pub(crate) async fn purge(&self, service: ServiceName, keys: BTreeSet<KeyId>) -> Result<(), PurgeError> {
        self.transfers.store.ban_keys(keys.iter().copied());
        let banned = self.transfers.store.banned_keys();
        let replicas = self
            .query(|answer| Input::Purged(service.clone(), banned, answer))
            .await
            .ok_or(PurgeError::Busy)?;
        let purged = self.net.tasks.blocking(move || replicas.purge(&service, &keys));
        purged.await.map_err(|_| PurgeError::Busy)?
    }

    /// The keys that the catalogs of a service name. `None` if the replicator does not respond in time.
    pub(crate) async fn keys_listed(&self, service: ServiceName) -> Option<BTreeSet<KeyId>> {
        let catalogs = self.query(|answer| Input::Catalogs(service, answer)).await?;
        Some(catalogs.iter().flat_map(|catalog| catalog.keys()).collect())
    }

    /// The acknowledgements of this node's branches, and the replica store. `None` if the replicator does not respond
    /// in time.
    pub(crate) async fn acknowledgements(&self) -> Option<(Claimed, Arc<ReplicaStore>)> {
        self.query(Input::Acknowledgements).await
    }

    /// The replication status, or `None` if the replicator does not respond in time.
    pub(crate) async fn status(&self) -> Option<ReplicationStatus> {
        self.query(Input::Status).await
    }

    /// Queries the event loop. Returns `None` if it has stopped or does not answer in time.
    async fn query<T>(&self, input: impl FnOnce(oneshot::Sender<T>) -> Input) -> Option<T> {
        let (answer, response) = oneshot::channel();
        self.submit(input(answer)).await;
        tokio::time::timeout(limits::KEEPER_STATUS_TIMEOUT, response).await.ok()?.ok()
    }
}
