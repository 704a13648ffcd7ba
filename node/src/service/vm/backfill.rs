//! The arrival of the packs that were still on peers when a VM resumed.
//!
//! In store format 2 the VM takes snapshots meanwhile. Its catalog lists the absent packs, so the peers keep them and
//! the replicator fetches them. In format 1 a snapshot would have to be a full base, so none is taken until a gather
//! has brought them all.

use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{fmt, io};

use parking_lot::Mutex;
use sustain_base::error_chain;
use sustain_gossip::RemoteSnapshot;
use sustain_proto::{ChunkId, PackRef, SnapshotId, VersionedManifest};
use sustain_store::{Capabilities, NoProgress, RemoteChunks, SnapshotReader};
use sustain_vmdriver::disk::Unavailable;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use super::messages::VmReport;
use crate::limits;
use crate::replica::repair::Repairer;

/// Fetches single chunks of the service's packs from peers.
#[derive(Clone)]
pub(super) struct Peers {
    pub(super) repairer: Repairer,
    pub(super) remote: Arc<RemoteSnapshot>,
}

impl Peers {
    /// Blocks.
    pub(super) fn chunk(&self, pack: PackRef, chunk: ChunkId) -> Result<Vec<u8>, Unavailable> {
        let Repairer { cluster, runtime, .. } = &self.repairer;
        let plain = runtime.block_on(cluster.fetch_chunk(&self.remote, pack, chunk));
        plain.map_err(|error| Unavailable::new(error_chain(&error)))
    }
}

impl fmt::Debug for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peers").field("remote", &self.remote).finish_non_exhaustive()
    }
}

impl RemoteChunks for Peers {
    fn fetch(&self, pack: PackRef, chunk: ChunkId) -> io::Result<Vec<u8>> {
        self.chunk(pack, chunk).map_err(io::Error::other)
    }
}

/// The reader of the restored snapshot, or of one that the VM has taken since.
#[derive(Clone)]
pub(super) enum Reader {
    Gathered(Arc<RemoteSnapshot>),
    Stored(Arc<SnapshotReader>),
}

impl Deref for Reader {
    type Target = SnapshotReader;

    fn deref(&self) -> &SnapshotReader {
        match self {
            Self::Gathered(remote) => remote.reader(),
            Self::Stored(reader) => reader,
        }
    }
}

fn bytes_elsewhere(reader: &SnapshotReader) -> u64 {
    reader.packs_elsewhere().iter().map(|pack| pack.bytes).sum()
}

/// The wait before the next count. A count visits every pack, so that of a large disk is repeated less often.
fn count_interval(last_count: Duration) -> Duration {
    limits::REST_COUNT_INTERVAL.max(last_count.saturating_mul(limits::REST_COUNT_SHARE))
}

/// The part of a VM's state that is still on peers.
pub(crate) struct Remainder {
    /// Whether no snapshot is taken until it has arrived.
    pub(crate) blocks_snapshots: bool,
    bytes: AtomicU64,
    /// A rebase drops packs, so the newest reader knows which are still needed. None once all have arrived.
    reader: Mutex<Option<Reader>>,
    remote: Weak<RemoteSnapshot>,
}

impl Remainder {
    /// Its size when it was last counted.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// False from before [`VmReport::Complete`] is sent.
    pub(crate) fn is_pending(&self) -> bool {
        self.reader.lock().is_some()
    }

    /// The means to fetch its chunks, while the VM exists.
    pub(super) fn remote(&self) -> Option<Arc<RemoteSnapshot>> {
        self.remote.upgrade()
    }

    /// Waits for `interval`, which it then updates, and returns the size of the absent packs.
    async fn count_after(&self, interval: &mut Duration) -> u64 {
        tokio::time::sleep(*interval).await;
        let Some(reader) = self.reader.lock().clone() else { return 0 };
        let began = Instant::now();
        if let Ok(bytes) = tokio::task::spawn_blocking(move || bytes_elsewhere(&reader)).await {
            self.bytes.store(bytes, Ordering::Relaxed);
        }
        *interval = count_interval(began.elapsed());
        self.bytes()
    }
}

/// Lets the store use the remainder until it has arrived. Dropping it ends that.
pub(super) struct Backfill {
    peers: Peers,
    remainder: Arc<Remainder>,
    task: AbortHandle,
}

impl Backfill {
    /// Waits for the packs of the reader's snapshot.
    pub(super) fn start(peers: Peers, reader: Reader, reports: mpsc::Sender<VmReport>) -> Self {
        let (Repairer { store, runtime, .. }, snapshot) = (&peers.repairer, reader.snapshot());
        let stored = store.manifest(snapshot).ok();
        let stored = stored.and_then(|(_, bytes)| VersionedManifest::decode(&bytes).ok());
        let blocks_snapshots = stored.is_none_or(|(_, manifest)| !manifest.format().allows_remote_base());
        if !blocks_snapshots {
            store.set_remote(&reader.manifest().service, Some(Arc::new(peers.clone())));
        }
        let remainder = Arc::new(Remainder {
            blocks_snapshots,
            bytes: bytes_elsewhere(&reader).into(),
            reader: Mutex::new(Some(reader)),
            remote: Arc::downgrade(&peers.remote),
        });
        let task =
            runtime.spawn(complete(peers.clone(), snapshot, remainder.clone(), reports)).abort_handle();
        Self { peers, remainder, task }
    }

    /// None once everything has arrived.
    pub(super) fn remainder(&self) -> Option<Arc<Remainder>> {
        self.remainder.is_pending().then(|| self.remainder.clone())
    }

    /// Waits for the packs of a later snapshot instead.
    pub(super) fn watch(&self, later: Reader) {
        if let Some(reader) = &mut *self.remainder.reader.lock() {
            *reader = later;
        }
    }
}

impl Drop for Backfill {
    fn drop(&mut self) {
        self.task.abort();
        self.peers.repairer.store.set_remote(&self.peers.remote.reader().manifest().service, None);
    }
}

async fn complete(
    peers: Peers,
    snapshot: SnapshotId,
    remainder: Arc<Remainder>,
    reports: mpsc::Sender<VmReport>,
) {
    let mut bytes_fetched = remainder.bytes();
    if remainder.blocks_snapshots {
        let count = async {
            let mut interval = limits::REST_COUNT_INTERVAL;
            loop {
                remainder.count_after(&mut interval).await;
            }
        };
        bytes_fetched = tokio::select! { bytes = gather(&peers, &reports) => bytes, never = count => never };
    } else {
        await_replication(&remainder, &reports).await;
    }
    let on_demand = peers.remote.bytes_on_demand();
    tracing::info!(snapshot = %snapshot.short(), on_demand, "the rest of the restored snapshot has arrived");
    // Before the report, so that the VM thread announces no remainder after it.
    *remainder.reader.lock() = None;
    let _ = reports.send(VmReport::Complete { snapshot, bytes_fetched }).await;
}

async fn warn_unavailable(reports: &mpsc::Sender<VmReport>, why: &str) {
    let what = format!("the rest of the restored snapshot is still unavailable: {why}");
    // The driver may have ended.
    let _ = reports.send(VmReport::Warning(what)).await;
}

/// Waits until no pack is absent. A standstill is reported once; the status shows the remaining bytes.
async fn await_replication(remainder: &Remainder, reports: &mpsc::Sender<VmReport>) {
    let (mut last, mut changed_at) = (remainder.bytes(), Some(Instant::now()));
    let mut interval = limits::REST_COUNT_INTERVAL;
    while last > 0 {
        let bytes = remainder.count_after(&mut interval).await;
        if std::mem::replace(&mut last, bytes) != bytes {
            changed_at = changed_at.map(|_| Instant::now());
        } else if changed_at.take_if(|at| at.elapsed() >= limits::REST_STANDSTILL).is_some() {
            warn_unavailable(reports, "no node is supplying it").await;
        }
    }
}

/// Fetches the missing packs, retrying indefinitely, and returns their size.
async fn gather(peers: &Peers, reports: &mpsc::Sender<VmReport>) -> u64 {
    let mut backoff = limits::REST_RETRY_MIN;
    loop {
        let gathered = peers.repairer.cluster.gather(peers.remote.reader().snapshot(), Arc::new(NoProgress));
        let error = match gathered.await {
            Ok(report) => return report.bytes_fetched,
            Err(error) => error_chain(&error),
        };
        if backoff == limits::REST_RETRY_MIN {
            warn_unavailable(reports, &error).await;
        }
        tracing::debug!(error, "the rest of a snapshot is still unavailable");
        tokio::time::sleep(backoff).await;
        backoff = (backoff * 2).min(limits::REST_RETRY_MAX);
    }
}

#[cfg(test)]
impl Remainder {
    /// One whose last pack has arrived.
    pub(crate) fn arrived() -> Arc<Self> {
        Arc::new(Self {
            blocks_snapshots: true,
            bytes: 0.into(),
            reader: Mutex::new(None),
            remote: Weak::new(),
        })
    }
}
