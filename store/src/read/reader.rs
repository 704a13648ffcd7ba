//! Reading single chunks of a snapshot, in any order: for what is restored on demand.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::{ChunkId, Manifest, PackId, PackRef, Region, RegionName, SnapshotId, chunk_bytes_at};

use super::chunk_reader::{ChunkReader, Chunks, Supplied};
use super::loaded::{Whole, visible, with_base};
use crate::error::{Fault, ReadError};
use crate::limits;
use crate::state::catalog::Catalog;
use crate::state::catalog::pins::Pin;
use crate::state::catalog::view::State;
use crate::state::packs::chunk_index::Place;

/// What a position of the grid holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChunkRead {
    /// Zeros, which are not stored. The buffer is as it was.
    Zero,
    /// What is now in the buffer.
    Data,
}

/// A snapshot whose chunks can be read in any order, from several threads. While it lives, no rebase removes
/// the packs that it reads.
pub struct SnapshotReader {
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) whole: Whole,
    _pin: Pin,
    supplied: Supplied,
    /// Not in use at present. Their number is bounded by the threads that read at once.
    idle: Mutex<Vec<ChunkReader>>,
}

impl fmt::Debug for SnapshotReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotReader").field("snapshot", &self.whole.snapshot.id).finish_non_exhaustive()
    }
}

impl SnapshotReader {
    pub(crate) fn open(catalog: &Arc<Catalog>, id: SnapshotId) -> Result<Self, ReadError> {
        let choose = |state: &State| {
            let (base, snapshot) = with_base(&catalog.lost, state, &visible(state, id)?)?;
            let packs = base.manifest.packs.iter().chain(&snapshot.manifest.packs);
            let pinned = packs.map(|pack| *pack.id.as_bytes()).collect();
            Ok::<_, ReadError>(((base, snapshot), pinned))
        };
        let ((base, snapshot), pin) = catalog.pinned(choose)?;
        let whole = Whole::load(&catalog.pack_store, &base, &snapshot)?;
        Ok(Self::new(catalog, whole, pin))
    }

    /// The reader of what was loaded, whose packs are pinned.
    pub(crate) fn new(catalog: &Arc<Catalog>, mut whole: Whole, pin: Pin) -> Self {
        // Only who pushes on needs it as it is stored.
        whole.parts = Vec::new();
        Self {
            catalog: catalog.clone(),
            whole,
            _pin: pin,
            supplied: Supplied::new(catalog.clone()),
            idle: Mutex::default(),
        }
    }

    /// The snapshot's regions.
    #[must_use]
    pub fn regions(&self) -> &[Region] {
        &self.whole.snapshot.manifest.regions
    }

    /// The positions of a region that are not zero, in ascending order.
    pub fn data_positions(&self, region: &RegionName) -> impl Iterator<Item = u64> + '_ {
        self.whole.located.chunks_from(region, 0).map(|(position, _)| position)
    }

    /// Reads the chunk at a position into a buffer of [`CHUNK_BYTES`](sustain_proto::limits::CHUNK_BYTES) or,
    /// at the end of the region, of what is left of it.
    ///
    /// # Errors
    /// If the region has no such position, the buffer has another size, or the chunk can't be read or is
    /// not what its id says; the buffer's contents are then of no worth.
    pub fn read_chunk(
        &self,
        region: &RegionName,
        position: u64,
        buf: &mut [u8],
    ) -> Result<ChunkRead, ReadError> {
        let id = self.whole.snapshot.id;
        let outside =
            || ReadError::NotFound { selector: format!("{id}, chunk {position} of region {region}") };
        let described = self.regions().iter().find(|known| known.name == *region).ok_or_else(outside)?;
        let start = position.checked_mul(sustain_proto::limits::CHUNK_BYTES as u64);
        if start.is_none_or(|start| start >= described.bytes)
            || chunk_bytes_at(described.bytes, position) != buf.len()
        {
            return Err(outside());
        }
        let chunk = self.whole.located.region(region).and_then(|chunks| chunks.get(position));
        let Some(chunk) = chunk else { return Ok(ChunkRead::Zero) };
        let place = self.whole.catalogue.place(chunk);
        let mut reader = self.take()?;
        buf.copy_from_slice(reader.chunk(self.chunks(), place)?);
        self.put(reader);
        Ok(ChunkRead::Data)
    }

    /// Hands over a chunk that [`ReadError::Elsewhere`] asked for, whose bytes
    /// [`Store::open_records`](crate::Store::open_records) has checked. The last few are kept.
    pub fn supply(&self, chunk: ChunkId, plain: &[u8]) {
        self.supplied.put(chunk, plain.into());
    }

    /// The packs that were not here when the snapshot was opened and still are not.
    #[must_use]
    pub fn packs_elsewhere(&self) -> Vec<PackRef> {
        let state = self.catalog.state();
        self.whole.catalogue.foreign().filter(|pack| !state.packs.contains_key(&pack.id)).collect()
    }

    /// Where its chunks are read from.
    pub(crate) fn chunks(&self) -> Chunks<'_> {
        let chunks = Chunks::new(&self.catalog.pack_store, &self.whole.catalogue);
        Chunks { supplied: Some(&self.supplied), ..chunks }
    }

    fn take(&self) -> Result<ChunkReader, Fault> {
        let idle = self.idle.lock().pop();
        idle.map_or_else(ChunkReader::new, Ok)
    }

    fn put(&self, reader: ChunkReader) {
        let mut idle = self.idle.lock();
        if idle.len() < limits::READERS_IDLE_MAX {
            idle.push(reader);
        }
    }

    /// The snapshot that is read.
    #[must_use]
    pub fn snapshot(&self) -> SnapshotId {
        self.whole.snapshot.id
    }

    /// Its manifest.
    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        &self.whole.snapshot.manifest
    }

    /// The chunk at a position; none where the region is zero, or has no such position or name. Equal chunks have equal
    /// ids, in all snapshots of a store.
    #[must_use]
    pub fn chunk_id(&self, region: &RegionName, position: u64) -> Option<ChunkId> {
        let chunk = self.whole.located.region(region)?.get(position)?;
        Some(self.whole.catalogue.id(chunk))
    }

    /// The positions from `first` on that are not zero, in ascending order, each with its chunk.
    pub fn chunks_from(&self, region: &RegionName, first: u64) -> impl Iterator<Item = (u64, ChunkId)> + '_ {
        let chunks = self.whole.located.chunks_from(region, first);
        chunks.map(|(position, chunk)| (position, self.whole.catalogue.id(chunk)))
    }

    /// The chunk at a position and the pack that holds it, if it is not zero and can be had by itself.
    #[must_use]
    pub fn chunk_of(&self, region: &RegionName, position: u64) -> Option<(PackRef, ChunkId)> {
        let (chunk, place) = self.place_of(region, position)?;
        let catalogue = &self.whole.catalogue;
        catalogue.is_alone(place).then(|| (catalogue.pack(place.pack), chunk))
    }

    /// The packs that reading the chunk at a position takes, its own first. None if it is zero.
    #[must_use]
    pub fn packs_of(&self, region: &RegionName, position: u64) -> Vec<PackRef> {
        let catalogue = &self.whole.catalogue;
        let Some((_, place)) = self.place_of(region, position) else { return Vec::new() };
        let own = catalogue.block_of(place);
        let mut packs = vec![catalogue.pack(own.pack)];
        for block in catalogue.blocks_needed([own]) {
            let pack = catalogue.pack(block.pack);
            if !packs.contains(&pack) {
                packs.push(pack);
            }
        }
        packs
    }

    fn place_of(&self, region: &RegionName, position: u64) -> Option<(ChunkId, Place)> {
        let chunk = self.whole.located.region(region)?.get(position)?;
        Some((self.whole.catalogue.id(chunk), self.whole.catalogue.place(chunk)))
    }

    /// The packs that were here when the snapshot was opened.
    #[must_use]
    pub fn packs_here(&self) -> Vec<PackRef> {
        let foreign: BTreeSet<PackId> = self.whole.catalogue.foreign().map(|pack| pack.id).collect();
        let packs = self.whole.catalogue.packs().iter().map(|(pack, _)| *pack);
        packs.filter(|pack| !foreign.contains(&pack.id)).collect()
    }
}
