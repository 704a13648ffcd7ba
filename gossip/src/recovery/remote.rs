//! A partially gathered snapshot, whose remaining chunks are fetched from peers on demand.
//!
//! A chunk is located through the directory of the same peer that is asked for it. If the directory and the bytes do
//! not yield the chunk, that peer is at fault.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sustain_base::error_chain;
use sustain_mesh::error::RequestError;
use sustain_mesh::net::peer_score::Violation;
use sustain_proto::{ChunkId, NodeId, PackId, PackRef};
use sustain_store::{ForeignDirectory, ForeignError, NoProgress, SnapshotReader, Store};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::error::ChunkError;
use crate::limits;
use crate::recovery::report::GatherReport;
use crate::recovery::sources::Sources;
use crate::recovery::{gather, rebuild};
use crate::transfer::Transfers;
use crate::transfer::fan_out::{Scope, Search};
use crate::transfer::fetch::read_part;

/// A snapshot of which some packs are still on other nodes.
pub struct RemoteSnapshot {
    reader: SnapshotReader,
    directories: Mutex<Directories>,
    sources: Mutex<Sources>,
    ahead: Mutex<VecDeque<(ChunkId, Vec<u8>)>>,
    places: Semaphore,
    rebuilding: tokio::sync::Mutex<()>,
    fetched: AtomicU64,
}

/// A cache of the pack directories that peers have supplied.
#[derive(Debug, Default)]
pub(crate) struct Directories {
    given: BTreeMap<(PackId, NodeId), ForeignDirectory>,
    records: usize,
}

impl Directories {
    /// Adds a directory. If the cache is full, it is cleared first; directories are fetched again as needed.
    pub(crate) fn put(&mut self, peer: NodeId, directory: ForeignDirectory) {
        if self.records + directory.records() > limits::DEMAND_RECORDS_MAX {
            self.given.clear();
            self.records = 0;
        }
        self.records += directory.records();
        self.given.insert((directory.pack().id, peer), directory);
    }
}

/// The reason why a peer did not supply a range of a pack.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PartError {
    /// The peer did not respond, or refused.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The peer sent invalid data.
    #[error(transparent)]
    Foreign(#[from] ForeignError),
    /// The peer's directory does not list the chunk.
    #[error("its pack does not contain the chunk")]
    Absent,
}

impl fmt::Debug for RemoteSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RemoteSnapshot").field("reader", &self.reader).finish_non_exhaustive()
    }
}

impl RemoteSnapshot {
    pub(crate) fn new(reader: SnapshotReader, directories: Directories) -> Self {
        Self {
            reader,
            directories: Mutex::new(directories),
            sources: Mutex::default(),
            ahead: Mutex::default(),
            places: Semaphore::new(limits::DEMAND_AT_ONCE),
            rebuilding: tokio::sync::Mutex::new(()),
            fetched: AtomicU64::new(0),
        }
    }

    /// A reader for the local data, which also reports where the rest is.
    #[must_use]
    pub fn reader(&self) -> &SnapshotReader {
        &self.reader
    }

    /// The total size of the packs that are still missing.
    #[must_use]
    pub fn bytes_left(&self) -> u64 {
        self.reader.packs_elsewhere().iter().map(|pack| pack.bytes).sum()
    }

    /// The stored bytes of the chunks fetched on demand.
    #[must_use]
    pub fn bytes_on_demand(&self) -> u64 {
        self.fetched.load(Ordering::Relaxed)
    }

    fn take_ahead(&self, chunk: ChunkId) -> Option<Vec<u8>> {
        let mut ahead = self.ahead.lock();
        let found = ahead.iter().position(|(id, _)| *id == chunk)?;
        ahead.remove(found).map(|(_, plain)| plain)
    }

    fn keep_ahead(&self, chunks: impl Iterator<Item = (ChunkId, Vec<u8>)>) {
        let mut ahead = self.ahead.lock();
        ahead.extend(chunks);
        let surplus = ahead.len().saturating_sub(limits::CHUNKS_AHEAD_MAX);
        ahead.drain(..surplus);
    }
}

/// Fetches a chunk from the first peer that supplies it. If none does, its pack may exist as fragments.
pub(crate) async fn fetch_chunk(
    transfers: &Arc<Transfers>,
    snapshot: &RemoteSnapshot,
    pack: PackRef,
    chunk: ChunkId,
) -> Result<Vec<u8>, ChunkError> {
    // The semaphore is never closed.
    let _place = snapshot.places.acquire().await;
    let mut reason = "there is no other node".to_owned();
    let is_lost = |peer: &NodeId| !transfers.net.reachability.reachable(peer);
    let peers = snapshot.sources.lock().order(transfers.membership.request_order(), is_lost);
    for peer in peers {
        // Read-ahead for an earlier chunk may have fetched it in the meantime.
        if let Some(plain) = snapshot.take_ahead(chunk) {
            return Ok(plain);
        }
        let begun = Instant::now();
        match fetch_from(transfers, snapshot, peer, pack, chunk).await {
            Ok(chunks) => {
                let took_ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
                snapshot.sources.lock().answered(peer, took_ms);
                let mut chunks = chunks.into_iter();
                let first = chunks.next().map(|(_, plain)| plain);
                snapshot.keep_ahead(chunks);
                if let Some(plain) = first {
                    return Ok(plain);
                }
            }
            Err(error) => {
                reason = error_chain(&error);
                let mut sources = snapshot.sources.lock();
                if matches!(error, PartError::Foreign(ForeignError::Wrong { .. })) {
                    tracing::warn!(peer = %peer.short(), pack = %pack.id.short(), reason, "received a corrupt chunk");
                    sources.lied(peer);
                    transfers.net.misbehaved(peer, Violation::CorruptData);
                } else {
                    tracing::debug!(peer = %peer.short(), pack = %pack.id.short(), reason, "cannot fetch a chunk");
                    sources.failed(peer);
                }
            }
        }
    }
    let rebuilt = from_fragments(transfers, snapshot, pack, chunk).await;
    rebuilt.ok_or(ChunkError { chunk, pack: pack.id, reason })
}

/// Rebuilds a pack from the fragments of the reachable peers, unless it has arrived by now, and reads a chunk of it.
async fn from_fragments(
    transfers: &Arc<Transfers>,
    snapshot: &RemoteSnapshot,
    pack: PackRef,
    chunk: ChunkId,
) -> Option<Vec<u8>> {
    // Neighbouring chunks are usually in the same pack, which is then rebuilt once.
    let _alone = snapshot.rebuilding.lock().await;
    let id = snapshot.reader.snapshot();
    let missing = gather::missing_locally(transfers, id, BTreeMap::from([(pack.id, pack)])).await.ok()?;
    if !missing.is_empty() {
        let (mut search, mut report) = (Search::new(Scope::Reachable), GatherReport::default());
        let _gathers = transfers.in_flight.begin([pack.id]);
        let rebuilt =
            rebuild::rebuild(transfers, &mut search, id, missing, Arc::new(NoProgress), &mut report).await;
        snapshot.fetched.fetch_add(report.bytes_fetched, Ordering::Relaxed);
        rebuilt.ok()?;
    }
    let store = transfers.store.clone();
    transfers.net.tasks.blocking(move || read_locally(&store, pack, chunk)).await.ok()?
}

fn read_locally(store: &Store, pack: PackRef, chunk: ChunkId) -> Option<Vec<u8>> {
    let reader = store.read_pack(pack.id).ok()?;
    let read = |offset: u64, bytes: u64| {
        let mut buffer = vec![0; usize::try_from(bytes).ok()?];
        reader.read_at(offset, &mut buffer).ok().map(|()| buffer)
    };
    let tail = |bytes: u64| read(pack.bytes.saturating_sub(bytes), bytes.min(pack.bytes));
    let directory = match store.open_directory(pack, &tail(limits::DIRECTORY_TAIL_BYTES)?) {
        Err(ForeignError::Short { bytes }) => store.open_directory(pack, &tail(bytes)?),
        decoded => decoded,
    };
    let run = directory.ok()?.run(&chunk, 0)?;
    let chunks = store.open_records(&run, &read(run.offset(), run.bytes())?).ok()?;
    chunks.into_iter().next().map(|(_, plain)| plain)
}

/// Fetches a chunk, and read-ahead chunks after it, from one peer.
pub(crate) async fn fetch_from(
    transfers: &Transfers,
    snapshot: &RemoteSnapshot,
    peer: NodeId,
    pack: PackRef,
    chunk: ChunkId,
) -> Result<Vec<(ChunkId, Vec<u8>)>, PartError> {
    let known = snapshot.directories.lock().given.get(&(pack.id, peer)).cloned();
    let directory = match known {
        Some(directory) => directory,
        None => {
            let directory = read_directory(transfers, peer, pack, limits::DEMAND_TIMEOUT).await?;
            snapshot.directories.lock().put(peer, directory.clone());
            directory
        }
    };
    let run = directory.run(&chunk, limits::DEMAND_RUN_BYTES).ok_or(PartError::Absent)?;
    let part = run.offset()..run.offset() + run.bytes();
    let stored = read_part(transfers, peer, pack, part, limits::DEMAND_TIMEOUT).await?;
    snapshot.fetched.fetch_add(stored.len() as u64, Ordering::Relaxed);
    let store = transfers.store.clone();
    let opened = transfers.net.tasks.blocking(move || store.open_records(&run, &stored)).await;
    Ok(opened.map_err(|_| RequestError::Stopped)??)
}

/// Fetches a pack's directory from one peer.
pub(crate) async fn read_directory(
    transfers: &Transfers,
    peer: NodeId,
    pack: PackRef,
    stall_timeout: Duration,
) -> Result<ForeignDirectory, PartError> {
    let tail = |bytes: u64| pack.bytes.saturating_sub(bytes)..pack.bytes;
    let end = read_part(transfers, peer, pack, tail(limits::DIRECTORY_TAIL_BYTES), stall_timeout).await?;
    match transfers.store.open_directory(pack, &end) {
        Err(ForeignError::Short { bytes }) if bytes <= pack.bytes => {
            let end = read_part(transfers, peer, pack, tail(bytes), stall_timeout).await?;
            Ok(transfers.store.open_directory(pack, &end)?)
        }
        decoded => Ok(decoded?),
    }
}
