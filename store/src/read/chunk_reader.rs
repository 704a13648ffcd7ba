//! Reads chunks. A chunk is assembled from its block, its reference and its shared pages, and is verified against its
//! id.
//!
//! ```text
//! chunk ─┬─ its block ── dictionary: the references of the block's chunks ── self-contained chunks
//!        ├─ pages equal to the reference ─────────────────────────────────── a self-contained chunk
//!        └─ pages stored with other chunks ── their blocks
//! ```
//!
//! A referenced chunk must be self-contained, and a shared page must be stored in the chunk that is named. The
//! recursion therefore ends even for a malicious pack.

use std::collections::VecDeque;
use std::fmt::Display;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{ChunkId, PackId, PackRef, PlacedChunk};

use super::supplied::{Supplied, insert_lru, touch};
use super::tree::Tree;
use crate::error::{Fault, ReadError, no_memory};
use crate::format::block::{Decoder, Encoding, StoredChunk};
use crate::format::directory::PackDirectory;
use crate::format::pages::PageMap;
use crate::format::service_key::ServiceKey;
use crate::limits;
use crate::state::packs::PackStore;
use crate::state::packs::block_cache::{BlockCache, BlockKey, Cached};
use crate::state::packs::chunk_index::{BlockPlace, ChunkIndex, Place};
use crate::state::packs::file::PackFile;

const FORGED: &str = "a chunk does not match its id";

/// Why a chunk is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    /// For the position that is being read.
    Here,
    /// For a block's dictionary, which is made of references at other, mostly later, positions.
    Dictionary,
}

/// Where a chunk is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Location {
    /// In a pack of the chunk index.
    Indexed(Place),
    /// In a pack of a format 2 base. The chunk is self-contained.
    Placed(PackRef, PlacedChunk),
}

/// The source of chunks.
#[derive(Clone, Copy)]
pub(crate) struct Chunks<'a> {
    pub(crate) pack_store: &'a PackStore,
    pub(crate) chunk_index: &'a ChunkIndex,
    /// The base, if its packs are not in the chunk index.
    pub(crate) tree: Option<&'a Tree>,
    /// Data received for absent packs.
    pub(crate) supplied: Option<&'a Supplied>,
    /// Whether a chunk of an absent pack is worth fetching.
    pub(crate) fetches: bool,
    /// Caches what other chunks depend on. Pass an empty cache to verify what is on disk.
    pub(crate) cache: &'a BlockCache,
}

/// Reads chunks. Each thread has one, which reuses its buffers and caches recent reads.
pub(crate) struct ChunkReader {
    decoder: Decoder,
    /// Open packs, most recently used last.
    files: VecDeque<(PackId, PackFile)>,
    /// Decoded self-contained blocks, most recently used last.
    blocks: VecDeque<(BlockKey, Arc<Vec<u8>>)>,
    /// The buffers of evicted blocks.
    spare: Vec<Vec<u8>>,
    /// Referenced chunks, most recently used last.
    references: VecDeque<(ChunkId, Part)>,
    stored: Vec<u8>,
    shared: Vec<u8>,
    prefix: Vec<u8>,
    /// The last chunk read, unless it was assembled in `plain`.
    part: Option<Part>,
    plain: Vec<u8>,
}

/// Idle chunk readers, at most one per concurrently reading thread.
#[derive(Default)]
pub(crate) struct ReaderPool(Mutex<Vec<ChunkReader>>);

impl ReaderPool {
    /// Lends a reader. It returns to the pool unless the work fails.
    pub(crate) fn with<T>(
        &self,
        work: impl FnOnce(&mut ChunkReader) -> Result<T, ReadError>,
    ) -> Result<T, ReadError> {
        let idle = self.0.lock().pop();
        let mut reader = idle.map_or_else(ChunkReader::new, Ok)?;
        let done = work(&mut reader)?;
        let mut idle = self.0.lock();
        if idle.len() < limits::READERS_IDLE_MAX {
            idle.push(reader);
        }
        Ok(done)
    }
}

/// A slice of a decoded block or of an assembled chunk.
#[derive(Clone)]
pub(crate) struct Part {
    bytes: Arc<Vec<u8>>,
    range: Range<usize>,
}

impl Part {
    fn whole(bytes: Arc<Vec<u8>>) -> Self {
        Self { range: 0..bytes.len(), bytes }
    }

    pub(crate) fn get(&self) -> &[u8] {
        &self.bytes[self.range.clone()]
    }
}

impl<'a> Chunks<'a> {
    pub(crate) fn new(pack_store: &'a PackStore, chunk_index: &'a ChunkIndex) -> Self {
        Self {
            pack_store,
            chunk_index,
            tree: None,
            supplied: None,
            fetches: false,
            cache: &pack_store.blocks,
        }
    }

    fn damaged(&self, pack: PackRef, reason: impl Display) -> Fault {
        Fault::damaged(&self.pack_store.layout.pack(&pack.id), reason)
    }

    /// The pack and the id of the chunk at a location.
    pub(crate) fn identify(&self, at: Location) -> (PackRef, ChunkId) {
        match at {
            Location::Indexed(place) => (self.chunk_index.pack(place.pack), self.chunk_index.id_at(place)),
            Location::Placed(pack, chunk) => (pack, chunk.id),
        }
    }

    /// Whether a chunk can be read without any other.
    pub(crate) fn is_self_contained(&self, at: Location) -> bool {
        match at {
            Location::Indexed(place) => self.chunk_index.is_self_contained(place),
            Location::Placed(..) => true,
        }
    }

    fn lacks(&self, by: u32, chunk: &ChunkId) -> Fault {
        let reason = format!("it needs chunk {}, which no pack contains", chunk.short());
        self.damaged(self.chunk_index.pack(by), reason)
    }

    /// Locates the chunk that a chunk of the pack `by` refers to, if it refers to one.
    pub(crate) fn reference_of(&self, by: u32, chunk: &StoredChunk) -> Result<Option<Location>, ReadError> {
        let Some(id) = &chunk.reference else { return Ok(None) };
        let found = match self.tree.zip(chunk.spot) {
            Some((tree, spot)) => match tree.at(spot)?.filter(|placed| placed.id == *id) {
                Some(placed) => Some(Location::Placed(tree.pack(placed.pack)?, placed)),
                None => None,
            },
            None => self.chunk_index.chunk(id).map(Location::Indexed),
        };
        let found = found.ok_or_else(|| self.lacks(by, id))?;
        if !self.is_self_contained(found) {
            let by = self.chunk_index.pack(by);
            return Err(self.damaged(by, "a chunk refers to one that is not self-contained").into());
        }
        Ok(Some(found))
    }

    /// Whether a pack of the chunk index can be read. One that was absent is used only if its directory equals the
    /// supplied one, which is untrusted.
    pub(crate) fn is_here(&self, number: u32) -> Result<bool, Fault> {
        if !self.chunk_index.is_foreign(number) {
            return Ok(true);
        }
        let Some(supplied) = self.supplied else { return Ok(false) };
        let (pack, given) = &self.chunk_index.packs()[number as usize];
        if supplied.arrived.lock().contains(&pack.id) {
            return Ok(true);
        }
        let has = supplied.has_file(pack) && *self.pack_store.directory(pack)? == **given;
        if has {
            supplied.arrived.lock().insert(pack.id);
        }
        Ok(has)
    }

    /// The directory of a chunk's pack and the chunk's number in it, if that pack is here and readable.
    pub(crate) fn local_record(&self, at: Location) -> Option<(Arc<PackDirectory>, u32)> {
        match (at, self.tree) {
            (Location::Indexed(place), _) if self.is_here(place.pack).ok()? => {
                Some((self.chunk_index.packs()[place.pack as usize].1.clone(), place.chunk))
            }
            (Location::Placed(pack, chunk), Some(tree)) if tree.elsewhere(&pack).is_none() => {
                Some((tree.directory(&pack, &chunk).ok()?, chunk.record))
            }
            _ => None,
        }
    }

    fn key_of(&self, at: Location) -> Option<&ServiceKey> {
        match at {
            Location::Indexed(place) => Some(self.chunk_index.directory(place.pack).key()),
            Location::Placed(_, chunk) => self.tree.map(|tree| tree.key_of(&chunk)),
        }
    }

    /// The id under a key of the chunk at a location, given its verified contents.
    pub(crate) fn id_under(&self, key: &ServiceKey, at: Location, plain: &[u8]) -> ChunkId {
        if self.key_of(at) == Some(key) { self.identify(at).1 } else { key.chunk_id(plain) }
    }

    fn check(&self, at: Location, plain: &[u8]) -> Result<(), Fault> {
        let key = self.key_of(at);
        let (pack, id) = self.identify(at);
        if key.is_some_and(|key| key.chunk_id(plain) == id) {
            Ok(())
        } else {
            Err(self.damaged(pack, FORGED))
        }
    }
}

impl ChunkReader {
    pub(crate) fn new() -> Result<Self, Fault> {
        Ok(Self {
            decoder: Decoder::new().map_err(no_memory)?,
            files: VecDeque::new(),
            blocks: VecDeque::new(),
            spare: Vec::new(),
            references: VecDeque::new(),
            stored: Vec::new(),
            shared: Vec::new(),
            prefix: Vec::new(),
            part: None,
            plain: Vec::with_capacity(CHUNK_BYTES),
        })
    }

    /// Reads a chunk without verifying it. These are the bytes that a chunk sharing its pages would get.
    pub(crate) fn as_stored(&mut self, from: Chunks<'_>, at: Location) -> Result<&[u8], ReadError> {
        self.read(from, at)?;
        Ok(self.last())
    }

    /// Reads a chunk and verifies it against its id.
    pub(crate) fn chunk(&mut self, from: Chunks<'_>, at: Location) -> Result<&[u8], ReadError> {
        match (self.read(from, at).and_then(|()| Ok(from.check(at, self.last())?)), at) {
            (Ok(()), _) => Ok(self.last()),
            (Err(error @ ReadError::Fault(Fault::Damaged { .. })), Location::Indexed(place)) => {
                Err(self.blame(from, place).map_or(error, ReadError::Fault))
            }
            (Err(error), _) => Err(error),
        }
    }

    /// Reads and verifies an uncompressed chunk without the others of its block. Returns false for any other chunk,
    /// and after any failure, whose cause [`ChunkReader::chunk`] then finds.
    pub(crate) fn read_verbatim(&mut self, from: Chunks<'_>, at: Location, plain: &mut [u8]) -> bool {
        let Some((directory, record)) = from.local_record(at) else { return false };
        if !directory.is_verbatim(record) || directory.plain_bytes(record) as usize != plain.len() {
            return false;
        }
        let read = self
            .file(from, from.identify(at).0)
            .and_then(|file| self.files[file].1.peek_chunk(&directory, record, plain));
        read.is_ok() && from.check(at, plain).is_ok()
    }

    /// Opens a pack unless it is open, and returns its place in `files`.
    fn file(&mut self, from: Chunks<'_>, pack: PackRef) -> Result<usize, Fault> {
        if let Some(found) = touch(&mut self.files, &pack.id) {
            return Ok(found);
        }
        insert_lru(&mut self.files, pack.id, from.pack_store.open(&pack.id)?, limits::PACKS_KEPT_OPEN);
        Ok(self.files.len() - 1)
    }

    fn last(&self) -> &[u8] {
        self.part.as_ref().map_or(&self.plain, Part::get)
    }

    /// Reads a chunk into `part`, or assembles it in `plain`.
    fn read(&mut self, from: Chunks<'_>, at: Location) -> Result<(), ReadError> {
        self.part = None;
        match at {
            Location::Indexed(place) if !from.chunk_index.is_self_contained(place) => {
                self.assemble(from, place)
            }
            _ => self.read_self_contained(from, at, Need::Here).map(|part| self.part = Some(part)),
        }
    }

    fn assemble(&mut self, from: Chunks<'_>, place: Place) -> Result<(), ReadError> {
        let (entry, pack) = (from.chunk_index.entry(place), from.chunk_index.pack(place.pack));
        let reference = from.reference_of(place.pack, &entry)?;
        let reference = reference.map(|at| self.referred(from, at)).transpose()?;
        let block = self.shared_block(from, from.chunk_index.block_of(place), entry.id)?;
        let mut shared = std::mem::take(&mut self.shared);
        shared.clear();
        for page in &entry.shared {
            let owner =
                from.chunk_index.chunk(&page.chunk).ok_or_else(|| from.lacks(place.pack, &page.chunk))?;
            let owned = from.chunk_index.entry(owner);
            let range = owned.pages.data_range(owned.plain_bytes as usize, page.page.into());
            let range = range.ok_or_else(|| {
                from.damaged(pack, "a chunk shares a page that the other chunk does not store")
            })?;
            let block = self.shared_block(from, from.chunk_index.block_of(owner), page.chunk)?;
            let start = from.chunk_index.start_of(owner);
            shared.extend_from_slice(&block[start + range.start..start + range.end]);
        }
        let start = from.chunk_index.start_of(place);
        self.plain.resize(entry.plain_bytes as usize, 0);
        let (data, reference) = (&block[start..start + entry.data_bytes()], reference.as_ref());
        let reference = reference.map(Part::get).unwrap_or_default();
        let assembled = entry.pages.assemble(data, reference, &shared, &mut self.plain);
        self.shared = shared;
        Ok(assembled.map_err(|reason| from.damaged(pack, reason))?)
    }

    fn read_self_contained(&mut self, from: Chunks<'_>, at: Location, need: Need) -> Result<Part, ReadError> {
        let (pack, id) = from.identify(at);
        match (at, from.tree) {
            (Location::Indexed(place), _) if from.is_here(place.pack)? => {
                self.read_record(from, pack, from.chunk_index.directory(place.pack), place.chunk, need)
            }
            (Location::Placed(_, chunk), Some(tree)) => match tree.elsewhere(&pack) {
                Some(remote) => {
                    remote.obtain(pack, id, from.fetches.then_some(tree.key_of(&chunk))).map(Part::whole)
                }
                None => self.read_record(from, pack, &*tree.directory(&pack, &chunk)?, chunk.record, need),
            },
            _ => {
                let supplied = from.supplied.and_then(|supplied| supplied.get(&id));
                supplied.map(Part::whole).ok_or(ReadError::Elsewhere { pack, chunk: id })
            }
        }
    }

    /// Reads a chunk of a self-contained block.
    fn read_record(
        &mut self,
        from: Chunks<'_>,
        pack: PackRef,
        directory: &PackDirectory,
        record: u32,
        need: Need,
    ) -> Result<Part, ReadError> {
        let block = self.own_block(from, (pack, directory, directory.block_of(record)), need)?;
        let (entry, start) = (directory.chunk(record), directory.start_of(record));
        let range = start..start + entry.data_bytes();
        if entry.pages == PageMap::all_data(entry.plain_bytes as usize) {
            return Ok(Part { bytes: block, range });
        }
        let mut plain = vec![0; entry.plain_bytes as usize];
        let assembled = entry.pages.assemble(&block[range], &[], &[], &mut plain);
        assembled.map_err(|reason| from.damaged(pack, reason))?;
        Ok(Part::whole(Arc::new(plain)))
    }

    /// Returns a decompressed self-contained block.
    fn own_block(
        &mut self,
        from: Chunks<'_>,
        (pack, directory, number): (PackRef, &PackDirectory, u32),
        need: Need,
    ) -> Result<Arc<Vec<u8>>, ReadError> {
        let key = (pack.id, number);
        if let Some(found) = touch(&mut self.blocks, &key) {
            return Ok(self.blocks[found].1.clone());
        }
        let early = from.cache.ahead(key, need == Need::Here);
        if let Some(block) = early.as_ref().filter(|_| need == Need::Dictionary) {
            return Ok(block.clone());
        }
        let block = match early {
            Some(block) => block,
            None => {
                let mut data = self.spare.pop().unwrap_or_default();
                self.decode(from, (pack, directory, number), &[], &mut data)?;
                Arc::new(data)
            }
        };
        if need == Need::Here || !from.cache.keep_ahead(key, &block) {
            self.blocks.push_back((key, block.clone()));
        }
        if self.blocks.len() > limits::BLOCKS_KEPT {
            self.spare.extend(self.blocks.pop_front().and_then(|(_, oldest)| Arc::try_unwrap(oldest).ok()));
            self.spare.truncate(limits::BLOCK_CHUNKS_MAX);
        }
        Ok(block)
    }

    /// Returns a decompressed block that other chunks may share pages with, through the shared cache. `chunk` is the
    /// one that is wanted from it.
    fn shared_block(
        &mut self,
        from: Chunks<'_>,
        place: BlockPlace,
        chunk: ChunkId,
    ) -> Result<Arc<Vec<u8>>, ReadError> {
        let pack = from.chunk_index.pack(place.pack);
        if !from.is_here(place.pack)? {
            return Err(ReadError::Elsewhere { pack, chunk });
        }
        if let Some(found) = from.cache.get(pack.id, Cached::Block(place.block)) {
            return Ok(found);
        }
        let mut prefix = std::mem::take(&mut self.prefix);
        prefix.clear();
        if from.chunk_index.block(place).encoding == Encoding::Delta {
            for (_, chunk) in from.chunk_index.chunks_of(place).filter(|(_, chunk)| chunk.data_bytes() > 0) {
                let Some(reference) = from.reference_of(place.pack, &chunk)? else { continue };
                let reference = self.reference(from, reference, Need::Dictionary)?;
                chunk.pages.append_prefix(chunk.plain_bytes as usize, reference.get(), &mut prefix);
            }
        }
        let mut data = Vec::new();
        self.decode(from, (pack, from.chunk_index.directory(place.pack), place.block), &prefix, &mut data)?;
        self.prefix = prefix;
        let data = Arc::new(data);
        from.cache.put(pack.id, Cached::Block(place.block), data.clone());
        Ok(data)
    }

    /// Reads a self-contained chunk for use as a reference, without verifying it against its id.
    pub(crate) fn referred(&mut self, from: Chunks<'_>, at: Location) -> Result<Part, ReadError> {
        self.reference(from, at, Need::Here)
    }

    fn reference(&mut self, from: Chunks<'_>, at: Location, need: Need) -> Result<Part, ReadError> {
        let (pack, id) = from.identify(at);
        if let Some(found) = touch(&mut self.references, &id) {
            return Ok(self.references[found].1.clone());
        }
        let plain = match from.cache.get(pack.id, Cached::Chunk(id)) {
            Some(plain) => plain,
            None => {
                // The chunk is cached without its block, of which the rest may never be needed.
                let Part { bytes, range } = self.read_self_contained(from, at, need)?;
                let plain = if range.len() == bytes.len() { bytes } else { Arc::new(bytes[range].to_vec()) };
                // Scattered writes would fill the cache with chunks that are only decrypted, and never needed again.
                let is_quick = from
                    .local_record(at)
                    .is_some_and(|(directory, record)| directory.is_verbatim_block(record));
                if !is_quick {
                    from.cache.put(pack.id, Cached::Chunk(id), plain.clone());
                }
                plain
            }
        };
        insert_lru(&mut self.references, id, Part::whole(plain.clone()), limits::BLOCK_CHUNKS_MAX);
        Ok(Part::whole(plain))
    }

    /// Reads, decrypts and decompresses a block.
    fn decode(
        &mut self,
        from: Chunks<'_>,
        (pack, directory, number): (PackRef, &PackDirectory, u32),
        prefix: &[u8],
        data: &mut Vec<u8>,
    ) -> Result<(), ReadError> {
        let file = self.file(from, pack)?;
        self.files[file].1.decrypt_block(directory, number, &mut self.stored)?;
        let block = directory.blocks()[number as usize];
        let decoded =
            self.decoder.decode(block.encoding, &self.stored, prefix, block.plain_bytes as usize, data);
        Ok(decoded.map_err(|reason| from.damaged(pack, reason))?)
    }

    /// Finds the damaged dependency, if any, that makes a chunk unreadable.
    fn blame(&mut self, from: Chunks<'_>, place: Place) -> Option<Fault> {
        let mut blocks = vec![from.chunk_index.block_of(place)];
        let entry = from.chunk_index.entry(place);
        let owners = entry.shared.iter().filter_map(|page| from.chunk_index.chunk(&page.chunk));
        blocks.extend(owners.map(|owner| from.chunk_index.block_of(owner)));
        self.blocks.clear();
        from.cache.clear();
        self.references.clear();
        for block in &blocks {
            for (_, chunk) in from.chunk_index.chunks_of(*block) {
                let Ok(Some(at)) = from.reference_of(block.pack, &chunk) else { continue };
                let read = self.referred(from, at).and_then(|plain| Ok(from.check(at, plain.get())?));
                if let Err(ReadError::Fault(fault)) = read {
                    return Some(fault);
                }
            }
        }
        // The chunk's own block comes first and is blamed by default.
        let others = blocks.iter().skip(1).filter(|block| **block != blocks[0]);
        others.copied().find_map(|block| match self.shared_block(from, block, entry.id) {
            Err(ReadError::Fault(fault)) => Some(fault),
            _ => None,
        })
    }
}
