//! The chunks of a format 1 base, by their numbers in a chunk index. Ids are long, so each is kept in memory only
//! once, in its pack's directory.

use std::collections::BTreeMap;

use sustain_proto::{ChunkId, Region, RegionIndex, RegionName, SnapshotIndex};

use super::view::{View, chunks_in};
use crate::error::ReadError;
use crate::state::packs::chunk_index::ChunkNumber;

/// The chunks of a region, by position.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LocatedRegion {
    /// In ascending order. A region has fewer than 2^32 positions.
    entries: Vec<(u32, ChunkNumber)>,
}

impl LocatedRegion {
    /// The chunk at a position; `None` if the position is zero or beyond the end.
    pub(crate) fn get(&self, position: u64) -> Option<ChunkNumber> {
        let position = u32::try_from(position).ok()?;
        let found = self.entries.binary_search_by_key(&position, |(position, _)| *position).ok()?;
        Some(self.entries[found].1)
    }

    /// The non-zero positions from `first` on, in ascending order.
    pub(crate) fn chunks_from(&self, first: u64) -> impl Iterator<Item = (u64, ChunkNumber)> + '_ {
        let first = self.entries.partition_point(|(position, _)| u64::from(*position) < first);
        self.entries[first..].iter().map(|(position, chunk)| (u64::from(*position), *chunk))
    }
}

/// The chunks of an entire base.
#[derive(Debug, Default)]
pub(crate) struct Located {
    regions: BTreeMap<RegionName, LocatedRegion>,
}

impl Located {
    /// Locates every chunk of a complete index with `find`.
    ///
    /// # Errors
    /// Any error from `find`.
    pub(crate) fn new<E>(
        index: &SnapshotIndex,
        mut find: impl FnMut(&RegionName, u64, &ChunkId) -> Result<ChunkNumber, E>,
    ) -> Result<Self, E> {
        let mut regions = BTreeMap::new();
        for (name, chunks) in &index.regions {
            let mut entries = Vec::with_capacity(chunks.len());
            for (position, chunk) in chunks.chunks() {
                entries.push((position as u32, find(name, position, &chunk)?));
            }
            regions.insert(name.clone(), LocatedRegion { entries });
        }
        Ok(Self { regions })
    }

    pub(crate) fn region(&self, name: &RegionName) -> Option<&LocatedRegion> {
        self.regions.get(name)
    }

    /// A region's non-zero positions from `first` on, in ascending order.
    pub(crate) fn chunks_from<'a>(
        &'a self,
        name: &RegionName,
        first: u64,
    ) -> impl Iterator<Item = (u64, ChunkNumber)> + use<'a> {
        self.regions.get(name).into_iter().flat_map(move |region| region.chunks_from(first))
    }
}

impl View {
    /// The complete index. Only format 1, whose indexes are limited in size, needs it.
    pub(crate) fn flat_index(&self) -> Result<SnapshotIndex, ReadError> {
        let mut index = SnapshotIndex::default();
        for Region { name, .. } in &self.regions {
            let mut chunks = RegionIndex::new();
            for leaf in self.leaves(name, 0) {
                let leaf = leaf?;
                for (position, id) in chunks_in(leaf, self.leaf(name, leaf)?) {
                    chunks.insert(position, Some(id));
                }
            }
            index.regions.insert(name.clone(), chunks);
        }
        Ok(index)
    }
}
