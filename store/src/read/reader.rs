//! Random access to a snapshot's chunks, for on-demand restore, comparison and repair.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::{ChunkId, Manifest, PackId, PackRef, Region, RegionName, SnapshotId, chunk_bytes_at};

use super::chunk_reader::{ChunkReader, Chunks, Supplied};
use super::loaded::{LoadedSnapshot, base_of, visible};
use crate::error::{Fault, ReadError};
use crate::limits;
use crate::state::catalog::Catalog;
use crate::state::catalog::pins::Pin;
use crate::state::catalog::view::State;
use crate::state::packs::chunk_index::Place;

/// The contents of a chunk position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChunkRead {
    /// All zeros, which are not stored. The buffer is unchanged.
    Zero,
    /// Data, which is now in the buffer.
    Data,
}

/// Reads a snapshot's chunks in any order and from several threads. While it exists, no rebase removes its packs.
pub struct SnapshotReader {
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) loaded: LoadedSnapshot,
    _pin: Pin,
    supplied: Supplied,
    /// Idle chunk readers, at most one per concurrently reading thread.
    idle: Mutex<Vec<ChunkReader>>,
}

impl fmt::Debug for SnapshotReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotReader").field("snapshot", &self.loaded.snapshot.id).finish_non_exhaustive()
    }
}

impl SnapshotReader {
    pub(crate) fn open(catalog: &Arc<Catalog>, id: SnapshotId) -> Result<Self, ReadError> {
        let choose = |state: &State| {
            let snapshot = visible(state, id)?;
            let base = base_of(&catalog.lost, state, &snapshot)?;
            let packs = base.manifest.packs.iter().chain(&snapshot.manifest.packs);
            let pinned = packs.map(|pack| *pack.id.as_bytes()).collect();
            Ok::<_, ReadError>(((base, snapshot), pinned))
        };
        let ((base, snapshot), pin) = catalog.pinned(choose)?;
        let loaded = LoadedSnapshot::load(&catalog.pack_store, &base, &snapshot)?;
        Ok(Self::new(catalog, loaded, pin))
    }

    /// Wraps a loaded snapshot whose packs are pinned.
    pub(crate) fn new(catalog: &Arc<Catalog>, mut loaded: LoadedSnapshot, pin: Pin) -> Self {
        // Only a push needs the stored index parts.
        loaded.parts = Vec::new();
        Self {
            catalog: catalog.clone(),
            loaded,
            _pin: pin,
            supplied: Supplied::new(catalog.clone()),
            idle: Mutex::default(),
        }
    }

    /// The snapshot's regions.
    #[must_use]
    pub fn regions(&self) -> &[Region] {
        &self.loaded.snapshot.manifest.regions
    }

    /// The non-zero positions of a region, in ascending order.
    pub fn data_positions(&self, region: &RegionName) -> impl Iterator<Item = u64> + '_ {
        self.loaded.located.chunks_from(region, 0).map(|(position, _)| position)
    }

    /// Reads the chunk at a position. The buffer must be [`CHUNK_BYTES`](sustain_proto::limits::CHUNK_BYTES) long or,
    /// for the last chunk, as long as the rest of the region.
    ///
    /// # Errors
    /// If the position is out of range, the buffer has the wrong size, or the chunk is unreadable or does not match
    /// its id. The buffer's contents are then unspecified.
    pub fn read_chunk(
        &self,
        region: &RegionName,
        position: u64,
        buf: &mut [u8],
    ) -> Result<ChunkRead, ReadError> {
        let id = self.loaded.snapshot.id;
        let outside =
            || ReadError::NotFound { selector: format!("{id}, chunk {position} of region {region}") };
        let described = self.regions().iter().find(|known| known.name == *region).ok_or_else(outside)?;
        let start = position.checked_mul(sustain_proto::limits::CHUNK_BYTES as u64);
        if start.is_none_or(|start| start >= described.bytes)
            || chunk_bytes_at(described.bytes, position) != buf.len()
        {
            return Err(outside());
        }
        let chunk = self.loaded.located.region(region).and_then(|chunks| chunks.get(position));
        let Some(chunk) = chunk else { return Ok(ChunkRead::Zero) };
        let place = self.loaded.chunk_index.place(chunk);
        let mut reader = self.take()?;
        buf.copy_from_slice(reader.chunk(self.chunks(), place)?);
        self.put(reader);
        Ok(ChunkRead::Data)
    }

    /// Supplies a chunk that [`ReadError::Elsewhere`] requested and
    /// [`Store::open_records`](crate::Store::open_records) has verified. The last few are cached.
    pub fn supply(&self, chunk: ChunkId, plain: &[u8]) {
        self.supplied.put(chunk, plain.into());
    }

    /// The packs that were absent when the snapshot was opened and still are.
    #[must_use]
    pub fn packs_elsewhere(&self) -> Vec<PackRef> {
        let state = self.catalog.state();
        self.loaded.chunk_index.foreign().filter(|pack| !state.packs.contains_key(&pack.id)).collect()
    }

    /// The source for reading the snapshot's chunks.
    pub(crate) fn chunks(&self) -> Chunks<'_> {
        let chunks = Chunks::new(&self.catalog.pack_store, &self.loaded.chunk_index);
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

    /// The snapshot's id.
    #[must_use]
    pub fn snapshot(&self) -> SnapshotId {
        self.loaded.snapshot.id
    }

    /// Its manifest.
    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        &self.loaded.snapshot.manifest
    }

    /// The id of the chunk at a position; `None` if it is zero or there is no such position or region. Equal chunks
    /// under the same key have equal ids in all snapshots.
    #[must_use]
    pub fn chunk_id(&self, region: &RegionName, position: u64) -> Option<ChunkId> {
        let chunk = self.loaded.located.region(region)?.get(position)?;
        Some(self.loaded.chunk_index.id(chunk))
    }

    /// The non-zero positions from `first` on, in ascending order, with their chunk ids.
    pub fn chunks_from(&self, region: &RegionName, first: u64) -> impl Iterator<Item = (u64, ChunkId)> + '_ {
        let chunks = self.loaded.located.chunks_from(region, first);
        chunks.map(|(position, chunk)| (position, self.loaded.chunk_index.id(chunk)))
    }

    /// The chunk at a position and its pack, if the chunk is non-zero and can be fetched on its own.
    #[must_use]
    pub fn chunk_of(&self, region: &RegionName, position: u64) -> Option<(PackRef, ChunkId)> {
        let (chunk, place) = self.place_of(region, position)?;
        let chunk_index = &self.loaded.chunk_index;
        chunk_index.is_self_contained(place).then(|| (chunk_index.pack(place.pack), chunk))
    }

    /// The packs needed to read the chunk at a position, starting with its own. Empty if the chunk is zero.
    #[must_use]
    pub fn packs_of(&self, region: &RegionName, position: u64) -> Vec<PackRef> {
        let chunk_index = &self.loaded.chunk_index;
        let Some((_, place)) = self.place_of(region, position) else { return Vec::new() };
        let own = chunk_index.block_of(place);
        let mut packs = vec![chunk_index.pack(own.pack)];
        for block in chunk_index.blocks_needed([own]) {
            let pack = chunk_index.pack(block.pack);
            if !packs.contains(&pack) {
                packs.push(pack);
            }
        }
        packs
    }

    fn place_of(&self, region: &RegionName, position: u64) -> Option<(ChunkId, Place)> {
        let chunk = self.loaded.located.region(region)?.get(position)?;
        Some((self.loaded.chunk_index.id(chunk), self.loaded.chunk_index.place(chunk)))
    }

    /// The packs that were present when the snapshot was opened.
    #[must_use]
    pub fn packs_here(&self) -> Vec<PackRef> {
        let foreign: BTreeSet<PackId> = self.loaded.chunk_index.foreign().map(|pack| pack.id).collect();
        let packs = self.loaded.chunk_index.packs().iter().map(|(pack, _)| *pack);
        packs.filter(|pack| !foreign.contains(&pack.id)).collect()
    }
}
