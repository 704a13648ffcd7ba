//! Lazy restore: a VM resumes before its disk has arrived. The rest of the snapshot is fetched in the background, and
//! a chunk that the guest needs is fetched at once.
//!
//! ```text
//! guest's disk ─▶ LazyDisk ─┬─ the chunk's pack is here ─▶ store
//!                           └─ it is not yet ────────────▶ that chunk alone, from a peer
//! Backfill: gather all packs ─▶ complete: the disk reads the store's snapshot, and snapshots resume
//! ```

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;
use sustain_gossip::RemoteSnapshot;
use sustain_proto::{ChunkId, PackRef, RegionName, SnapshotId};
use sustain_store::{ChunkRead, NoProgress, ReadError, error_chain};
use sustain_vmdriver::REGION_DISK;
use sustain_vmdriver::disk::{BlockSource, ChunkContent, Unavailable};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use super::messages::VmReport;
use crate::limits;
use crate::replica::repair::Repairer;

/// The source of a restored VM's disk while its snapshot is incomplete.
pub(super) struct LazySource {
    snapshot: SnapshotId,
    remote: Arc<RemoteSnapshot>,
    repairer: Repairer,
    disk: Option<Arc<LazyDisk>>,
}

struct LazyDisk {
    region: RegionName,
    bytes: u64,
    repairer: Repairer,
    source: RwLock<Source>,
}

#[derive(Clone)]
enum Source {
    Remote(Arc<RemoteSnapshot>),
    Complete(Arc<dyn BlockSource>),
}

/// The background fetch. Dropping it cancels it.
pub(super) struct Backfill {
    complete: Arc<AtomicBool>,
    remote: Arc<RemoteSnapshot>,
    task: AbortHandle,
}

impl LazySource {
    pub(super) fn new(snapshot: SnapshotId, remote: Arc<RemoteSnapshot>, repairer: Repairer) -> Self {
        let region = remote.reader().regions().iter().find(|region| region.name.as_str() == REGION_DISK);
        let disk = region.map(|region| LazyDisk {
            region: region.name.clone(),
            bytes: region.bytes,
            repairer: repairer.clone(),
            source: RwLock::new(Source::Remote(remote.clone())),
        });
        Self { snapshot, remote, repairer, disk: disk.map(Arc::new) }
    }

    pub(super) fn remote(&self) -> Arc<RemoteSnapshot> {
        self.remote.clone()
    }

    /// The snapshot's disk, if it has one.
    pub(super) fn disk(&self) -> Option<Arc<dyn BlockSource>> {
        self.disk.clone().map(|disk| disk as Arc<dyn BlockSource>)
    }

    /// The snapshot is complete, so the disk reads it from the store like that of any restored VM.
    fn settle(self) {
        let Some(disk) = &self.disk else { return };
        match self.repairer.disk(self.snapshot) {
            Ok(Some(complete)) => *disk.source.write() = Source::Complete(complete),
            Ok(None) => {}
            // The previous source stays, and it also reads local packs.
            Err(error) => {
                tracing::warn!(error = error_chain(&error), "cannot open the disk of the complete snapshot");
            }
        }
    }
}

impl Backfill {
    /// Fetches the missing packs, retrying indefinitely.
    pub(super) fn fetch(blocks: LazySource, reports: mpsc::Sender<VmReport>) -> Self {
        let (complete, remote) = (Arc::new(AtomicBool::new(false)), blocks.remote.clone());
        let runtime = blocks.repairer.runtime.clone();
        let task = runtime.spawn(fetch(blocks, reports, complete.clone())).abort_handle();
        Self { complete, remote, task }
    }

    /// The snapshot being fetched.
    pub(super) fn remote(&self) -> Arc<RemoteSnapshot> {
        self.remote.clone()
    }

    pub(super) fn is_complete(&self) -> bool {
        self.complete.load(Ordering::Acquire)
    }
}

impl Drop for Backfill {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn fetch(blocks: LazySource, reports: mpsc::Sender<VmReport>, complete: Arc<AtomicBool>) {
    let snapshot = blocks.snapshot;
    let cluster = blocks.repairer.cluster.clone();
    let mut backoff = limits::REST_RETRY_MIN;
    let report = loop {
        let error = match cluster.gather(snapshot, Arc::new(NoProgress)).await {
            Ok(report) => break report,
            Err(error) => error_chain(&error),
        };
        // Reported once; the status shows the remaining bytes.
        if backoff == limits::REST_RETRY_MIN {
            let what = format!("the rest of the restored snapshot is still unavailable: {error}");
            let _ = reports.send(VmReport::Warning(what)).await;
        }
        tracing::debug!(error, "the rest of a snapshot is still unavailable");
        tokio::time::sleep(backoff).await;
        backoff = (backoff * 2).min(limits::REST_RETRY_MAX);
    };
    let on_demand = blocks.remote.bytes_on_demand();
    tracing::info!(snapshot = %snapshot.short(), on_demand, "the rest of the restored snapshot has arrived");
    let bytes_fetched = report.bytes_fetched;
    let _ = reports.send(VmReport::Complete { snapshot, bytes_fetched }).await;
    // Snapshots may be taken from now on, because both sources return the same disk.
    complete.store(true, Ordering::Release);
    let settled = tokio::task::spawn_blocking(move || blocks.settle()).await;
    if settled.is_err() {
        tracing::error!("changing a disk's source failed");
    }
}

impl LazyDisk {
    fn source(&self) -> Source {
        self.source.read().clone()
    }

    fn read_here(
        &self,
        remote: &RemoteSnapshot,
        chunk: u64,
        buffer: &mut [u8],
    ) -> Result<ChunkContent, ReadError> {
        Ok(match remote.reader().read_chunk(&self.region, chunk, buffer)? {
            ChunkRead::Data => ChunkContent::Data,
            ChunkRead::Zero => ChunkContent::Zero,
        })
    }

    fn fetch(&self, remote: &RemoteSnapshot, pack: PackRef, chunk: ChunkId) -> Result<Vec<u8>, Unavailable> {
        let plain = self.repairer.runtime.block_on(self.repairer.cluster.fetch_chunk(remote, pack, chunk));
        plain.map_err(|error| Unavailable::new(error_chain(&error)))
    }

    /// Handles a chunk that is local but unreadable. A self-contained chunk is fetched from a peer. For any other,
    /// the damaged packs are quarantined and the read fails until they have been fetched again.
    fn read_damaged(
        &self,
        remote: &RemoteSnapshot,
        chunk: u64,
        buffer: &mut [u8],
        error: &ReadError,
    ) -> Result<ChunkContent, Unavailable> {
        if let Some((pack, id)) = remote.reader().chunk_of(&self.region, chunk) {
            let plain = self.fetch(remote, pack, id)?;
            if plain.len() != buffer.len() {
                return Err(Unavailable::new("the fetched chunk has the wrong size"));
            }
            buffer.copy_from_slice(&plain);
            return Ok(ChunkContent::Data);
        }
        for pack in remote.reader().packs_of(&self.region, chunk) {
            let damaged = self.repairer.quarantine_if_damaged(pack.id);
            damaged.map_err(|error| Unavailable::new(error_chain(&error)))?;
        }
        Err(Unavailable::new(error_chain(error)))
    }
}

impl fmt::Debug for LazyDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LazyDisk").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

impl BlockSource for LazyDisk {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<ChunkContent, Unavailable> {
        let remote = match self.source() {
            Source::Complete(complete) => return complete.read_chunk(chunk, buffer),
            Source::Remote(remote) => remote,
        };
        let mut fetched = 0;
        loop {
            match self.read_here(&remote, chunk, buffer) {
                Ok(content) => return Ok(content),
                // This chunk, or one that it is assembled from, is still on peers.
                Err(ReadError::Elsewhere { pack, chunk }) if fetched < limits::CHUNKS_FETCHED_FOR_ONE => {
                    remote.reader().supply(chunk, &self.fetch(&remote, pack, chunk)?);
                    fetched += 1;
                }
                Err(error) => return self.read_damaged(&remote, chunk, buffer, &error),
            }
        }
    }

    fn prefetch_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<Option<ChunkContent>, Unavailable> {
        match self.source() {
            Source::Complete(complete) => complete.prefetch_chunk(chunk, buffer),
            // The backfill brings its pack, which is repaired once it is here.
            Source::Remote(remote) => Ok(self.read_here(&remote, chunk, buffer).ok()),
        }
    }
}
