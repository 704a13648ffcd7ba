//! The contents of a snapshot, in either format: the index of its base, overlaid with the positions that differ.
//!
//! Positions are handled in *leaves* of 128, which is the unit in which a format 2 index is loaded.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use sustain_proto::{ChunkId, Region, RegionName, SnapshotIndex, chunk_bytes_at, chunk_count};

use super::chunk_reader::{ChunkReader, Chunks, Location};
use super::supplied::Supplied;
use super::tree::Tree;
use super::v1::Located;
use crate::error::ReadError;
use crate::format::node::{LeafIds, WIDTH, slot_of};
use crate::state::catalog::Catalog;
use crate::state::catalog::view::Snapshot;
use crate::state::packs::chunk_index::ChunkIndex;

/// The index of a base.
#[derive(Debug)]
pub(crate) enum BaseIndex {
    /// Format 1: all of it is in memory, and the base's packs are in the chunk index.
    Flat(Located),
    /// Format 2.
    Tree(Tree),
}

/// The contents of a snapshot. The user has pinned its packs.
#[derive(Debug)]
pub(crate) struct View {
    pub(crate) catalog: Arc<Catalog>,
    /// The snapshot that was loaded. A push changes the view into that of its successor.
    pub(crate) snapshot: Arc<Snapshot>,
    pub(crate) base: Arc<Snapshot>,
    pub(crate) index: BaseIndex,
    pub(crate) regions: Vec<Region>,
    /// The positions that may differ from the base, all within the regions. Empty for a base.
    pub(crate) overlay: Arc<SnapshotIndex>,
    /// The delta's packs. Those of a format 1 base come first, so that its copy of a chunk is preferred.
    pub(crate) chunk_index: ChunkIndex,
    pub(crate) supplied: Arc<Supplied>,
}

/// The positions of a leaf.
pub(crate) fn positions_of(leaf: u64) -> Range<u64> {
    leaf * WIDTH..(leaf + 1) * WIDTH
}

/// The non-zero positions of a leaf.
pub(crate) fn chunks_in(leaf: u64, ids: LeafIds) -> impl Iterator<Item = (u64, ChunkId)> {
    positions_of(leaf).zip(ids).filter_map(|(position, id)| Some((position, id?)))
}

/// Removes the entries that lie outside these regions.
pub(crate) fn clipped(mut overlay: SnapshotIndex, regions: &[Region]) -> SnapshotIndex {
    let clip = |region: &Region| {
        let mut chunks = overlay.regions.remove(&region.name)?;
        chunks.truncate(chunk_count(region.bytes));
        (!chunks.is_empty()).then(|| (region.name.clone(), chunks))
    };
    SnapshotIndex { regions: regions.iter().filter_map(clip).collect::<BTreeMap<_, _>>() }
}

impl View {
    /// The base's tree, if it has one.
    pub(crate) fn tree(&self) -> Option<&Tree> {
        match &self.index {
            BaseIndex::Flat(_) => None,
            BaseIndex::Tree(tree) => Some(tree),
        }
    }

    /// The source for reading the chunks.
    pub(crate) fn chunks(&self) -> Chunks<'_> {
        let chunks = Chunks::new(&self.catalog.pack_store, &self.chunk_index);
        Chunks { tree: self.tree(), supplied: Some(&self.supplied), ..chunks }
    }

    /// The error for packs that do not match the manifest.
    pub(crate) fn inconsistent(&self, reason: String) -> ReadError {
        let id = self.snapshot.id;
        ReadError::Inconsistent { id, path: self.catalog.layout.manifest(&id), reason }
    }

    /// A region's size; 0 if there is no such region.
    pub(crate) fn bytes(&self, region: &RegionName) -> u64 {
        self.regions.iter().find(|known| known.name == *region).map_or(0, |region| region.bytes)
    }

    /// A region's number of positions.
    pub(crate) fn count(&self, region: &RegionName) -> u64 {
        chunk_count(self.bytes(region))
    }

    /// The overlay's entries for these positions.
    pub(crate) fn changed(&self, region: &RegionName, positions: Range<u64>) -> &[(u64, Option<ChunkId>)] {
        self.overlay.regions.get(region).map_or(&[], |chunks| chunks.within(positions))
    }

    /// The location of the base's chunk at a position.
    pub(crate) fn in_base(&self, region: &RegionName, position: u64) -> Result<Option<Location>, ReadError> {
        match &self.index {
            BaseIndex::Flat(located) => {
                let number = located.region(region).and_then(|chunks| chunks.get(position));
                Ok(number.map(|number| Location::Indexed(self.chunk_index.place(number))))
            }
            BaseIndex::Tree(tree) => {
                let Some(chunk) = tree.get(region, position)? else { return Ok(None) };
                Ok(Some(Location::Placed(tree.pack(chunk.pack)?, chunk)))
            }
        }
    }

    /// The id of the base's chunk at a position.
    pub(crate) fn base_id(&self, region: &RegionName, position: u64) -> Result<Option<ChunkId>, ReadError> {
        match &self.index {
            BaseIndex::Flat(_) => Ok(self.in_base(region, position)?.map(|at| self.chunks().identify(at).1)),
            BaseIndex::Tree(tree) => Ok(tree.get(region, position)?.map(|chunk| chunk.id)),
        }
    }

    /// The ids in a leaf of the base.
    pub(crate) fn base_leaf(&self, region: &RegionName, leaf: u64) -> Result<LeafIds, ReadError> {
        let mut ids = [None; WIDTH as usize];
        match &self.index {
            BaseIndex::Flat(located) => {
                let positions = positions_of(leaf);
                let chunks = located.chunks_from(region, positions.start);
                for (position, number) in chunks.take_while(|(position, _)| *position < positions.end) {
                    ids[usize::from(slot_of(position))] = Some(self.chunk_index.id(number));
                }
            }
            BaseIndex::Tree(tree) => ids = tree.leaf(region, leaf)?.map_or(ids, |leaf| leaf.ids()),
        }
        Ok(ids)
    }

    /// The first leaf from `from` on in which the base has data.
    pub(crate) fn next_base_leaf(&self, region: &RegionName, from: u64) -> Result<Option<u64>, ReadError> {
        match &self.index {
            BaseIndex::Flat(located) => {
                let next = located.chunks_from(region, from.saturating_mul(WIDTH)).next();
                Ok(next.map(|(position, _)| position / WIDTH))
            }
            BaseIndex::Tree(tree) => tree.next_leaf(region, from),
        }
    }

    fn overlaid(&self, region: &RegionName, position: u64) -> Option<Option<ChunkId>> {
        if position >= self.count(region) {
            return Some(None);
        }
        self.overlay.regions.get(region).and_then(|chunks| chunks.get(position))
    }

    /// The id of the chunk at a position; `None` if it is zero or there is no such position.
    pub(crate) fn id(&self, region: &RegionName, position: u64) -> Result<Option<ChunkId>, ReadError> {
        self.overlaid(region, position).map_or_else(|| self.base_id(region, position), Ok)
    }

    /// The location of the chunk at a position; `None` if it is zero or there is no such position.
    pub(crate) fn locate(&self, region: &RegionName, position: u64) -> Result<Option<Location>, ReadError> {
        let Some(changed) = self.overlaid(region, position) else { return self.in_base(region, position) };
        let Some(id) = changed else { return Ok(None) };
        if let Some(place) = self.chunk_index.chunk(&id) {
            return Ok(Some(Location::Indexed(place)));
        }
        // The position has changed back to the contents of the base.
        let found = self.in_base(region, position)?.filter(|at| self.chunks().identify(*at).1 == id);
        found.map(Some).ok_or_else(|| self.inconsistent(absent(region, &id)))
    }

    /// The ids in a leaf.
    pub(crate) fn leaf(&self, region: &RegionName, leaf: u64) -> Result<LeafIds, ReadError> {
        let mut ids = self.base_leaf(region, leaf)?;
        for (position, id) in self.changed(region, positions_of(leaf)) {
            ids[usize::from(slot_of(*position))] = *id;
        }
        let within = self.count(region).saturating_sub(leaf * WIDTH).min(WIDTH);
        ids[within as usize..].fill(None);
        Ok(ids)
    }

    /// The first leaf from `from` on that may have data. No leaf is loaded.
    pub(crate) fn next_leaf(&self, region: &RegionName, from: u64) -> Result<Option<u64>, ReadError> {
        let (first, count) = (from.saturating_mul(WIDTH), self.count(region));
        if first >= count {
            return Ok(None);
        }
        let changed = self.changed(region, first..count).first().map(|(position, _)| position / WIDTH);
        let next = changed.into_iter().chain(self.next_base_leaf(region, from)?).min();
        Ok(next.filter(|leaf| leaf * WIDTH < count))
    }

    /// The leaves from `from` on that may have data. The first error ends them.
    pub(crate) fn leaves<'a>(
        &'a self,
        region: &'a RegionName,
        from: u64,
    ) -> impl Iterator<Item = Result<u64, ReadError>> + 'a {
        let next = move |from| self.next_leaf(region, from).transpose();
        std::iter::successors(next(from), move |last| next(*last.as_ref().ok()? + 1))
    }

    /// Reads and verifies the chunk at a position, and returns it with its id; `None` if it is zero.
    pub(crate) fn read<'r>(
        &self,
        from: Chunks<'_>,
        reader: &'r mut ChunkReader,
        region: &RegionName,
        position: u64,
    ) -> Result<Option<(ChunkId, &'r [u8])>, ReadError> {
        let Some(at) = self.locate(region, position)? else { return Ok(None) };
        let plain = reader.chunk(from, at)?;
        self.check_length(region, position, plain.len())?;
        Ok(Some((from.identify(at).1, plain)))
    }

    /// Checks that a chunk has the length that its position requires.
    pub(crate) fn check_length(
        &self,
        region: &RegionName,
        position: u64,
        bytes: usize,
    ) -> Result<(), ReadError> {
        match chunk_bytes_at(self.bytes(region), position) {
            expected if expected == bytes => Ok(()),
            expected => Err(self
                .inconsistent(format!("chunk {position} of region {region} does not have {expected} bytes"))),
        }
    }
}

/// Describes a chunk that an index names but that is in no pack.
pub(super) fn absent(region: &RegionName, chunk: &ChunkId) -> String {
    format!("no listed pack holds chunk {} of region {region}", chunk.short())
}
