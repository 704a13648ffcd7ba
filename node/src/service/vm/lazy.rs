//! The regions that a restored VM reads on demand: its disk and its ISO. The VM may resume before they have arrived.
//!
//! ```text
//! guest ─▶ LazyRegion ─┬─ the chunk's pack is here ─▶ store
//!                      └─ it is not yet ────────────▶ that chunk alone, from a peer
//! ```
//! The VM reads only what the guest has not written since, which is the same in all its later snapshots. The regions
//! therefore move on to those, so that a VM that runs for months keeps no old packs in the store. Any VM reads the
//! blocks that its disk has evicted in the same way.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::RwLock;
use sustain_base::error_chain;
use sustain_gossip::RemoteSnapshot;
use sustain_log::Changes;
use sustain_proto::{RegionName, SnapshotId, chunk_bytes_at};
use sustain_store::{ChunkRead, ReadError};
use sustain_vmdriver::REGION_DISK;
use sustain_vmdriver::disk::{Abandoned, BlockSource, ChunkContent, SnapshotBlocks, Unavailable};
use tokio::sync::mpsc;

use super::backfill::{Backfill, Peers, Reader, Remainder};
use super::messages::VmReport;
use super::replay::ChangedBlocks;
use crate::limits;
use crate::replica::repair::Repairer;

/// The snapshot behind the lazy regions of one VM.
pub(super) struct Backing {
    repairer: Repairer,
    snapshot: SnapshotId,
    /// The base of that snapshot, or itself if it is one.
    generation: SnapshotId,
    /// Set until the regions read a snapshot that is complete.
    remote: Option<Remote>,
    backfill: Option<Backfill>,
    regions: Vec<Weak<LazyRegion>>,
    /// The changes that a log has made to the snapshot, until the VM has stored one that includes them.
    pub(super) tail: Option<Changes>,
    pub(super) abandoned: Arc<Abandoned>,
    /// Set when a region cannot read a chunk.
    has_failed: Arc<AtomicBool>,
}

struct Remote {
    peers: Peers,
    reader: Reader,
    /// The bytes that had been fetched on demand when the reader was opened.
    bytes_on_demand: u64,
}

impl Backing {
    /// `remote` is given if part of the snapshot is still on peers.
    pub(super) fn new(
        repairer: Repairer,
        snapshot: SnapshotId,
        base: Option<SnapshotId>,
        remote: Option<Arc<RemoteSnapshot>>,
    ) -> Self {
        let remote = remote.map(|remote| Remote {
            peers: Peers { repairer: repairer.clone(), remote: remote.clone() },
            reader: Reader::Gathered(remote),
            bytes_on_demand: 0,
        });
        let generation = base.unwrap_or(snapshot);
        Self {
            repairer,
            snapshot,
            generation,
            remote,
            backfill: None,
            regions: Vec::new(),
            tail: None,
            abandoned: Arc::default(),
            has_failed: Arc::default(),
        }
    }

    /// The snapshot as it was gathered, if part of it was on peers.
    pub(super) fn gathered(&self) -> Option<Arc<RemoteSnapshot>> {
        self.remote.as_ref().map(|remote| remote.peers.remote.clone())
    }

    /// The source of a region for the VM; none if the snapshot lacks it.
    pub(super) fn region(&mut self, name: &'static str) -> Result<Option<Arc<dyn BlockSource>>, ReadError> {
        self.following(name, Contents::WithTail)
    }

    /// The disk without the tail, which the [loose pages](sustain_log::Base::share) of that tail read.
    pub(super) fn stored_disk(&mut self) -> Result<Option<Arc<dyn BlockSource>>, ReadError> {
        self.following(REGION_DISK, Contents::Stored)
    }

    /// Opens a region that moves on to later snapshots.
    fn following(
        &mut self,
        name: &'static str,
        contents: Contents,
    ) -> Result<Option<Arc<dyn BlockSource>>, ReadError> {
        let Some(source) = self.open(name, contents)? else { return Ok(None) };
        let region =
            Arc::new(LazyRegion { name, contents, bytes: source.bytes(), source: RwLock::new(source) });
        self.regions.retain(|region| region.strong_count() > 0);
        self.regions.push(Arc::downgrade(&region));
        Ok(Some(region))
    }

    /// The disk of the VM's newest snapshot, which has this base. None while the VM needs more than a complete snapshot
    /// in this node's store.
    pub(super) fn newest_disk(
        &mut self,
        snapshot: SnapshotId,
        generation: SnapshotId,
    ) -> Result<Option<Arc<dyn BlockSource>>, ReadError> {
        self.follow(snapshot, generation, false);
        if self.tail.is_some() || self.remote.is_some() {
            return Ok(None);
        }
        self.snapshot = snapshot;
        self.region(REGION_DISK)
    }

    fn open(&self, name: &str, contents: Contents) -> Result<Option<Arc<dyn BlockSource>>, ReadError> {
        let tail = if contents == Contents::WithTail { self.tail.as_ref() } else { None };
        let changed =
            tail.into_iter().flat_map(|tail| &tail.regions).find(|(other, _)| other.as_str() == name);
        Ok(self.open_stored(name)?.map(|snapshot| match changed {
            Some((_, changed)) => Arc::new(ChangedBlocks { snapshot, changed: changed.clone() }),
            None => snapshot,
        }))
    }

    /// A region as the snapshot has it.
    pub(super) fn open_stored(&self, name: &str) -> Result<Option<Arc<dyn BlockSource>>, ReadError> {
        if let Some(Remote { peers, reader, .. }) = &self.remote {
            let region = reader.regions().iter().find(|region| region.name.as_str() == name);
            return Ok(region.map(|region| {
                let (peers, reader) = (peers.clone(), reader.clone());
                Arc::new(RemoteBlocks { peers, reader, region: region.name.clone(), bytes: region.bytes })
                    as _
            }));
        }
        let (repairer, snapshot) = (self.repairer.clone(), self.snapshot);
        let blocks = SnapshotBlocks::of_region(repairer.store.open_snapshot(snapshot)?, name);
        let has_failed = self.has_failed.clone();
        let repair = move |pack| {
            has_failed.store(true, Ordering::Relaxed);
            repairer.pack(snapshot, pack).map_err(|error| Unavailable::new(error_chain(&error)))
        };
        let abandoned = if name == REGION_DISK { self.abandoned.clone() } else { Arc::default() };
        Ok(blocks.map(|blocks| Arc::new(blocks.mended_by(repair).without(abandoned)) as _))
    }

    /// Starts to fetch what is still on peers. The VM has resumed.
    pub(super) fn fill(&mut self, reports: mpsc::Sender<VmReport>) {
        let start = |remote: &Remote| Backfill::start(remote.peers.clone(), remote.reader.clone(), reports);
        self.backfill = self.remote.as_ref().map(start);
    }

    /// Like [`Backing::fill`], for a VM that was rolled back. Its snapshots continue `left`, of which part is still on
    /// peers even if the restored snapshot is complete.
    pub(super) fn fill_left(
        &mut self,
        left: SnapshotId,
        remote: Arc<RemoteSnapshot>,
        reports: mpsc::Sender<VmReport>,
    ) -> Result<(), ReadError> {
        let reader = Reader::Stored(Arc::new(self.repairer.store.open_snapshot(left)?));
        let peers = Peers { repairer: self.repairer.clone(), remote };
        // The regions keep their sources until they follow the VM's first snapshot.
        self.remote.get_or_insert_with(|| Remote {
            peers: peers.clone(),
            reader: reader.clone(),
            bytes_on_demand: 0,
        });
        self.backfill = Some(Backfill::start(peers, reader, reports));
        Ok(())
    }

    /// What is still on peers.
    pub(super) fn remainder(&self) -> Option<Arc<Remainder>> {
        self.backfill.as_ref().and_then(Backfill::remainder)
    }

    /// The VM has taken a snapshot, or a rebase has rewritten its newest. The regions move to that if it is of another
    /// generation, if the last pack has arrived, or if chunks were fetched: it has those that the guest changed, which
    /// need not be fetched again. `is_new`: the VM has taken it, so it includes a replayed tail.
    pub(super) fn follow(&mut self, snapshot: SnapshotId, generation: SnapshotId, is_new: bool) {
        let had_tail = self.tail.take_if(|_| is_new).is_some();
        let is_complete = self.remainder().is_none();
        let is_outdated =
            |remote: &Remote| is_complete || remote.peers.remote.bytes_on_demand() > remote.bytes_on_demand;
        if generation == self.generation && !had_tail && !self.remote.as_ref().is_some_and(is_outdated) {
            return;
        }
        self.move_to(snapshot, generation);
    }

    /// Moves the regions to the VM's newest snapshot, if a read of an older one has failed.
    pub(super) fn leave_damage(&mut self, newest: SnapshotId) {
        if self.has_failed.swap(false, Ordering::Relaxed)
            && self.tail.is_none()
            && let Ok((manifest, _)) = self.repairer.store.manifest(newest)
        {
            self.move_to(newest, manifest.base().unwrap_or(newest));
        }
    }

    /// Moves the regions to a snapshot of the VM, which has this base.
    pub(super) fn move_to(&mut self, snapshot: SnapshotId, generation: SnapshotId) {
        self.snapshot = snapshot;
        self.generation = generation;
        if self.remainder().is_none() {
            (self.remote, self.backfill) = (None, None);
        }
        if let Err(error) = self.reopen() {
            // The previous snapshot stays readable.
            tracing::warn!(error = error_chain(&error), "the VM keeps reading an older snapshot");
        }
    }

    fn reopen(&mut self) -> Result<(), ReadError> {
        if let Some(remote) = &mut self.remote {
            remote.bytes_on_demand = remote.peers.remote.bytes_on_demand();
            remote.reader = Reader::Stored(Arc::new(self.repairer.store.open_snapshot(self.snapshot)?));
            self.backfill.iter().for_each(|backfill| backfill.watch(remote.reader.clone()));
        }
        for region in self.regions.iter().filter_map(Weak::upgrade) {
            if let Some(source) = self.open(region.name, region.contents)? {
                *region.source.write() = source;
            }
        }
        Ok(())
    }
}

/// What a region reads while the VM has a tail.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Contents {
    Stored,
    WithTail,
}

/// A region whose source can be replaced.
struct LazyRegion {
    name: &'static str,
    contents: Contents,
    /// Its size when it was restored. A later snapshot's may be greater.
    bytes: u64,
    source: RwLock<Arc<dyn BlockSource>>,
}

impl LazyRegion {
    /// Calls `read` with a buffer of the size that the chunk has in the present source.
    fn read<T>(
        &self,
        chunk: u64,
        buffer: &mut [u8],
        read: impl FnOnce(&dyn BlockSource, &mut [u8]) -> T,
    ) -> T {
        let source = self.source.read().clone();
        let bytes = chunk_bytes_at(source.bytes(), chunk);
        if bytes <= buffer.len() {
            return read(&*source, buffer);
        }
        let mut grown = vec![0; bytes];
        let outcome = read(&*source, &mut grown);
        buffer.copy_from_slice(&grown[..buffer.len()]);
        outcome
    }
}

impl BlockSource for LazyRegion {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<ChunkContent, Unavailable> {
        self.read(chunk, buffer, |source, buffer| source.read_chunk(chunk, buffer))
    }

    fn prefetch_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<Option<ChunkContent>, Unavailable> {
        self.read(chunk, buffer, |source, buffer| source.prefetch_chunk(chunk, buffer))
    }

    fn next_data(&self, chunk: u64) -> u64 {
        let source = self.source.read().clone();
        source.next_data(chunk)
    }

    fn is_quick(&self, chunk: u64) -> bool {
        let source = self.source.read().clone();
        source.is_quick(chunk)
    }

    fn may_be_lost(&self, chunk: u64) -> bool {
        self.source.read().may_be_lost(chunk)
    }
}

/// A region of a snapshot of which some packs are on peers.
struct RemoteBlocks {
    peers: Peers,
    reader: Reader,
    region: RegionName,
    bytes: u64,
}

impl RemoteBlocks {
    fn read_here(&self, chunk: u64, buffer: &mut [u8]) -> Result<ChunkContent, ReadError> {
        Ok(match self.reader.read_chunk(&self.region, chunk, buffer)? {
            ChunkRead::Data => ChunkContent::Data,
            ChunkRead::Zero => ChunkContent::Zero,
        })
    }

    /// Handles a chunk that is local but unreadable. A self-contained chunk is fetched from a peer. For any other,
    /// the damaged packs are quarantined and the read fails until they have been fetched again.
    fn read_damaged(
        &self,
        chunk: u64,
        buffer: &mut [u8],
        error: &ReadError,
    ) -> Result<ChunkContent, Unavailable> {
        if let Some((pack, id)) = self.reader.chunk_of(&self.region, chunk) {
            let plain = self.peers.chunk(pack, id)?;
            if plain.len() != buffer.len() {
                return Err(Unavailable::new("the fetched chunk has the wrong size"));
            }
            buffer.copy_from_slice(&plain);
            return Ok(ChunkContent::Data);
        }
        for pack in self.reader.packs_of(&self.region, chunk) {
            let damaged = self.peers.repairer.quarantine_if_damaged(pack.id);
            damaged.map_err(|error| Unavailable::new(error_chain(&error)))?;
        }
        Err(Unavailable::new(error_chain(error)))
    }
}

impl BlockSource for RemoteBlocks {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<ChunkContent, Unavailable> {
        let mut fetched = 0;
        loop {
            match self.read_here(chunk, buffer) {
                Ok(content) => return Ok(content),
                // This chunk, one that it is assembled from, or a node of the index is still on peers.
                Err(ReadError::Elsewhere { pack, chunk }) if fetched < limits::CHUNKS_FETCHED_FOR_ONE => {
                    self.reader.supply(chunk, &self.peers.chunk(pack, chunk)?);
                    fetched += 1;
                }
                Err(error) => return self.read_damaged(chunk, buffer, &error),
            }
        }
    }

    /// The backfill brings the pack, which is repaired once it is here.
    fn prefetch_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<Option<ChunkContent>, Unavailable> {
        Ok(self.read_here(chunk, buffer).ok())
    }

    fn next_data(&self, chunk: u64) -> u64 {
        self.reader.chunks_from(&self.region, chunk).next().map_or(u64::MAX, |(position, _)| position)
    }

    fn may_be_lost(&self, chunk: u64) -> bool {
        self.reader.may_be_lost(&self.region, chunk)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A region of this size in which each byte is the low byte of its offset.
    struct Counting(u64);

    impl BlockSource for Counting {
        fn bytes(&self) -> u64 {
            self.0
        }

        fn read_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<ChunkContent, Unavailable> {
            assert_eq!(buffer.len(), chunk_bytes_at(self.0, chunk));
            buffer.iter_mut().enumerate().for_each(|(offset, byte)| *byte = offset as u8);
            Ok(ChunkContent::Data)
        }
    }

    #[test]
    fn the_short_last_chunk_is_read_from_a_snapshot_whose_disk_has_grown() {
        let region = LazyRegion {
            contents: Contents::WithTail,
            name: "disk0",
            bytes: 65_539,
            source: RwLock::new(Arc::new(Counting(1 << 20))),
        };
        let mut last = [9; 3];
        assert_eq!(region.read_chunk(1, &mut last), Ok(ChunkContent::Data));
        assert_eq!((last, region.bytes()), ([0, 1, 2], 65_539));
    }
}
