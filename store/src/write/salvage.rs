//! Continues a snapshot that has damaged packs. The new snapshot is a base, which takes over the intact packs and
//! copies what is readable of the others. The remaining positions are *gaps*, which the push must read from its source.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::{PackId, RegionName, SnapshotIndex};

use super::error::PushError;
use super::fold::Fold;
use super::ingest::Tools;
use super::tree::TreeWriter;
use crate::error::ReadError;
use crate::read::chunk_reader::{ChunkReader, Chunks};
use crate::read::view::View;
use crate::state::catalog::bad_packs::damaged_pack;
use crate::state::packs::block_cache::BlockCache;
use crate::sys::progress::NoProgress;

/// The positions of each region that could not be read.
pub(crate) type Gaps = BTreeMap<RegionName, BTreeSet<u64>>;

pub(crate) struct Salvage {
    /// The packs that are known to be missing or damaged.
    pub(crate) packs: BTreeSet<PackId>,
    gaps: Mutex<Gaps>,
}

impl Salvage {
    pub(super) fn of(packs: BTreeSet<PackId>) -> Self {
        Self { packs, gaps: Mutex::default() }
    }

    /// Records a gap if one of the packs has caused the error. Any other pack may still be repaired.
    pub(crate) fn tolerate(
        &self,
        region: &RegionName,
        position: u64,
        error: ReadError,
    ) -> Result<(), ReadError> {
        if !damaged_pack(&error).is_some_and(|pack| self.packs.contains(&pack)) {
            return Err(error);
        }
        self.gaps.lock().entry(region.clone()).or_default().insert(position);
        Ok(())
    }

    /// Starts a base with the contents of a format 2 snapshot, and zeros in its gaps.
    pub(super) fn into_tree(
        self,
        mut view: View,
        tools: &mut Tools,
    ) -> Result<(TreeWriter, Gaps), PushError> {
        // What only the store's cache has could be gone before it is copied.
        let cache = &BlockCache::sequential();
        view.overlay = Arc::new(self.readable_overlay(&view, cache)?);
        let from = Chunks { cache, ..view.chunks() };
        let fold = Fold { view: &view, from, keeps: &|live, _| live > 0, progress: &NoProgress };
        let mut tree = fold.into_tree(tools)?;
        tree.evacuate(tools, &view.regions, from, &self)?;
        Ok((tree, self.gaps.into_inner()))
    }

    fn readable_overlay(&self, view: &View, cache: &BlockCache) -> Result<SnapshotIndex, ReadError> {
        let from = Chunks { cache, ..view.chunks() };
        let mut reader = ChunkReader::new()?;
        let mut readable = SnapshotIndex::default();
        for (region, chunks) in &view.overlay.regions {
            let kept = readable.regions.entry(region.clone()).or_default();
            for (position, id) in chunks.iter() {
                match view.read(from, &mut reader, region, position) {
                    Ok(_) => kept.insert(position, id),
                    Err(error) => {
                        self.tolerate(region, position, error)?;
                        kept.insert(position, None);
                    }
                }
            }
        }
        Ok(readable)
    }
}
