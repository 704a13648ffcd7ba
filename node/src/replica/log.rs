//! This node's replicas of checkpoint logs. Any member keeps one on request, also without the service's key.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, UNIX_EPOCH};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use sustain_gossip::IncomingForward;
use sustain_log::limits::{IN_FLIGHT_MAX, MESSAGE_BYTES_MAX};
use sustain_log::{
    Approach, LogFile, Position, Reply, Request, ToReplica, UnsavedTail, decode, encode, packs_folder,
};
use sustain_proto::wire::{self, SnapshotSummary};
use sustain_proto::{Held, NodeId, PackId, ServiceName};
use sustain_store::Store;
use sustain_store::disk::Disk;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

use super::budget::MemoryBudget;
use super::carrier::Carrier;
use super::log_tails::TailFiles;
use crate::clock::boot_ms;
use crate::limits;
use crate::ops::logs::{self, DIRECTORY};

/// How long a request for the end of a log waits while that log is being written.
const END_PATIENCE: Duration = Duration::from_millis(20);

/// A smaller append fits into the slots that a log has listed ahead.
const BULK_BYTES_MIN: u64 = 256 << 10;

/// Clones share the replicas.
#[derive(Clone)]
pub(crate) struct LogReplicas {
    store: Store,
    disk: Arc<dyn Disk>,
    open: Arc<Mutex<BTreeMap<ServiceName, Slot>>>,
    imports: watch::Sender<()>,
    tails_added: Arc<AtomicU64>,
    budget: Arc<Mutex<MemoryBudget>>,
    pub(crate) carrier: Arc<Carrier>,
}

type Slot = Arc<Mutex<Option<Replica>>>;

struct Replica {
    file: LogFile,
    /// The service's snapshots in the store, and when they were listed.
    held: Option<(Vec<SnapshotSummary>, Instant)>,
    /// The stream on which a primary sends it further entries, if it can take them.
    feed: Weak<()>,
}

/// Reads one message.
pub(crate) async fn read_message<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<T> {
    decode(&read_body(stream).await?).map_err(io::Error::other)
}

/// Reads the bytes of one message. Memory is allocated as they arrive.
async fn read_body(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let bytes = stream.read_u32_le().await? as usize;
    if bytes > MESSAGE_BYTES_MAX {
        return Err(io::Error::other(format!("a log message has {bytes} bytes")));
    }
    let mut body = Vec::with_capacity(bytes.min(limits::LOG_BODY_RESERVED_BYTES));
    stream.take(bytes as u64).read_to_end(&mut body).await?;
    Ok(body)
}

fn payload_bytes(request: &Request) -> usize {
    match request {
        Request::Append { entries, .. } => entries.iter().map(|entry| entry.payload().len()).sum(),
        _ => 0,
    }
}

/// A request that waits for the disk, with its share of the memory for such requests.
struct Queued {
    request: Request,
    memory: OwnedSemaphorePermit,
}

/// Reads a peer's requests into the queue, until the stream fails or ends.
async fn read_ahead(
    carrier: &Carrier,
    from: NodeId,
    may_lead: bool,
    service: &ServiceName,
    mut stream: impl AsyncRead + Unpin,
    queue: mpsc::Sender<Queued>,
) -> io::Result<()> {
    let memory = Arc::new(Semaphore::new(limits::LOG_READ_AHEAD_BYTES));
    // The entries that follow late ones cannot be appended either, so they are not awaited.
    let mut is_route_late = false;
    loop {
        let request = match ToReplica::decode(&read_body(&mut stream).await?).map_err(io::Error::other)? {
            ToReplica::Pass(pass) => {
                carrier.receive(service, pass);
                continue;
            }
            ToReplica::Named(named) => {
                let resolved = if is_route_late { None } else { carrier.resolve(&named).await };
                is_route_late = resolved.is_none();
                resolved.unwrap_or_else(|| named.expired())
            }
            ToReplica::Request(request) => {
                is_route_late = false;
                request
            }
        };
        if request.term().node != from {
            return Err(io::Error::other("the request has another node's term"));
        }
        if !may_lead {
            return Err(io::Error::other("a node without the cluster's secret cannot lead a log"));
        }
        let bytes = payload_bytes(&request);
        let share = memory.clone().acquire_many_owned(bytes.min(limits::LOG_READ_AHEAD_BYTES) as u32);
        let queued = Queued { request, memory: share.await.map_err(io::Error::other)? };
        queue.send(queued).await.map_err(|_| io::Error::other("the replica has stopped"))?;
    }
}

/// A number that differs for a copy of the directory: its time of creation, or else its inode.
fn place_of(directory: &Path) -> io::Result<u64> {
    let metadata = std::fs::metadata(directory)?;
    let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    Ok(created.map_or(metadata.ino(), |since| since.as_nanos() as u64))
}

impl LogReplicas {
    pub(crate) fn new(store: Store, disk: Arc<dyn Disk>) -> Self {
        Self {
            store,
            disk,
            open: Arc::default(),
            imports: watch::Sender::default(),
            tails_added: Arc::default(),
            budget: Arc::default(),
            carrier: Arc::new(Carrier::new()),
        }
    }

    fn path(&self, service: &ServiceName) -> PathBuf {
        logs::path(&self.store, service)
    }

    /// See [`MemoryBudget::sharers`].
    pub(crate) fn sharers(&self, service: &ServiceName) -> usize {
        self.budget.lock().sharers(boot_ms(), service)
    }

    /// See [`MemoryBudget::is_rapid`].
    pub(crate) fn is_rapid(&self, service: &ServiceName) -> bool {
        self.budget.lock().is_rapid(boot_ms(), service)
    }

    /// Snapshots have arrived, for which a replica may be waiting.
    pub(crate) fn imported(&self) {
        self.imports.send_replace(());
    }

    fn open(&self, service: &ServiceName) -> io::Result<Replica> {
        let directory = self.store.path().join(DIRECTORY);
        self.disk.create_folder(&directory)?;
        self.disk.sync_folder(self.store.path())?;
        let file =
            LogFile::open(self.disk.clone(), &self.path(service), place_of(&directory)?, rand::random())?;
        if let Some(why) = file.reset() {
            tracing::warn!(%service, why, "the replica of the log votes again only after it has caught up");
        }
        Ok(Replica { file, held: None, feed: Weak::new() })
    }

    fn complete_snapshots(&self, service: &ServiceName) -> Vec<SnapshotSummary> {
        let known = self.store.snapshots_known(service).into_iter();
        known.filter_map(|(info, is_complete)| is_complete.then(|| info.summary())).collect()
    }

    /// How a service's log leads to a snapshot. Returns none if no log of it is open. It waits for a running sync.
    pub(super) fn approach(&self, service: &ServiceName, snapshot: Held) -> Option<Approach> {
        let slot = self.open.lock().get(service)?.clone();
        let slot = slot.lock();
        let replica = slot.as_ref()?;
        match replica.file.approach(snapshot, &self.complete_snapshots(service)) {
            Approach::Awaited if replica.feed.strong_count() == 0 => Some(Approach::Absent),
            approach => Some(approach),
        }
    }

    /// The file in which a service's open log has collected all of a pack. It waits for a running sync.
    pub(crate) fn complete_pack(&self, service: &ServiceName, pack: PackId) -> Option<PathBuf> {
        let slot = self.open.lock().get(service)?.clone();
        let slot = slot.lock();
        slot.as_ref()?.file.complete_pack(pack)
    }

    /// Counts the tails that were added to the [`TailFiles`] of any service.
    pub(crate) fn tails_added(&self) -> u64 {
        self.tails_added.load(Ordering::SeqCst)
    }

    /// The checkpoints in a service's log that no snapshot in the store has. It waits for a running sync.
    pub(crate) fn unsaved_tail(&self, service: &ServiceName) -> io::Result<Option<UnsavedTail>> {
        if !logs::exists(&self.store, service) {
            return Ok(None);
        }
        let slot = self.slot(service)?;
        let mut slot = slot.lock();
        self.opened(service, &mut slot)?.file.unsaved_tail(&self.complete_snapshots(service))
    }

    /// Tells a peer where the log of a service ends that this node does not run.
    pub(crate) async fn report_end(self, service: ServiceName) -> wire::Reply {
        let read = tokio::task::spawn_blocking(move || self.end(&service));
        match read.await.map_err(io::Error::other).and_then(|end| end) {
            Ok(Some(end)) => wire::Reply::LogEnd(end.term, end.index),
            Ok(None) => wire::Reply::NoService,
            Err(error) => wire::Reply::Refused(error.to_string()),
        }
    }

    /// The end of a service's log, unless a snapshot in the store has replaced it. Peers ask for that all the time, so
    /// it does not wait for a disk that hangs.
    fn end(&self, service: &ServiceName) -> io::Result<Option<Position>> {
        if !logs::exists(&self.store, service) {
            return Ok(None);
        }
        let slot = self.slot(service)?;
        let mut slot = slot.try_lock_for(END_PATIENCE).ok_or(io::ErrorKind::ResourceBusy)?;
        Ok(self.opened(service, &mut slot)?.file.end(&self.complete_snapshots(service)))
    }

    /// The replica in a slot, which is opened if necessary.
    fn opened<'a>(
        &self,
        service: &ServiceName,
        slot: &'a mut Option<Replica>,
    ) -> io::Result<&'a mut Replica> {
        match slot {
            Some(replica) => Ok(replica),
            none => Ok(none.insert(self.open(service)?)),
        }
    }

    fn slot(&self, service: &ServiceName) -> io::Result<Slot> {
        let mut open = self.open.lock();
        if open.len() >= limits::LOGS_MAX && !open.contains_key(service) {
            return Err(io::Error::other("it keeps too many logs"));
        }
        Ok(open.entry(service.clone()).or_default().clone())
    }

    /// Keeps a tail that a request is about to replace. A node without the key could never replay it.
    fn keep_tail(&self, service: &ServiceName, tail: &UnsavedTail) -> io::Result<()> {
        if self.store.lacks_key(service).is_none() {
            TailFiles::of(&self.store, service).add(tail)?;
            self.tails_added.fetch_add(1, Ordering::SeqCst);
        }
        Ok(())
    }

    /// Whether a request has bulk data that would take the last of the reserve, which deletions and catalogs need.
    fn lacks_room_for(&self, request: &Request) -> bool {
        let bytes = payload_bytes(request) as u64;
        let is_short = |free_bytes| free_bytes < bytes + self.store.reserve_bytes() / 8;
        bytes > BULK_BYTES_MIN && self.disk.free_bytes(self.store.path()).is_some_and(is_short)
    }

    /// Handles a request, unless it would change nothing and `needs_change`.
    fn try_handle(
        &self,
        service: &ServiceName,
        request: &Request,
        stream: Weak<()>,
        needs_change: bool,
    ) -> io::Result<Option<Reply>> {
        if self.lacks_room_for(request) {
            return Ok(Some(Reply::Failed("its disk is full".to_owned())));
        }
        let slot = self.slot(service)?;
        self.budget.lock().appended(boot_ms(), service, payload_bytes(request) as u64);
        let mut slot = slot.lock();
        let Replica { file, held, feed } = self.opened(service, &mut slot)?;
        *feed = match request {
            Request::Append { .. } | Request::Probe { awaits_snapshot: false, .. } => stream,
            _ => Weak::new(),
        };
        // An append needs the list only to drop old entries.
        let is_append = matches!(request, Request::Append { .. });
        held.take_if(|(_, listed)| !is_append || listed.elapsed() >= limits::LOG_LISTING_AGE_MAX);
        let (held, _) = held.get_or_insert_with(|| (self.complete_snapshots(service), Instant::now()));
        let tail = match file.displaced_tail(request, held) {
            Ok(tail) => tail,
            Err(error) => return Ok(Some(Reply::Failed(format!("it cannot use its log: {error}")))),
        };
        if let Some(Err(error)) = tail.map(|tail| self.keep_tail(service, &tail)) {
            return Ok(Some(Reply::Failed(format!("it cannot keep the end of its former log: {error}"))));
        }
        Ok((!needs_change || file.is_changed_by(request, held)).then(|| file.handle(request, held)))
    }

    /// Handles a request of this node, and returns when its effect is on the disk.
    pub(crate) async fn handle(&self, service: &ServiceName, request: Request) -> Reply {
        self.handle_from(&Weak::new(), service, request).await
    }

    /// The same for a peer's request. `stream` lives as long as the stream that has carried it.
    async fn handle_from(&self, stream: &Weak<()>, service: &ServiceName, request: Request) -> Reply {
        let (request, mut imports) = (Arc::new(request), self.imports.subscribe());
        let mut waits = matches!(*request, Request::Probe { awaits_snapshot: true, .. });
        loop {
            let (replicas, service, request) = (self.clone(), service.clone(), request.clone());
            let stream = stream.clone();
            let handled =
                tokio::task::spawn_blocking(move || replicas.try_handle(&service, &request, stream, waits));
            match handled.await.map_err(io::Error::other).and_then(|reply| reply) {
                Ok(Some(reply)) => return reply,
                Ok(None) => drop(tokio::time::timeout(limits::LOG_PROBE_WAIT, imports.changed()).await),
                Err(error) => return Reply::Failed(format!("it cannot open its log: {error}")),
            }
            waits = false;
        }
    }

    /// Answers a peer's requests until it closes the stream. Requests are read while the disk syncs, so that a slow
    /// disk needs one sync for all that has arrived meanwhile.
    pub(crate) async fn serve(self, from: NodeId, service: ServiceName, incoming: IncomingForward) {
        let serve = async {
            let may_lead = incoming.grant().ports().is_none();
            let (requests, replies) = tokio::io::split(incoming.accept().await?);
            let (sender, queue) = mpsc::channel(IN_FLIGHT_MAX as usize);
            tokio::select! {
                ended = read_ahead(&self.carrier, from, may_lead, &service, requests, sender) => ended,
                ended = self.answer(&service, queue, replies) => ended,
            }
        };
        if let Err(error) = serve.await {
            tracing::debug!(%service, peer = %from.short(), %error, "a stream of the log ended");
        }
    }

    /// Handles the queued requests in order, and combines consecutive appends.
    async fn answer(
        &self,
        service: &ServiceName,
        mut queue: mpsc::Receiver<Queued>,
        mut replies: impl AsyncWrite + Unpin,
    ) -> io::Result<()> {
        let stream = Arc::new(());
        let mut next = queue.recv().await;
        while let Some(Queued { mut request, memory }) = next.take() {
            let mut count = 1;
            while let Ok(queued) = queue.try_recv() {
                if !request.absorb(&queued.request) {
                    next = Some(queued);
                    break;
                }
                count += 1;
            }
            let reply = self.handle_from(&Arc::downgrade(&stream), service, request).await;
            let reply = encode(&reply).map_err(io::Error::other)?;
            replies.write_all(&reply.repeat(count)).await?;
            // The next request may need all of the memory.
            drop(memory);
            if next.is_none() {
                next = queue.recv().await;
            }
        }
        Ok(())
    }

    /// Deletes the log of a purged service.
    pub(crate) fn remove(&self, service: &ServiceName) -> io::Result<()> {
        let slot = self.open.lock().remove(service).unwrap_or_default();
        let mut replica = slot.lock();
        *replica = None;
        self.budget.lock().forget(service);
        TailFiles::of(&self.store, service).remove_all()?;
        match std::fs::remove_dir_all(packs_folder(&self.path(service))) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        match self.disk.remove(&self.path(service)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| self.disk.sync_folder(&self.store.path().join(DIRECTORY))),
        }
    }
}

#[cfg(test)]
mod tests {
    use sustain_log::Voter;
    use sustain_proto::Term;
    use sustain_store::StoreOptions;

    use super::*;

    /// An append with a payload of this size.
    fn append(term: Term, bytes: usize) -> Request {
        let header = (Position { term, index: 1 }, [0_u8; 32], Vec::<Voter>::new(), None::<Held>);
        let entry = encode(&(header, vec![1_u8; bytes])).unwrap();
        Request::Append { term, committed: 0, entries: vec![decode(&entry[4..]).unwrap()] }
    }

    #[tokio::test]
    async fn an_append_that_fills_the_read_ahead_is_answered_after_a_small_one() {
        let directory = tempfile::tempdir().unwrap();
        let options = StoreOptions { create: true, ..StoreOptions::default() };
        let disk = options.disk.clone();
        let replicas = LogReplicas::new(Store::open(directory.path(), options).unwrap(), disk);
        let service = ServiceName::new("mail").unwrap();
        let term = Term { counter: 1, node: NodeId::from_bytes([1; 32]), nonce: 0 };
        let (mut leader, replica) = tokio::io::duplex(1 << 20);
        let (requests, replies) = tokio::io::split(replica);
        let (sender, queue) = mpsc::channel(1);
        let ask = async {
            for bytes in [1, limits::LOG_READ_AHEAD_BYTES] {
                leader.write_all(&encode(&append(term, bytes)).unwrap()).await.unwrap();
                assert_eq!(read_message::<Reply>(&mut leader).await.unwrap(), Reply::Rejected);
            }
        };
        tokio::select! {
            ended = read_ahead(&replicas.carrier, term.node, true, &service, requests, sender) => panic!("{ended:?}"),
            ended = replicas.answer(&service, queue, replies) => panic!("{ended:?}"),
            asked = tokio::time::timeout(Duration::from_secs(30), ask) => asked.unwrap(),
        }
    }
}
