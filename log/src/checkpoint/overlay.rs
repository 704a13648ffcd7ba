//! The recently changed chunks of a VM, as of its last checkpoint.
//!
//! A primary encodes checkpoints against them and writes its next snapshot from them. A takeover builds them from the
//! log's tail and lays them over the restored snapshot.
//!
//! The writes that a primary takes from a disk's stream are an exception. The overlay only counts their chunks and
//! caches some pages, and the snapshot reads them from the disk. A takeover keeps such writes as
//! [loose pages](super::loose).

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{Held, Region, RegionName};
use sustain_store::RegionSource;

use super::loose::LoosePages;
use super::page_cache::PageCache;
use super::page_index::PageIndex;
use super::sealed::Deferred;
use super::streamed::Streamed;
use super::zeroed::is_zero_chunk;
use crate::entry::{Hash, hash_of};
use crate::limits::{
    CACHED_CHUNKS_MAX, IDLE_UNSAVED_CHUNKS_DUE, PAGE_BYTES, TAIL_BYTES_DUE, UNSAVED_CHUNKS_DUE,
};

pub(super) const CHUNK: u64 = CHUNK_BYTES as u64;

#[derive(Debug, Clone)]
pub(super) struct Chunk {
    /// A whole chunk, with zeros beyond the region's end.
    pub(super) bytes: Arc<Vec<u8>>,
    /// The number of the checkpoint that last changed it.
    pub(super) changed: u64,
}

#[derive(Debug, Clone, Default)]
pub(super) struct RegionState {
    pub(super) bytes: u64,
    pub(super) chunks: BTreeMap<u64, Chunk>,
    /// The number of the checkpoint that last changed the size, and with it every chunk.
    pub(super) resized: u64,
    /// Streamed pages that lie in none of the chunks.
    pub(super) pages: PageCache,
    /// The unsaved changes of all such pages.
    pub(super) streamed: Streamed,
    /// The unsaved pages that a replay has kept without their chunks. Later checkpoints leave them as they are, so one
    /// of the chunks, or the disk, takes precedence.
    pub(super) loose: Option<Arc<LoosePages>>,
    /// The unsaved sealed chunks that a replay has not decoded. None of them is among the chunks.
    pub(super) deferred: BTreeMap<u64, Deferred>,
}

impl RegionState {
    /// The contents of a page, if the overlay has them.
    pub(super) fn page(&self, page: u64) -> Option<&[u8]> {
        let offset = page * PAGE_BYTES as u64;
        match self.chunks.get(&(offset / CHUNK)) {
            Some(chunk) => Some(&chunk.bytes[(offset % CHUNK) as usize..][..PAGE_BYTES]),
            None => self.pages.get(page),
        }
    }
}

/// The chunks that differ from the last stored snapshot, and a cache of others.
#[derive(Debug, Clone)]
pub struct Overlay {
    pub(super) regions: BTreeMap<RegionName, RegionState>,
    /// The number of checkpoints so far.
    pub(super) count: u64,
    /// The last checkpoint that a stored snapshot includes.
    saved: u64,
    /// The digest of the last checkpoint, or the hash of the snapshot that was written from it.
    pub(super) link: Hash,
    /// The size of the checkpoints since the last snapshot began, and half of what they have copied.
    pub(super) tail_bytes: usize,
    pub(crate) cached_chunks_max: usize,
    /// The pages that a checkpoint may copy. None while checkpoints have log format 1.
    pub(super) index: Option<PageIndex>,
    /// The size of the pages that the last checkpoint has copied, and the weight of the ranges that it has zeroed.
    pub(crate) copied_bytes: usize,
    /// Streamed pages count as pages, and not with their whole chunks.
    pub(super) counts_pages: bool,
}

/// What a snapshot must store besides its parent's contents. It shares the overlay's chunks until they change.
#[derive(Debug, Clone, Default)]
pub struct Changes {
    /// All regions, also unchanged ones.
    pub regions: BTreeMap<RegionName, ChangedRegion>,
    checkpoint: u64,
}

/// The changed chunks of a region. Reading any other fails.
#[derive(Debug, Clone)]
pub struct ChangedRegion {
    bytes: u64,
    is_resized: bool,
    chunks: BTreeMap<u64, Arc<Vec<u8>>>,
    loose: Option<Arc<LoosePages>>,
}

impl Overlay {
    /// The overlay of a VM whose state is this snapshot.
    #[must_use]
    pub fn new(snapshot: Held, regions: &[Region]) -> Self {
        let state = |region: &Region| {
            (region.name.clone(), RegionState { bytes: region.bytes, ..Default::default() })
        };
        let (regions, link) = (regions.iter().map(state).collect(), hash_of(&snapshot, &[]));
        Self {
            regions,
            count: 0,
            saved: 0,
            link,
            tail_bytes: 0,
            cached_chunks_max: CACHED_CHUNKS_MAX,
            index: None,
            copied_bytes: 0,
            counts_pages: false,
        }
    }

    /// Sets whether the next streamed pages count by themselves, because the voters need not hold their chunks.
    pub const fn count_pages(&mut self, counts_pages: bool) {
        self.counts_pages = counts_pages;
    }

    /// Sets whether checkpoints may have log format 2. No capture may be in progress.
    pub fn allow_copies(&mut self, is_allowed: bool) {
        if is_allowed != self.index.is_some() {
            self.index = is_allowed.then(PageIndex::default);
        }
    }

    /// A snapshot is written from the last checkpoint, so a replay may begin here.
    pub fn mark(&mut self, snapshot: Held) {
        (self.link, self.tail_bytes) = (hash_of(&snapshot, &[]), 0);
    }

    pub(super) fn chunks(&self) -> impl Iterator<Item = &Chunk> {
        self.regions.values().flat_map(|region| region.chunks.values())
    }

    /// The memory that the changes take in a replay, in chunks. Those that a range has covered take none.
    #[must_use]
    pub fn unsaved_chunks(&self) -> usize {
        let streamed: usize = self.regions.values().map(|region| region.streamed.weight()).sum();
        streamed
            + self.chunks().filter(|chunk| self.is_unsaved(chunk) && !is_zero_chunk(&chunk.bytes)).count()
    }

    /// The size of the pages that the last checkpoint has copied, and the weight of the ranges that it has zeroed.
    #[must_use]
    pub const fn copied_bytes(&self) -> u64 {
        self.copied_bytes as u64
    }

    pub(super) const fn is_unsaved(&self, chunk: &Chunk) -> bool {
        chunk.changed > self.saved
    }

    /// Whether so much has changed that a snapshot is due, whatever the interval.
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.tail_bytes >= TAIL_BYTES_DUE || self.unsaved_chunks() >= UNSAVED_CHUNKS_DUE
    }

    /// The size of the entries since the last snapshot, with what their replay copies.
    #[must_use]
    pub const fn tail_bytes(&self) -> usize {
        self.tail_bytes
    }

    /// Whether a snapshot of an idle guest is due. Its background work keeps changing a few bytes of the same chunks.
    #[must_use]
    pub fn is_large_for_idle_guest(&self) -> bool {
        self.tail_bytes >= TAIL_BYTES_DUE || self.unsaved_chunks() >= IDLE_UNSAVED_CHUNKS_DUE
    }

    /// The changes since the last stored snapshot.
    #[must_use]
    pub fn changes(&self) -> Changes {
        let changed = |region: &RegionState| {
            let unsaved = region.chunks.iter().filter(|(_, chunk)| self.is_unsaved(chunk));
            let chunks = unsaved.map(|(at, chunk)| (*at, chunk.bytes.clone())).collect();
            let is_resized = region.resized > self.saved;
            ChangedRegion { bytes: region.bytes, is_resized, chunks, loose: region.loose.clone() }
        };
        let regions = self.regions.iter().map(|(name, region)| (name.clone(), changed(region))).collect();
        Changes { regions, checkpoint: self.count }
    }

    /// A snapshot with these changes is stored. The most recently changed of its chunks stay in the cache.
    pub fn saved(&mut self, changes: Changes) {
        self.saved_up_to(changes.checkpoint);
    }

    /// The same for the snapshot that was written from the checkpoint with this number.
    pub(super) fn saved_up_to(&mut self, checkpoint: u64) {
        self.saved = self.saved.max(checkpoint);
        for region in self.regions.values_mut() {
            region.streamed.saved_up_to(self.saved);
            region.loose.take_if(|loose| loose.changed <= self.saved);
            region.deferred.retain(|_, deferred| deferred.changed > self.saved);
        }
        self.shrink_cache(self.cached_chunks_max);
    }

    /// Keeps at most this many of the chunks that a stored snapshot has: those that have changed last.
    pub fn shrink_cache(&mut self, chunks_max: usize) {
        let cached = self.chunks().filter(|chunk| !self.is_unsaved(chunk));
        let mut ages: Vec<u64> = cached.map(|chunk| chunk.changed).collect();
        ages.sort_unstable_by(|one, other| other.cmp(one));
        if let Some(evicted) = ages.get(chunks_max) {
            self.regions.values_mut().for_each(|region| region.chunks.retain(|_, it| it.changed > *evicted));
        }
    }
}

impl ChangedRegion {
    /// Whether its size differs from the parent's. All of its chunks are then here.
    #[must_use]
    pub const fn is_resized(&self) -> bool {
        self.is_resized
    }

    /// The chunk at this position, if all of it is here.
    #[must_use]
    pub fn chunk(&self, position: u64) -> Option<&[u8]> {
        let bytes = self.bytes.saturating_sub(position.saturating_mul(CHUNK)).min(CHUNK);
        self.chunks.get(&position).map(|chunk| &chunk[..bytes as usize])
    }

    /// Changes the parent's chunk at a position of which only some pages are here.
    pub fn lay_over(&self, position: u64, chunk: &mut [u8]) {
        if let Some(loose) = &self.loose {
            loose.lay_over(position * CHUNK, chunk);
        }
    }

    fn loose_positions_from(&self, position: u64) -> impl Iterator<Item = u64> {
        self.loose.iter().flat_map(move |loose| loose.positions_from(position))
    }

    /// The position of the first changed chunk from this one on.
    #[must_use]
    pub fn next_position(&self, position: u64) -> Option<u64> {
        let whole = self.chunks.range(position..).next().map(|(position, _)| *position);
        whole.into_iter().chain(self.loose_positions_from(position).next()).min()
    }

    /// The positions of the changed chunks.
    pub fn positions(&self) -> impl Iterator<Item = u64> {
        std::iter::successors(self.next_position(0), |position| self.next_position(position + 1))
    }

    /// The bytes of the changed chunks.
    #[must_use]
    pub fn ranges(&self) -> Vec<Range<u64>> {
        self.positions().map(|at| at * CHUNK..self.bytes.min((at + 1) * CHUNK)).collect()
    }
}

impl RegionSource for ChangedRegion {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read_at(&self, mut offset: u64, mut buffer: &mut [u8]) -> io::Result<()> {
        while !buffer.is_empty() {
            let position = offset / CHUNK;
            let within = (offset % CHUNK) as usize;
            let (part, rest) = buffer.split_at_mut(buffer.len().min(CHUNK_BYTES - within));
            let is_inside = offset + part.len() as u64 <= self.bytes;
            match (self.chunks.get(&position), &self.loose) {
                (Some(chunk), _) if is_inside => part.copy_from_slice(&chunk[within..][..part.len()]),
                (None, Some(loose)) if is_inside && self.next_position(position) == Some(position) => {
                    loose.read_at(offset, part)?;
                }
                _ => return Err(io::Error::other(format!("byte {offset} is in no checkpoint"))),
            }
            offset += part.len() as u64;
            buffer = rest;
        }
        Ok(())
    }
}
