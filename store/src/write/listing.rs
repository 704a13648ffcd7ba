//! Determines the packs that a delta's manifest lists, and merges some of them when there are too many.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::limits::PACK_BYTES_TARGET;
use sustain_proto::{IndexRoot, PackId, PackRef, RegionIndex};

use super::ingest::Tools;
use crate::error::Fault;
use crate::format::block::{BlockContent, NewBlock};
use crate::limits;
use crate::read::loaded::indexed_packs;
use crate::read::view::View;
use crate::state::packs::chunk_index::{BlockPlace, ChunkIndex, Place};
use crate::state::packs::writer::PackSink;

/// The blocks that a delta needs beyond those of its base.
pub(crate) struct Listing<'a> {
    chunk_index: &'a ChunkIndex,
    /// By pack number.
    blocks: BTreeMap<u32, Vec<u32>>,
    new: &'a [PackRef],
}

impl<'a> Listing<'a> {
    /// Finds the blocks of the index parts, of the overlay's chunks and of the new packs, and those that they share
    /// pages with. The view's chunk index includes the new packs.
    pub(crate) fn of(view: &'a View, roots: &[IndexRoot], new: &'a [PackRef]) -> Self {
        let chunk_index = &view.chunk_index;
        let chunks = view.overlay.regions.values().flat_map(RegionIndex::chunks);
        let named =
            chunks.filter_map(|(_, chunk)| chunk_index.chunk(&chunk)).map(|at| chunk_index.block_of(at));
        let written = new.iter().filter_map(|pack| chunk_index.pack_number(&pack.id)).flat_map(|pack| {
            (0..chunk_index.directory(pack).blocks().len() as u32)
                .map(move |block| BlockPlace { pack, block })
        });
        let indexes = roots.iter().filter_map(|root| chunk_index.index(root));
        let mut blocks = chunk_index.blocks_sharing(named.chain(written).chain(indexes));
        let of_base: BTreeSet<PackId> = indexed_packs(&view.base).iter().map(|pack| pack.id).collect();
        blocks.retain(|pack, _| !of_base.contains(&chunk_index.pack(*pack).id));
        Self { chunk_index, blocks, new }
    }

    /// The packs of those blocks, in the order of the chunk index, so that a reader finds the same copy of a chunk.
    pub(crate) fn packs(&self) -> Vec<PackRef> {
        self.blocks.keys().map(|pack| self.chunk_index.pack(*pack)).collect()
    }

    /// If there are too many packs, copies the needed blocks of the emptiest ones into a new pack, and returns the
    /// shorter list. A block does not depend on its location, so it is copied as it is stored.
    pub(crate) fn merged(&self, tools: &mut Tools) -> Result<Option<Vec<PackRef>>, Fault> {
        if self.blocks.len() <= limits::DELTA_PACKS_MERGED_ABOVE || self.has_duplicates() {
            return Ok(None);
        }
        let index = self.chunk_index;
        let bytes = |(&pack, blocks): (&u32, &Vec<u32>)| {
            let stored =
                blocks.iter().map(|&block| u64::from(index.block(BlockPlace { pack, block }).stored_bytes));
            (stored.sum::<u64>(), pack)
        };
        let old = self.blocks.iter().filter(|(pack, _)| !self.new.contains(&index.pack(**pack)));
        let mut emptiest: Vec<(u64, u32)> = old.map(bytes).collect();
        emptiest.sort_unstable();
        let (mut total, surplus) = (0, self.blocks.len() - limits::DELTA_PACKS_MERGED_TO);
        let fits = |(bytes, _): &&(u64, u32)| {
            total += bytes;
            total <= PACK_BYTES_TARGET / 2
        };
        let chosen: BTreeSet<u32> =
            emptiest.iter().take(surplus).take_while(fits).map(|(_, pack)| *pack).collect();
        if chosen.len() < limits::SMALL_PACKS_MERGED {
            return Ok(None);
        }
        let mut sink = tools.catalog.pack_store.sink(tools.key.clone());
        chosen.iter().try_for_each(|pack| self.copy(tools, *pack, &mut sink))?;
        sink.close()?;
        let written = sink.take_finished();
        let kept = self.blocks.keys().filter(|pack| !chosen.contains(pack)).map(|pack| index.pack(*pack));
        let packs = kept.chain(written.iter().map(|pack| pack.reference)).collect();
        tools.files.add(written)?;
        Ok(Some(packs))
    }

    /// Whether a chunk is in two of the packs. Their order then matters, and a merge would change it.
    fn has_duplicates(&self) -> bool {
        self.blocks.keys().any(|&pack| {
            let mut ids = (0..).zip(self.chunk_index.directory(pack).chunk_ids());
            ids.any(|(chunk, id)| self.chunk_index.chunk(&id) != Some(Place { pack, chunk }))
        })
    }

    fn copy(&self, tools: &Tools, pack: u32, sink: &mut PackSink) -> Result<(), Fault> {
        let directory = self.chunk_index.directory(pack);
        let file = tools.catalog.pack_store.open(&self.chunk_index.pack(pack).id)?;
        for &number in self.blocks.get(&pack).into_iter().flatten() {
            let block = directory.blocks()[number as usize];
            let mut stored = vec![0; block.stored_bytes as usize];
            file.read_at(block.offset.into(), &mut stored)?;
            // Damage must not be copied under a new pack's hash, where no scrub of the file would find it.
            let opened = directory.decrypt_block(number, &mut stored.clone());
            opened
                .map_err(|reason| Fault::damaged(file.path(), format!("cannot decrypt a block: {reason}")))?;
            let chunks: Vec<_> = directory.chunks_of(number).map(|chunk| directory.chunk(chunk)).collect();
            let content = match directory.indexes().iter().find(|(_, at)| *at == number) {
                Some((root, _)) => BlockContent::Index(*root, block.plain_bytes),
                None => BlockContent::Chunks(&chunks),
            };
            sink.append(&NewBlock { content, encoding: block.encoding, stored: &stored })?;
        }
        Ok(())
    }
}
