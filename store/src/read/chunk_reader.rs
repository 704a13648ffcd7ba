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

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Display;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::ChunkId;
use sustain_proto::limits::CHUNK_BYTES;

use crate::error::{Fault, ReadError, no_memory};
use crate::format::block::{Decoder, Encoding, StoredChunk};
use crate::format::pages::PageMap;
use crate::limits;
use crate::state::catalog::Catalog;
use crate::state::packs::PackStore;
use crate::state::packs::block_cache::BlockCache;
use crate::state::packs::chunk_index::{BlockPlace, ChunkIndex, Place};
use crate::state::packs::file::PackFile;

const FORGED: &str = "a chunk does not match its id";

/// The source of chunks. A [`ChunkReader`] must be used with only one source.
#[derive(Clone, Copy)]
pub(crate) struct Chunks<'a> {
    pub(crate) pack_store: &'a PackStore,
    pub(crate) chunk_index: &'a ChunkIndex,
    /// Data received for absent packs.
    pub(crate) supplied: Option<&'a Supplied>,
    /// Caches the blocks that other chunks depend on. Pass an empty cache to verify what is on disk.
    pub(crate) cache: &'a BlockCache,
}

/// Tracks absent packs: the last few chunks that were supplied individually, and the packs that have since arrived.
#[derive(Debug)]
pub(crate) struct Supplied {
    catalog: Arc<Catalog>,
    chunks: Mutex<VecDeque<(ChunkId, Arc<[u8]>)>>,
    arrived: Mutex<BTreeSet<u32>>,
}

impl Supplied {
    pub(crate) fn new(catalog: Arc<Catalog>) -> Self {
        Self { catalog, chunks: Mutex::default(), arrived: Mutex::default() }
    }

    pub(crate) fn put(&self, chunk: ChunkId, plain: Arc<[u8]>) {
        let mut chunks = self.chunks.lock();
        if touch(&mut chunks, &chunk).is_none() {
            insert_lru(&mut chunks, chunk, plain, limits::SUPPLIED_CHUNKS_MAX);
        }
    }

    fn get(&self, chunk: &ChunkId) -> Option<Arc<[u8]>> {
        let mut chunks = self.chunks.lock();
        touch(&mut chunks, chunk).map(|found| chunks[found].1.clone())
    }
}

/// Reads chunks. Each thread has one, which reuses its buffers and caches recent reads.
pub(crate) struct ChunkReader {
    decoder: Decoder,
    /// Open packs, most recently used last.
    files: VecDeque<(u32, PackFile)>,
    /// Decoded blocks, most recently used last.
    blocks: VecDeque<(BlockPlace, Arc<Vec<u8>>)>,
    /// Referenced chunks, most recently used last.
    references: VecDeque<(Place, Part)>,
    stored: Vec<u8>,
    shared: Vec<u8>,
    prefix: Vec<u8>,
    /// The last chunk read, unless it was assembled in `plain`.
    part: Option<Part>,
    plain: Vec<u8>,
}

/// A slice of a decoded block or of an assembled chunk.
#[derive(Clone)]
pub(crate) struct Part {
    bytes: Arc<Vec<u8>>,
    range: Range<usize>,
}

impl Part {
    fn owned(bytes: Vec<u8>) -> Self {
        let range = 0..bytes.len();
        Self { bytes: Arc::new(bytes), range }
    }

    pub(crate) fn get(&self) -> &[u8] {
        &self.bytes[self.range.clone()]
    }
}

impl<'a> Chunks<'a> {
    pub(crate) fn new(pack_store: &'a PackStore, chunk_index: &'a ChunkIndex) -> Self {
        Self { pack_store, chunk_index, supplied: None, cache: &pack_store.blocks }
    }

    fn damaged(&self, pack: u32, reason: impl Display) -> Fault {
        Fault::damaged(&self.pack_store.layout.pack(&self.chunk_index.pack(pack).id), reason)
    }

    /// Locates a chunk that another chunk depends on.
    fn needed(&self, by: u32, chunk: &ChunkId) -> Result<Place, Fault> {
        let place = self.chunk_index.chunk(chunk);
        place.ok_or_else(|| {
            self.damaged(by, format_args!("it needs chunk {}, which no pack contains", chunk.short()))
        })
    }

    /// Whether an absent pack has arrived. It is used only if its directory equals the supplied one, which is
    /// untrusted.
    pub(crate) fn has_arrived(&self, number: u32) -> Result<bool, Fault> {
        let Some(supplied) = self.supplied else { return Ok(false) };
        if supplied.arrived.lock().contains(&number) {
            return Ok(true);
        }
        let (pack, given) = &self.chunk_index.packs()[number as usize];
        let here = supplied.catalog.state().packs.contains_key(&pack.id);
        let has = here && *self.pack_store.directory(pack)? == **given;
        if has {
            supplied.arrived.lock().insert(number);
        }
        Ok(has)
    }

    fn check(&self, place: Place, id: &ChunkId, plain: &[u8]) -> Result<(), Fault> {
        if self.chunk_index.directory(place.pack).key().chunk_id(plain) == *id {
            Ok(())
        } else {
            Err(self.damaged(place.pack, FORGED))
        }
    }
}

/// Looks up a key and marks it as most recently used.
fn touch<K: PartialEq, V>(cache: &mut VecDeque<(K, V)>, key: &K) -> Option<usize> {
    let found = cache.iter().position(|(other, _)| other == key)?;
    if let Some(used) = cache.remove(found) {
        cache.push_back(used);
    }
    Some(cache.len() - 1)
}

fn insert_lru<K, V>(cache: &mut VecDeque<(K, V)>, key: K, value: V, most: usize) {
    if cache.len() >= most {
        cache.pop_front();
    }
    cache.push_back((key, value));
}

impl ChunkReader {
    pub(crate) fn new() -> Result<Self, Fault> {
        Ok(Self {
            decoder: Decoder::new().map_err(no_memory)?,
            files: VecDeque::new(),
            blocks: VecDeque::new(),
            references: VecDeque::new(),
            stored: Vec::new(),
            shared: Vec::new(),
            prefix: Vec::new(),
            part: None,
            plain: Vec::with_capacity(CHUNK_BYTES),
        })
    }

    /// Reads a chunk without verifying it. These are the bytes that a chunk sharing its pages would get.
    pub(crate) fn as_stored(&mut self, from: Chunks<'_>, place: Place) -> Result<&[u8], ReadError> {
        self.part = None;
        self.read(from, place, &from.chunk_index.entry(place))?;
        Ok(self.last())
    }

    /// Reads a chunk and verifies it against its id.
    pub(crate) fn chunk(&mut self, from: Chunks<'_>, place: Place) -> Result<&[u8], ReadError> {
        let entry = from.chunk_index.entry(place);
        self.part = None;
        let read = self.read(from, place, &entry);
        match read.and_then(|()| Ok(from.check(place, &entry.id, self.last())?)) {
            Ok(()) => Ok(self.last()),
            Err(error @ ReadError::Fault(Fault::Damaged { .. })) => {
                Err(self.blame(from, place).map_or(error, ReadError::Fault))
            }
            Err(error) => Err(error),
        }
    }

    fn last(&self) -> &[u8] {
        self.part.as_ref().map_or(&self.plain, Part::get)
    }

    /// Reads a chunk into `part`, or assembles it in `plain`.
    fn read(&mut self, from: Chunks<'_>, place: Place, entry: &StoredChunk) -> Result<(), ReadError> {
        let reference = match &entry.reference {
            Some(reference) => Some(self.reference(from, place.pack, reference)?),
            None if entry.shared.is_empty() => {
                self.part = Some(self.read_self_contained(from, place, entry, false)?);
                return Ok(());
            }
            None => None,
        };
        let block = self.block(from, from.chunk_index.block_of(place), true)?;
        let mut shared = std::mem::take(&mut self.shared);
        shared.clear();
        for page in &entry.shared {
            let owner = from.needed(place.pack, &page.chunk)?;
            let owned = from.chunk_index.entry(owner);
            let range = owned.pages.data_range(owned.plain_bytes as usize, page.page.into());
            let range = range.ok_or_else(|| {
                from.damaged(place.pack, "a chunk shares a page that the other chunk does not store")
            })?;
            let block = self.block(from, from.chunk_index.block_of(owner), true)?;
            let start = from.chunk_index.start_of(owner);
            shared.extend_from_slice(&block[start + range.start..start + range.end]);
        }
        let start = from.chunk_index.start_of(place);
        self.plain.resize(entry.plain_bytes as usize, 0);
        let (data, reference) = (&block[start..start + entry.data_bytes()], reference.as_ref());
        let reference = reference.map(Part::get).unwrap_or_default();
        let assembled = entry.pages.assemble(data, reference, &shared, &mut self.plain);
        self.shared = shared;
        Ok(assembled.map_err(|reason| from.damaged(place.pack, reason))?)
    }

    /// Reads a self-contained chunk. `needed` is set if another chunk depends on it.
    fn read_self_contained(
        &mut self,
        from: Chunks<'_>,
        place: Place,
        entry: &StoredChunk,
        needed: bool,
    ) -> Result<Part, ReadError> {
        if from.chunk_index.is_foreign(place.pack) {
            if let Some(plain) = from.supplied.and_then(|supplied| supplied.get(&entry.id)) {
                return Ok(Part::owned(plain.to_vec()));
            }
            if !from.has_arrived(place.pack)? {
                let pack = from.chunk_index.pack(place.pack);
                return Err(ReadError::Elsewhere { pack, chunk: entry.id });
            }
        }
        let block = self.block(from, from.chunk_index.block_of(place), needed)?;
        let start = from.chunk_index.start_of(place);
        let range = start..start + entry.data_bytes();
        if entry.pages == PageMap::all_data(entry.plain_bytes as usize) {
            return Ok(Part { bytes: block, range });
        }
        let mut plain = vec![0; entry.plain_bytes as usize];
        let assembled = entry.pages.assemble(&block[range], &[], &[], &mut plain);
        assembled.map_err(|reason| from.damaged(place.pack, reason))?;
        Ok(Part::owned(plain))
    }

    /// Returns a decompressed block. If `needed`, other chunks depend on it, and it goes into the shared cache.
    fn block(
        &mut self,
        from: Chunks<'_>,
        place: BlockPlace,
        needed: bool,
    ) -> Result<Arc<Vec<u8>>, ReadError> {
        if let Some(found) = touch(&mut self.blocks, &place) {
            return Ok(self.blocks[found].1.clone());
        }
        let pack = from.chunk_index.pack(place.pack).id;
        if let Some(found) = from.cache.get(pack, place.block) {
            return Ok(found);
        }
        let mut prefix = std::mem::take(&mut self.prefix);
        prefix.clear();
        if from.chunk_index.block(place).encoding == Encoding::Delta {
            for (at, chunk) in from.chunk_index.chunks_of(place) {
                let Some(reference) = &chunk.reference else { continue };
                let reference = self.reference(from, at.pack, reference)?;
                chunk.pages.append_prefix(chunk.plain_bytes as usize, reference.get(), &mut prefix);
            }
        }
        let is_full = !needed && self.blocks.len() >= limits::BLOCKS_KEPT;
        let oldest = if is_full { self.blocks.pop_front() } else { None };
        let mut data = oldest.and_then(|(_, oldest)| Arc::try_unwrap(oldest).ok()).unwrap_or_default();
        self.decode(from, place, &prefix, &mut data)?;
        self.prefix = prefix;
        let data = Arc::new(data);
        if needed {
            from.cache.put(pack, place.block, data.clone());
        } else {
            insert_lru(&mut self.blocks, place, data.clone(), limits::BLOCKS_KEPT);
        }
        Ok(data)
    }

    /// Reads the chunk that another one refers to.
    fn reference(&mut self, from: Chunks<'_>, by: u32, id: &ChunkId) -> Result<Part, ReadError> {
        let place = from.needed(by, id)?;
        if !from.chunk_index.is_self_contained(place) {
            return Err(from.damaged(by, "a chunk refers to one that is not self-contained").into());
        }
        self.referred(from, place)
    }

    /// Reads a self-contained chunk for use as a reference, without verifying it against its id.
    pub(crate) fn referred(&mut self, from: Chunks<'_>, place: Place) -> Result<Part, ReadError> {
        if let Some(found) = touch(&mut self.references, &place) {
            return Ok(self.references[found].1.clone());
        }
        let plain = self.read_self_contained(from, place, &from.chunk_index.entry(place), true)?;
        insert_lru(&mut self.references, place, plain.clone(), limits::BLOCK_CHUNKS_MAX);
        Ok(plain)
    }

    /// Reads, decrypts and decompresses a block.
    fn decode(
        &mut self,
        from: Chunks<'_>,
        place: BlockPlace,
        prefix: &[u8],
        data: &mut Vec<u8>,
    ) -> Result<(), ReadError> {
        let block = from.chunk_index.block(place);
        let file = match touch(&mut self.files, &place.pack) {
            Some(found) => found,
            None => {
                let id = from.chunk_index.pack(place.pack).id;
                let file = from.pack_store.open(&id)?;
                insert_lru(&mut self.files, place.pack, file, limits::PACKS_KEPT_OPEN);
                self.files.len() - 1
            }
        };
        let directory = from.chunk_index.directory(place.pack);
        self.files[file].1.decrypt_block(directory, place.block, &mut self.stored)?;
        let bytes = block.plain_bytes as usize;
        let decoded = self.decoder.decode(block.encoding, &self.stored, prefix, bytes, data);
        Ok(decoded.map_err(|reason| from.damaged(place.pack, reason))?)
    }

    /// Finds the damaged dependency, if any, that makes a chunk unreadable.
    fn blame(&mut self, from: Chunks<'_>, place: Place) -> Option<Fault> {
        let mut blocks = vec![from.chunk_index.block_of(place)];
        let owners = from.chunk_index.entry(place).shared;
        let owners = owners.iter().filter_map(|page| from.chunk_index.chunk(&page.chunk));
        blocks.extend(owners.map(|owner| from.chunk_index.block_of(owner)));
        self.blocks.clear();
        from.cache.clear();
        self.references.clear();
        for block in &blocks {
            for reference in from.chunk_index.chunks_of(*block).filter_map(|(_, chunk)| chunk.reference) {
                let Some(referred) = from.chunk_index.chunk(&reference) else { continue };
                let read = self.reference(from, block.pack, &reference);
                let read = read.and_then(|plain| Ok(from.check(referred, &reference, plain.get())?));
                if let Err(ReadError::Fault(fault)) = read {
                    return Some(fault);
                }
            }
        }
        // The chunk's own block comes first and is blamed by default.
        let others = blocks.iter().skip(1).filter(|block| **block != blocks[0]);
        others.copied().find_map(|block| match self.block(from, block, true) {
            Err(ReadError::Fault(fault)) => Some(fault),
            _ => None,
        })
    }
}
