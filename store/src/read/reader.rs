//! Random access to a snapshot's chunks, for on-demand restore, comparison and repair.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use sustain_proto::{
    ChunkId, LostChunks, Manifest, PackId, PackRef, Region, RegionName, SnapshotId, chunk_bytes_at,
};

use super::chunk_reader::{Chunks, Location, ReaderPool};
use super::content::data_bytes;
use super::diff::differing;
use super::loaded::{Absent, LoadedSnapshot, base_of, visible};
use super::view::{View, chunks_in, positions_of};
use crate::error::ReadError;
use crate::format::node::WIDTH;
use crate::state::catalog::Catalog;
use crate::state::catalog::pins::Pin;
use crate::state::catalog::view::State;

/// The contents of a chunk position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChunkRead {
    /// All zeros, which are not stored. The buffer is unchanged.
    Zero,
    /// Data, which is now in the buffer.
    Data,
}

/// Reads a snapshot's chunks in any order and from several threads. While it exists, no rebase removes its packs.
///
/// A large index is loaded on demand, which can fail. The methods that cannot return an error then report the
/// positions concerned as data, never as zeros, and [`SnapshotReader::read_chunk`] returns the error.
pub struct SnapshotReader {
    pub(crate) view: View,
    pub(super) lost: Option<LostChunks>,
    _pin: Pin,
    readers: ReaderPool,
}

impl fmt::Debug for SnapshotReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotReader").field("snapshot", &self.snapshot()).finish_non_exhaustive()
    }
}

impl SnapshotReader {
    pub(crate) fn open(catalog: &Arc<Catalog>, id: SnapshotId) -> Result<Self, ReadError> {
        Self::open_with(catalog, id, Absent::Supplied)
    }

    /// `absent` applies if packs of the snapshot's base are on other nodes.
    pub(crate) fn open_with(
        catalog: &Arc<Catalog>,
        id: SnapshotId,
        absent: Absent,
    ) -> Result<Self, ReadError> {
        let choose = |state: &State| {
            let snapshot = visible(state, id)?;
            let base = base_of(&catalog.lost, state, &snapshot)?;
            let packs = base.manifest.packs.iter().chain(&snapshot.manifest.packs);
            let pinned = packs.map(|pack| *pack.id.as_bytes()).collect();
            let absent = absent.if_remote(state, &snapshot);
            Ok::<_, ReadError>(((base, snapshot, absent), pinned))
        };
        let ((base, snapshot, absent), pin) = catalog.pinned(choose)?;
        Ok(Self::new(LoadedSnapshot::load(catalog, &base, &snapshot, absent)?.view, pin))
    }

    /// Wraps a view whose packs are pinned.
    pub(crate) fn new(view: View, pin: Pin) -> Self {
        Self {
            lost: LostChunks::of(&view.snapshot.manifest),
            view,
            _pin: pin,
            readers: ReaderPool::default(),
        }
    }

    /// The snapshot's id.
    #[must_use]
    pub fn snapshot(&self) -> SnapshotId {
        self.view.snapshot.id
    }

    /// Its manifest.
    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        &self.view.snapshot.manifest
    }

    /// The snapshot's regions.
    #[must_use]
    pub fn regions(&self) -> &[Region] {
        &self.view.regions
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
        if buf.is_empty() || chunk_bytes_at(self.view.bytes(region), position) != buf.len() {
            let selector = format!("{}, chunk {position} of region {region}", self.snapshot());
            return Err(ReadError::NotFound { selector });
        }
        if let [(_, Some(id))] = self.view.changed(region, position..position + 1) {
            let logged = self.view.catalog.pack_store.logged.get(id);
            if let Some(plain) = logged.filter(|plain| plain.len() == buf.len()) {
                buf.copy_from_slice(&plain);
                return Ok(ChunkRead::Data);
            }
        }
        let from = Chunks { fetches: true, ..self.view.chunks() };
        let Some(at) = self.view.locate(region, position)? else { return Ok(ChunkRead::Zero) };
        self.readers.with(|reader| {
            if !reader.read_verbatim(from, at, buf) {
                let plain = reader.chunk(from, at)?;
                self.view.check_length(region, position, plain.len())?;
                buf.copy_from_slice(plain);
            }
            Ok(ChunkRead::Data)
        })
    }

    /// Whether the chunk at a position is in a local pack, and reading it decodes no other chunk.
    #[must_use]
    pub fn is_read_alone(&self, region: &RegionName, position: u64) -> bool {
        let at = self.view.locate(region, position).ok().flatten();
        let found = at.and_then(|at| self.view.chunks().local_record(at));
        found.is_some_and(|(directory, record)| directory.is_read_alone(record))
    }

    /// The id of the chunk at a position; `None` if it is zero or there is no such position or region. Equal chunks
    /// under the same key have equal ids in all snapshots.
    #[must_use]
    pub fn chunk_id(&self, region: &RegionName, position: u64) -> Option<ChunkId> {
        self.view.id(region, position).unwrap_or_else(|_| Some(self.unknown_id(region, position)))
    }

    /// An id for a position whose part of the index is unreadable. No other chunk has it.
    fn unknown_id(&self, region: &RegionName, position: u64) -> ChunkId {
        let name = format!("{} {region} {position}", self.snapshot());
        ChunkId::from_bytes(blake3::derive_key("sustain 2026 unknown chunk", name.as_bytes()))
    }

    /// The non-zero positions of a region, in ascending order.
    pub fn data_positions(&self, region: &RegionName) -> impl Iterator<Item = u64> + '_ {
        self.chunks_from(region, 0).map(|(position, _)| position)
    }

    /// The non-zero positions from `first` on, in ascending order, with their chunk ids.
    pub fn chunks_from(&self, region: &RegionName, first: u64) -> impl Iterator<Item = (u64, ChunkId)> + '_ {
        let (region, mut from) = (region.clone(), first / WIDTH);
        let leaves = std::iter::from_fn(move || {
            let leaf = self.view.next_leaf(&region, from).unwrap_or(Some(from))?;
            from = leaf + 1;
            let chunks: Vec<_> = match self.view.leaf(&region, leaf) {
                Ok(ids) => chunks_in(leaf, ids).collect(),
                Err(_) => {
                    positions_of(leaf).filter_map(|at| Some((at, self.chunk_id(&region, at)?))).collect()
                }
            };
            Some(chunks)
        });
        leaves.flatten().skip_while(move |(position, _)| *position < first)
    }

    /// The total size of a region's non-zero chunks; 0 if there is no such region. In format 2 this does not load the
    /// entire index.
    ///
    /// # Errors
    /// If a part of the index is unreadable or [elsewhere](ReadError::Elsewhere).
    pub fn data_bytes(&self, region: &RegionName) -> Result<u64, ReadError> {
        let found = self.regions().iter().find(|known| known.name == *region);
        found.map_or(Ok(0), |region| data_bytes(&self.view, region))
    }

    /// The first non-zero position of a region from `first` on.
    ///
    /// # Errors
    /// If a part of the index is unreadable or [elsewhere](ReadError::Elsewhere).
    pub fn next_data(&self, region: &RegionName, first: u64) -> Result<Option<u64>, ReadError> {
        for leaf in self.view.leaves(region, first / WIDTH) {
            let leaf = leaf?;
            let found =
                chunks_in(leaf, self.view.leaf(region, leaf)?).find(|(position, _)| *position >= first);
            if let Some((position, _)) = found {
                return Ok(Some(position));
            }
        }
        Ok(None)
    }

    /// The positions at which a region differs from that of another snapshot, as ascending ranges. A position that a
    /// snapshot lacks counts as zero, and under different keys all data differs. In format 2 the cost follows the
    /// differences.
    ///
    /// # Errors
    /// If a part of either index is unreadable or [elsewhere](ReadError::Elsewhere).
    pub fn differing(&self, other: &Self, region: &RegionName) -> Result<Vec<Range<u64>>, ReadError> {
        differing([&self.view, &other.view], region, u64::MAX)
    }
}

/// Snapshots of which some packs are absent.
impl SnapshotReader {
    /// Supplies a chunk that [`ReadError::Elsewhere`] requested and
    /// [`Store::open_records`](crate::Store::open_records) has verified. The last few are cached.
    pub fn supply(&self, chunk: ChunkId, plain: &[u8]) {
        self.view.supplied.put(chunk, Arc::new(plain.to_vec()));
    }

    /// Whether the chunk at a position can be read from local packs alone.
    #[must_use]
    pub fn is_here(&self, region: &RegionName, position: u64) -> bool {
        self.packs_of(region, position).iter().all(|pack| self.view.supplied.has_file(pack))
    }

    /// The chunk at a position and its pack, if the chunk is non-zero and can be fetched on its own. If the part of
    /// the index that locates it is elsewhere, this names that part instead.
    #[must_use]
    pub fn chunk_of(&self, region: &RegionName, position: u64) -> Option<(PackRef, ChunkId)> {
        let from = self.view.chunks();
        match self.view.locate(region, position) {
            Ok(at) => at.filter(|at| from.is_self_contained(*at)).map(|at| from.identify(at)),
            Err(ReadError::Elsewhere { pack, chunk }) => Some((pack, chunk)),
            Err(_) => None,
        }
    }

    /// The packs needed to read the chunk at a position, starting with its own. Empty if the chunk is zero. If a part
    /// of the index is unreadable, its pack is named instead of those behind it.
    #[must_use]
    pub fn packs_of(&self, region: &RegionName, position: u64) -> Vec<PackRef> {
        let from = self.view.chunks();
        let pack_of = |at: Result<Option<Location>, ReadError>| match at {
            Ok(at) => at.map(|at| from.identify(at).0),
            Err(error) => self.view.tree()?.culprit(&error),
        };
        let at = self.view.locate(region, position);
        let Ok(Some(Location::Indexed(place))) = at else { return pack_of(at).into_iter().collect() };
        let mut packs = vec![from.chunk_index.pack(place.pack)];
        for block in from.chunk_index.blocks_needed([from.chunk_index.block_of(place)]) {
            let chunks = from.chunk_index.chunks_of(block).filter(|(_, chunk)| chunk.spot.is_some());
            let references = chunks.filter_map(|(_, chunk)| pack_of(from.reference_of(block.pack, &chunk)));
            for pack in references.chain([from.chunk_index.pack(block.pack)]) {
                if !packs.contains(&pack) {
                    packs.push(pack);
                }
            }
        }
        packs
    }

    /// The packs that were absent when the snapshot was opened and still are.
    #[must_use]
    pub fn packs_elsewhere(&self) -> Vec<PackRef> {
        let remote = self.view.tree().filter(|tree| tree.remote.is_some());
        let mut packs = remote.and_then(|tree| tree.packs().ok()).unwrap_or_default();
        packs.extend(self.view.chunk_index.foreign());
        let (state, mut seen) = (self.view.catalog.state(), BTreeSet::new());
        packs.retain(|pack| !state.packs.contains_key(&pack.id) && seen.insert(pack.id));
        packs
    }

    /// The packs that were present when the snapshot was opened. Of a format 2 base, it includes those that have
    /// arrived since.
    #[must_use]
    pub fn packs_here(&self) -> Vec<PackRef> {
        let chunk_index = &self.view.chunk_index;
        let absent = self.packs_elsewhere().into_iter().chain(chunk_index.foreign());
        let mut skipped: BTreeSet<PackId> = absent.map(|pack| pack.id).collect();
        let mut packs = self.view.base.manifest.pages().to_vec();
        packs.extend(self.view.tree().and_then(|tree| tree.packs().ok()).unwrap_or_default());
        packs.extend(chunk_index.packs().iter().map(|(pack, _)| *pack));
        packs.retain(|pack| skipped.insert(pack.id));
        packs
    }
}
