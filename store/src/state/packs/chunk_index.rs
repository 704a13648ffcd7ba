//! The chunk index, which locates every chunk and snapshot index within a set of packs.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::{Arc, OnceLock};

use sustain_proto::{ChunkId, IndexRoot, PackId, PackRef};

use super::PackStore;
use super::id_table::IdTable;
use crate::error::Fault;
use crate::format::block::StoredChunk;
use crate::format::directory::{Block, PackDirectory};
use crate::format::pages::SharedPage;
use crate::limits;

/// The blocks that a block shares pages with.
#[derive(Debug, Default)]
pub(crate) struct Owners {
    pub(crate) blocks: Box<[BlockPlace]>,
    /// Whether some page is in none of them. A pack is listed for any one of its blocks, so this is normal for the
    /// others.
    pub(crate) has_gap: bool,
}

/// A chunk's location: its pack and its number within the pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Place {
    pub(crate) pack: u32,
    pub(crate) chunk: u32,
}

/// A chunk's number across all packs of a chunk index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChunkNumber(u32);

/// A block's location: its pack and its number within the pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct BlockPlace {
    pub(crate) pack: u32,
    pub(crate) block: u32,
}

/// Locates the chunks and indexes of a set of packs. If a chunk is in several packs, the first self-contained copy is
/// used, or else the first copy.
#[derive(Debug, Default)]
pub(crate) struct ChunkIndex {
    packs: Vec<(PackRef, Arc<PackDirectory>)>,
    /// For each pack and block, the blocks that it shares pages with. Computed on first use.
    owners: Vec<OnceLock<Box<[Owners]>>>,
    known: BTreeMap<PackId, u32>,
    /// Packs that were absent when they were added.
    foreign: BTreeSet<u32>,
    /// The number of each pack's first chunk.
    firsts: Vec<u32>,
    chunks_total: u32,
    chunks: IdTable,
    indexes: HashMap<IndexRoot, BlockPlace>,
    /// For each pack, whether lookups ignore it. Empty unless the index has been [narrowed](Self::narrowed_to).
    hidden: Vec<bool>,
}

impl ChunkIndex {
    /// Adds packs, all of which must be readable.
    pub(crate) fn add(&mut self, pack_store: &PackStore, packs: &[PackRef]) -> Result<(), Fault> {
        let new = packs.iter().filter(|pack| !self.known.contains_key(&pack.id));
        let load = |pack: &PackRef| {
            let directory = pack_store.directory(pack)?;
            pack_store.directories.put_indexed(pack.id, directory.clone());
            Ok((*pack, directory))
        };
        let found = new.map(load).collect::<Result<Vec<_>, Fault>>()?;
        self.insert_all(found);
        Ok(())
    }

    /// Returns an index in which lookups find what they would in a new one of these packs. It reuses this one if it
    /// can, at a cost that follows the packs that are new.
    pub(crate) fn narrowed_to(mut self, pack_store: &PackStore, packs: &[PackRef]) -> Result<Self, Fault> {
        let is_reused = !self.packs.is_empty();
        self.add(pack_store, packs)?;
        let indexes: usize = self.packs.iter().map(|(_, directory)| directory.indexes().len()).sum();
        // Which of two copies is found depends on the order of the packs.
        let has_copies = self.chunks.len() != self.chunk_count() || self.indexes.len() != indexes;
        if is_reused && (has_copies || self.packs.len() > 2 * packs.len() + limits::SMALL_PACKS_MERGED) {
            return Self::default().narrowed_to(pack_store, packs);
        }
        self.hidden = vec![true; self.packs.len()];
        for number in packs.iter().filter_map(|pack| self.known.get(&pack.id)) {
            self.hidden[*number as usize] = false;
        }
        Ok(self)
    }

    /// Whether lookups ignore the pack with this number.
    pub(crate) fn is_hidden(&self, pack: u32) -> bool {
        self.hidden.get(pack as usize) == Some(&true)
    }

    /// Adds the packs of a sibling snapshot, so that a new snapshot can reuse their chunks.
    ///
    /// The packs depend on each other, so none is added if any is unreadable or conflicts with the index. Their
    /// chunks are then stored again.
    pub(crate) fn add_related(
        &mut self,
        pack_store: &PackStore,
        packs: &[PackRef],
        is_visible: impl Fn(&PackId) -> bool,
    ) {
        let new = packs.iter().filter(|pack| !self.known.contains_key(&pack.id));
        let readable = |pack: &PackRef| match pack_store.directory(pack) {
            // A quarantined pack is due to be replaced and must not be relied on.
            _ if !is_visible(&pack.id) => None,
            Ok(directory) => Some((*pack, directory)),
            Err(error) => {
                tracing::warn!(pack = %pack.id, %error, "cannot read a pack; its chunks will be stored again");
                None
            }
        };
        let Some(found) = new.map(readable).collect::<Option<Vec<_>>>() else { return };
        if !found.iter().any(|(_, directory)| self.contradicts(directory)) {
            self.insert_all(found);
        }
    }

    /// Whether a pack has a chunk that is already indexed, but stores different pages of it.
    ///
    /// Two primaries in a network partition can arrive at the same chunk by different steps. A page shared with one
    /// copy would then be read from the other.
    fn contradicts(&self, directory: &PackDirectory) -> bool {
        (0..).zip(directory.chunk_ids()).any(|(number, id)| {
            // A self-contained chunk has all its pages and is always preferred.
            let known = self
                .chunk(&id)
                .filter(|place| !self.is_self_contained(*place) && !directory.is_self_contained(number));
            known.is_some_and(|place| self.entry(place).pages != directory.chunk(number).pages)
        })
    }

    /// Adds packs whose directories are at hand.
    pub(crate) fn insert_all(&mut self, packs: Vec<(PackRef, Arc<PackDirectory>)>) {
        self.reserve(packs.iter().map(|(_, directory)| directory.chunk_count()).sum());
        for (pack, directory) in packs {
            if !self.known.contains_key(&pack.id) {
                self.insert(pack, directory);
            }
        }
    }

    fn reserve(&mut self, chunks: usize) {
        let mut table = std::mem::take(&mut self.chunks);
        table.reserve(chunks, |number| self.id(ChunkNumber(number)));
        self.chunks = table;
    }

    /// Adds an absent pack, using a directory that has not been verified against it.
    pub(crate) fn add_foreign(&mut self, pack: PackRef, directory: Arc<PackDirectory>) {
        if !self.known.contains_key(&pack.id) {
            let number = self.insert(pack, directory);
            self.foreign.insert(number);
        }
    }

    /// Whether a pack was absent when it was added.
    pub(crate) fn is_foreign(&self, pack: u32) -> bool {
        self.foreign.contains(&pack)
    }

    /// The packs that were absent when they were added.
    pub(crate) fn foreign(&self) -> impl Iterator<Item = PackRef> + '_ {
        self.foreign.iter().map(|number| self.packs[*number as usize].0)
    }

    fn insert(&mut self, pack: PackRef, directory: Arc<PackDirectory>) -> u32 {
        // Manifests limit a generation's packs, so there are far fewer than 2^32 chunks.
        let (number, first) = (self.packs.len() as u32, self.chunks_total);
        self.packs.push((pack, directory.clone()));
        self.firsts.push(first);
        self.chunks_total += directory.chunk_count() as u32;
        self.owners.push(OnceLock::new());
        let mut table = std::mem::take(&mut self.chunks);
        for (new, id) in (first..).zip(directory.chunk_ids()) {
            let is_self_contained = |number| self.is_self_contained(self.place(ChunkNumber(number)));
            let replaces = |old| is_self_contained(new) && !is_self_contained(old);
            table.insert(&id, new, |number| self.id(ChunkNumber(number)), replaces);
        }
        self.chunks = table;
        for (root, block) in directory.indexes() {
            self.indexes.entry(*root).or_insert(BlockPlace { pack: number, block: *block });
        }
        self.known.insert(pack.id, number);
        number
    }

    /// Looks up a chunk's number, even in a hidden pack.
    pub(crate) fn number(&self, id: &ChunkId) -> Option<ChunkNumber> {
        self.chunks.get(id, |number| self.id(ChunkNumber(number))).map(ChunkNumber)
    }

    /// The location of the chunk with this number.
    pub(crate) fn place(&self, ChunkNumber(number): ChunkNumber) -> Place {
        let pack = self.firsts.partition_point(|first| *first <= number) - 1;
        Place { pack: pack as u32, chunk: number - self.firsts[pack] }
    }

    /// The id of the chunk with this number.
    pub(crate) fn id(&self, number: ChunkNumber) -> ChunkId {
        self.id_at(self.place(number))
    }

    /// The id of the chunk at this location.
    pub(crate) fn id_at(&self, Place { pack, chunk }: Place) -> ChunkId {
        self.packs[pack as usize].1.id(chunk)
    }

    pub(crate) fn chunk(&self, id: &ChunkId) -> Option<Place> {
        self.number(id).map(|number| self.place(number)).filter(|place| !self.is_hidden(place.pack))
    }

    pub(crate) fn index(&self, root: &IndexRoot) -> Option<BlockPlace> {
        self.indexes.get(root).copied().filter(|place| !self.is_hidden(place.pack))
    }

    /// The directory of the pack with this number.
    pub(crate) fn directory(&self, pack: u32) -> &PackDirectory {
        &self.packs[pack as usize].1
    }

    /// The number of a pack, if it has been added.
    pub(crate) fn pack_number(&self, id: &PackId) -> Option<u32> {
        self.known.get(id).copied()
    }

    /// The number of chunks in all packs.
    pub(crate) fn chunk_count(&self) -> usize {
        self.chunks_total as usize
    }

    /// The pack with this number.
    pub(crate) fn pack(&self, number: u32) -> PackRef {
        self.packs[number as usize].0
    }

    /// A chunk's plaintext size.
    pub(crate) fn plain_bytes(&self, place: Place) -> u32 {
        self.packs[place.pack as usize].1.plain_bytes(place.chunk)
    }

    pub(crate) fn entry(&self, place: Place) -> StoredChunk {
        self.packs[place.pack as usize].1.chunk(place.chunk)
    }

    /// A chunk's offset within its decompressed block.
    pub(crate) fn start_of(&self, place: Place) -> usize {
        self.packs[place.pack as usize].1.start_of(place.chunk)
    }

    /// The block that holds a chunk.
    pub(crate) fn block_of(&self, place: Place) -> BlockPlace {
        BlockPlace { pack: place.pack, block: self.packs[place.pack as usize].1.block_of(place.chunk) }
    }

    pub(crate) fn block(&self, place: BlockPlace) -> Block {
        self.packs[place.pack as usize].1.blocks()[place.block as usize]
    }

    /// The chunks of a block, with their locations.
    pub(crate) fn chunks_of(&self, block: BlockPlace) -> impl Iterator<Item = (Place, StoredChunk)> + '_ {
        let directory = &self.packs[block.pack as usize].1;
        let numbers = directory.chunks_of(block.block);
        numbers.map(move |chunk| (Place { pack: block.pack, chunk }, directory.chunk(chunk)))
    }

    /// Whether a chunk's block is self-contained, as all blocks of a base are.
    pub(crate) fn is_self_contained(&self, place: Place) -> bool {
        self.packs[place.pack as usize].1.is_self_contained(place.chunk)
    }

    /// Whether a block can be read without other blocks.
    pub(crate) fn is_block_self_contained(&self, block: BlockPlace) -> bool {
        self.packs[block.pack as usize].1.is_block_self_contained(block.block)
    }

    /// The chunks that a block depends on: those it refers to by id and those it shares pages with.
    fn needed_by(&self, block: BlockPlace) -> impl Iterator<Item = ChunkId> + '_ {
        self.chunks_of(block).flat_map(|(_, chunk)| {
            let shared = chunk.shared.into_iter().map(|page| page.chunk);
            chunk.reference.filter(|_| chunk.spot.is_none()).into_iter().chain(shared)
        })
    }

    /// These blocks and their transitive dependencies.
    pub(crate) fn blocks_needed(&self, blocks: impl IntoIterator<Item = BlockPlace>) -> HashSet<BlockPlace> {
        let mut waiting: Vec<BlockPlace> = blocks.into_iter().collect();
        let mut needed = HashSet::new();
        while let Some(block) = waiting.pop() {
            if needed.insert(block) {
                let chunks = self.needed_by(block).filter_map(|chunk| self.chunk(&chunk));
                waiting.extend(chunks.map(|place| self.block_of(place)));
            }
        }
        needed
    }

    /// These blocks and, transitively, the blocks they share pages with, in ascending order by pack. References are
    /// not followed, because they point into the base.
    pub(crate) fn blocks_sharing(
        &self,
        blocks: impl IntoIterator<Item = BlockPlace>,
    ) -> BTreeMap<u32, Vec<u32>> {
        let mut seen: Vec<Vec<bool>> = vec![Vec::new(); self.packs.len()];
        let mut is_new = |BlockPlace { pack, block }: &BlockPlace| {
            let seen = &mut seen[*pack as usize];
            if seen.is_empty() {
                *seen = vec![false; self.directory(*pack).blocks().len()];
            }
            !std::mem::replace(&mut seen[*block as usize], true)
        };
        let mut waiting: Vec<BlockPlace> = blocks.into_iter().filter(&mut is_new).collect();
        while let Some(block) = waiting.pop() {
            waiting.extend(self.owners_of(block).blocks.iter().copied().filter(&mut is_new));
        }
        let numbers =
            |seen: Vec<bool>| (0..).zip(seen).filter_map(|(block, is)| is.then_some(block)).collect();
        (0..)
            .zip(seen)
            .filter(|(_, seen)| !seen.is_empty())
            .map(|(pack, seen)| (pack, numbers(seen)))
            .collect()
    }

    /// The blocks that a snapshot cannot use, because they or the blocks that they depend on have a gap.
    pub(crate) fn orphaned_blocks(&self) -> HashSet<BlockPlace> {
        let packs = (0..).zip(&self.packs).filter(|(_, (_, directory))| !directory.is_all_self_contained());
        let all = packs.flat_map(|(pack, (_, directory))| {
            (0..directory.blocks().len() as u32).map(move |block| BlockPlace { pack, block })
        });
        let mut orphaned: HashSet<_> = all.clone().filter(|block| self.owners_of(*block).has_gap).collect();
        // Owners come first except after a merge, so this takes few rounds.
        let mut known = 0;
        while known < orphaned.len() {
            known = orphaned.len();
            for block in all.clone() {
                if self.owners_of(block).blocks.iter().any(|owner| orphaned.contains(owner)) {
                    orphaned.insert(block);
                }
            }
        }
        orphaned
    }

    /// The chunks that have these pages in their blocks, and `None` for pages that no chunk has.
    pub(crate) fn owners<'a>(&'a self, pages: &'a [SharedPage]) -> impl Iterator<Item = Option<Place>> + 'a {
        pages.chunk_by(|one, next| one.chunk == next.chunk).map(|run| {
            let stores =
                |at: &Place| run.iter().all(|page| self.directory(at.pack).stores(at.chunk, page.page));
            self.chunk(&run[0].chunk).filter(stores)
        })
    }

    /// The blocks that a block shares pages with.
    pub(crate) fn owners_of(&self, block: BlockPlace) -> &Owners {
        let directory = self.directory(block.pack);
        let all = self.owners[block.pack as usize].get_or_init(|| {
            let owners = |number| {
                let found: Vec<_> = self.owners(directory.shared_by(directory.chunks_of(number))).collect();
                let mut blocks: Vec<_> = found.iter().flatten().map(|place| self.block_of(*place)).collect();
                blocks.sort_unstable();
                blocks.dedup();
                Owners { blocks: blocks.into(), has_gap: found.contains(&None) }
            };
            (0..directory.blocks().len() as u32).map(owners).collect()
        });
        &all[block.block as usize]
    }

    /// All packs with their directories.
    pub(crate) fn packs(&self) -> &[(PackRef, Arc<PackDirectory>)] {
        &self.packs
    }
}
