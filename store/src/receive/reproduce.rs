//! Reproduces another node's pack from chunks that this node has already, so that only its directory travels.
//!
//! A block's bytes follow from its entry in the directory, its chunks and their references: the nonce is derived, and
//! zstd is deterministic. The result is received like any other pack, so it is stored only if it has the pack's hash.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use sustain_proto::{ChunkId, PackId, ServiceName};

use crate::error::{Fault, ReadError};
use crate::format::block::{Encoder, Encoding, StoredChunk};
use crate::format::directory::PackDirectory;
use crate::format::pack_ends::{HEADER_BYTES, header};
use crate::read::chunk_reader::{ChunkReader, Location};
use crate::read::foreign::ForeignDirectory;
use crate::read::loaded::indexed_packs;
use crate::read::reader::SnapshotReader;
use crate::state::catalog::Catalog;
use crate::write::base_table::BaseTable;

/// The unverified bytes of a pack, as far as this node can produce them.
pub struct Reproduction {
    /// The pack, with zeros in the gaps.
    pub bytes: Vec<u8>,
    /// The ascending ranges that must come from another node: indexes, tree nodes and unknown chunks.
    pub gaps: Vec<Range<usize>>,
}

/// Finds chunks by their ids, among the logged ones and in the generation of a service's newest snapshot.
struct Sources<'a> {
    directory: &'a PackDirectory,
    newest: SnapshotReader,
    base_table: BaseTable,
}

impl Sources<'_> {
    /// Adds the generation's other deltas and the chunks of its base, from all of which a rebase copies. Those deltas
    /// are not pinned, so reading one may fail.
    fn add_generation(&mut self, catalog: &Catalog) {
        let view = &mut self.newest.view;
        let siblings = catalog.state().of_generation(view.base.id);
        for sibling in siblings {
            let is_visible = |pack: &PackId| catalog.state().packs.contains_key(pack);
            view.chunk_index.add_related(&catalog.pack_store, indexed_packs(&sibling), is_visible);
        }
        if let Some(tree) = view.tree() {
            // The chunks behind an unreadable leaf become gaps.
            let _ = self.base_table.grow(tree, 4 * self.directory.chunk_count() as u64);
        }
    }

    fn locate(&self, id: &ChunkId) -> Option<Location> {
        let view = &self.newest.view;
        if let Some(place) = view.chunk_index.chunk(id) {
            return Some(Location::Indexed(place));
        }
        let tree = view.tree()?;
        let placed = tree.at(self.base_table.find(tree, id)?).ok()??;
        Some(Location::Placed(tree.pack(placed.pack).ok()?, placed))
    }

    fn read(&self, reader: &mut ChunkReader, id: &ChunkId) -> Option<Arc<Vec<u8>>> {
        let view = &self.newest.view;
        let stored = || Some(Arc::new(reader.as_stored(view.chunks(), self.locate(id)?).ok()?.to_vec()));
        view.catalog.pack_store.logged.get(id).or_else(stored)
    }

    /// Finds a chunk's reference in the local base. The pack may belong to a later base, whose regions are in another
    /// order.
    fn reference_in_base(&self, chunk: &StoredChunk) -> Option<Location> {
        let view = &self.newest.view;
        let position = u64::from(chunk.spot?.position);
        let mut found = view.regions.iter().filter_map(|region| view.in_base(&region.name, position).ok()?);
        found.find(|at| Some(view.chunks().identify(*at).1) == chunk.reference)
    }

    /// Adds the chunks of a block to an empty encoder. Returns none if one of them or a reference is unknown.
    fn fill(&self, block: u32, encoder: &mut Encoder, reader: &mut ChunkReader) -> Option<()> {
        let has_dictionary = self.directory.blocks()[block as usize].encoding == Encoding::Delta;
        for number in self.directory.chunks_of(block) {
            let chunk = self.directory.chunk(number);
            if chunk.data_bytes() == 0 {
                encoder.add_described(chunk, &[]);
                continue;
            }
            if let (true, Some(reference)) = (has_dictionary, &chunk.reference) {
                if let Some(at) = self.reference_in_base(&chunk) {
                    encoder.add_reference(&chunk, reader.referred(self.newest.view.chunks(), at).ok()?.get());
                } else {
                    encoder.add_reference(&chunk, &self.read(reader, reference)?);
                }
            }
            let plain = self.read(reader, &chunk.id)?;
            if plain.len() != chunk.plain_bytes as usize {
                return None;
            }
            encoder.add_described(chunk, &plain);
        }
        Some(())
    }

    /// Writes a block into the pack, or records it as a gap.
    fn reproduce(
        &self,
        number: u32,
        encoder: &mut Encoder,
        reader: &mut ChunkReader,
        pack: &mut Reproduction,
    ) {
        let block = self.directory.blocks()[number as usize];
        let range = block.offset as usize..block.offset as usize + block.stored_bytes as usize;
        encoder.clear();
        match self.fill(number, encoder, reader).and_then(|()| encoder.finish_as(block.encoding)) {
            Some(stored) if stored.len() == range.len() => pack.bytes[range].copy_from_slice(stored),
            _ => match pack.gaps.last_mut() {
                Some(gap) if gap.end == range.start => gap.end = range.end,
                _ => pack.gaps.push(range),
            },
        }
    }
}

/// Implements [`Store::reproduce_pack`](crate::Store::reproduce_pack).
pub(crate) fn reproduce_pack(
    catalog: &Arc<Catalog>,
    service: &ServiceName,
    foreign: &ForeignDirectory,
) -> Result<Reproduction, ReadError> {
    let directory = &**foreign.directory();
    let newest = catalog.state().of_service(service).pop();
    let newest = newest.ok_or_else(|| ReadError::NotFound { selector: service.to_string() })?;
    let newest = SnapshotReader::open(catalog, newest.id)?;
    let mut sources = Sources { directory, newest, base_table: BaseTable::default() };
    if directory.chunk_ids().any(|id| catalog.pack_store.logged.get(&id).is_none()) {
        sources.add_generation(catalog);
    }
    catalog.pack_store.blocks.follow_load(directory.chunk_count() as u64, Instant::now());

    let blocks = directory.blocks();
    let mut bytes = header().to_vec();
    bytes.resize(HEADER_BYTES + blocks.iter().map(|block| block.stored_bytes as usize).sum::<usize>(), 0);
    bytes.extend(directory.seal().map_err(Fault::from)?);
    let mut pack = Reproduction { bytes, gaps: Vec::new() };
    let mut encoder = catalog.pack_store.encoder(directory.key())?;
    let mut reader = ChunkReader::new()?;
    for number in 0..blocks.len() as u32 {
        sources.reproduce(number, &mut encoder, &mut reader, &mut pack);
    }
    Ok(pack)
}
