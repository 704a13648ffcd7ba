//! The pack directory, which lists a pack's blocks and their contents.
//!
//! A pack consists of a header, the blocks, the directory and a trailer. The directory and each block are encrypted
//! separately.
//!
//! ```text
//! header    "SPCK" version(u16) zero(u16)
//! blocks    stored bytes, without gaps
//! directory blocks(u32) chunks(u32)
//!           per block: kind and encoding(u8) chunks(u8) stored bytes(u32), then
//!             per chunk: id(32) flags(u8) [plain bytes(u32)] [pages(u32)] [reference(32)] [region(u8) position(u32)]
//!               [owners(u8) ids(32 each), then per shared page: owner(u8) page(u8)]
//!             or, for an index: root(32) plain bytes(u32)
//! trailer   directory offset(u64) key id(8) directory nonce(12) checksum of these(4) "KCPS"
//! ```
//!
//! All numbers are little endian. Stored sizes include the authentication tag. The associated data of a block is
//! "block" followed by its entry without the stored size. That of a directory is "directory", its offset and the key
//! id. A block's nonce is derived from its associated data and is not stored. Offsets are sums of lengths, so a
//! directory cannot point outside its blocks.
//!
//! A chunk's flags omit the size if it is 64 KiB, the page map if all pages are data, and the reference and shared
//! pages if there are none.

mod decode;

use sustain_proto::limits::{CHUNK_BYTES, PACK_RECORDS_MAX};
use sustain_proto::{ChunkId, IndexRoot};
use sustain_seal::{TAG_BYTES, TooLong};

use super::block::{BlockContent, Encoding, NewBlock, Spot, StoredChunk};
use super::entries::{
    BLOCK_BYTES, INDEX_ENTRY_BYTES, KIND_INDEX, block_context, chunk_entry_bytes, encode_chunk, encode_index,
    encoded_bytes_max,
};
use super::pack_ends::{HEADER_BYTES, Reader, TRAILER_BYTES, Trailer};
use super::pages::{Page, PageMap, SharedPage};
use super::service_key::ServiceKey;

/// The size of the counts that precede a directory's entries.
const COUNTS_BYTES: usize = 8;

/// The most that a self-contained chunk adds to a directory, with a block of its own, plus one for rounding.
const ENTRY_WEIGHT: u32 = 48;

/// Looks up a chunk's value in a sparse list sorted by chunk number.
fn sparse_get<T: Copy>(list: &[(u32, T)], chunk: u32) -> Option<T> {
    list.binary_search_by_key(&chunk, |(chunk, _)| *chunk).ok().map(|found| list[found].1)
}

/// The maximum size of an encrypted directory.
pub(crate) const ENCRYPTED_BYTES_MAX: u64 =
    (COUNTS_BYTES + TAG_BYTES) as u64 + encoded_bytes_max(PACK_RECORDS_MAX as u32, PACK_RECORDS_MAX as u32);

/// One block of a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Block {
    pub(crate) encoding: Encoding,
    /// The block's offset in the file.
    pub(crate) offset: u32,
    /// Its encrypted size.
    pub(crate) stored_bytes: u32,
    /// Its decompressed size.
    pub(crate) plain_bytes: u32,
    /// The number of its first chunk within the pack.
    first: u32,
    /// The number of chunks; zero for an index.
    chunks: u8,
    /// Set if none of its chunks has a reference or shared pages.
    self_contained: bool,
}

/// The fields that every chunk has. Rarer fields are kept in sparse lists to save memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PackedChunk {
    id: ChunkId,
    pages: PageMap,
}

/// All blocks of a pack, in file order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PackDirectory {
    /// The key that encrypts the entire pack.
    key: ServiceKey,
    blocks: Vec<Block>,
    chunks: Vec<PackedChunk>,
    /// The chunks shorter than [`CHUNK_BYTES`], with their sizes.
    short: Vec<(u32, u32)>,
    /// The chunks that refer to others.
    references: Vec<(u32, ChunkId)>,
    /// Where a format 2 base has those references.
    spots: Vec<(u32, Spot)>,
    /// The chunks that share pages, each with the position of its first entry in `shared`.
    sharing: Vec<(u32, u32)>,
    /// The shared pages of all chunks, concatenated.
    shared: Vec<SharedPage>,
    /// The indexes, with their block numbers.
    indexes: Vec<(IndexRoot, u32)>,
    /// The encoded size of the entries.
    encoded_bytes: usize,
}

/// The associated data of a directory at this offset.
pub(crate) fn directory_context(offset: u64, key: &ServiceKey) -> Vec<u8> {
    [b"directory".as_slice(), &offset.to_le_bytes(), key.id().as_bytes()].concat()
}

impl PackDirectory {
    /// Creates an empty directory for a pack encrypted under `key`.
    pub(crate) fn new(key: ServiceKey) -> Self {
        Self {
            key,
            blocks: Vec::new(),
            chunks: Vec::new(),
            short: Vec::new(),
            references: Vec::new(),
            spots: Vec::new(),
            sharing: Vec::new(),
            shared: Vec::new(),
            indexes: Vec::new(),
            encoded_bytes: 0,
        }
    }

    /// The key that encrypts the entire pack.
    pub(crate) fn key(&self) -> &ServiceKey {
        &self.key
    }

    /// The associated data of a block, from which its nonce is derived.
    pub(crate) fn context_of(&self, block: u32) -> Vec<u8> {
        let encoding = self.blocks[block as usize].encoding;
        match self.indexes.binary_search_by_key(&block, |(_, block)| *block) {
            Ok(index) => {
                let plain_bytes = self.blocks[block as usize].plain_bytes;
                block_context(BlockContent::Index(self.indexes[index].0, plain_bytes), encoding)
            }
            Err(_) => {
                let chunks: Vec<StoredChunk> = self.chunks_of(block).map(|chunk| self.chunk(chunk)).collect();
                block_context(BlockContent::Chunks(&chunks), encoding)
            }
        }
    }

    /// Decrypts a block in place. The result is still in the block's encoding.
    pub(crate) fn decrypt_block(&self, block: u32, stored: &mut Vec<u8>) -> Result<(), &'static str> {
        let context = self.context_of(block);
        let key = self.key.cipher();
        key.open(key.nonce(&context), &context, stored)
    }

    /// Whether all bytes of a chunk lie uncompressed in its block, so that it can be decrypted alone.
    pub(crate) fn is_verbatim(&self, chunk: u32) -> bool {
        self.blocks[self.block_of(chunk) as usize].encoding == Encoding::Raw
            && self.chunks[chunk as usize].pages == PageMap::all_data(self.plain_bytes(chunk) as usize)
    }

    /// Whether a chunk is verbatim, and has a block of its own.
    pub(crate) fn is_verbatim_block(&self, chunk: u32) -> bool {
        self.is_verbatim(chunk) && self.blocks[self.block_of(chunk) as usize].chunks == 1
    }

    /// Whether reading a chunk decodes no other.
    pub(crate) fn is_read_alone(&self, chunk: u32) -> bool {
        let block = self.blocks[self.block_of(chunk) as usize];
        self.is_verbatim(chunk) || (block.self_contained && block.chunks == 1)
    }

    /// Adds a block that is stored at this offset.
    pub(crate) fn push(&mut self, block: &NewBlock<'_>, offset: u32) {
        let mut noted = Block {
            encoding: block.encoding,
            offset,
            stored_bytes: block.stored.len() as u32,
            plain_bytes: 0,
            first: self.chunks.len() as u32,
            chunks: 0,
            self_contained: true,
        };
        match block.content {
            BlockContent::Index(root, plain_bytes) => {
                noted.plain_bytes = plain_bytes;
                self.push_index(noted, root);
            }
            BlockContent::Chunks(chunks) => {
                // At most BLOCK_CHUNKS_MAX.
                noted.chunks = chunks.len() as u8;
                noted.plain_bytes = chunks.iter().map(StoredChunk::data_bytes).sum::<usize>() as u32;
                self.push_chunks(noted, chunks);
            }
        }
    }

    fn push_index(&mut self, block: Block, root: IndexRoot) {
        self.encoded_bytes += BLOCK_BYTES + INDEX_ENTRY_BYTES;
        self.indexes.push((root, self.blocks.len() as u32));
        self.blocks.push(block);
    }

    fn push_chunks(&mut self, mut block: Block, chunks: &[StoredChunk]) {
        block.self_contained =
            chunks.iter().all(|chunk| chunk.reference.is_none() && chunk.shared.is_empty());
        self.encoded_bytes += BLOCK_BYTES;
        for chunk in chunks {
            self.encoded_bytes += chunk_entry_bytes(chunk);
            let number = self.chunks.len() as u32;
            if chunk.plain_bytes as usize != CHUNK_BYTES {
                self.short.push((number, chunk.plain_bytes));
            }
            self.references.extend(chunk.reference.map(|reference| (number, reference)));
            self.spots.extend(chunk.spot.map(|spot| (number, spot)));
            if !chunk.shared.is_empty() {
                self.sharing.push((number, self.shared.len() as u32));
                self.shared.extend_from_slice(&chunk.shared);
            }
            self.chunks.push(PackedChunk { id: chunk.id, pages: chunk.pages });
        }
        self.blocks.push(block);
    }

    pub(crate) fn blocks(&self) -> &[Block] {
        &self.blocks
    }

    pub(crate) fn indexes(&self) -> &[(IndexRoot, u32)] {
        &self.indexes
    }

    pub(crate) fn chunk_count(&self) -> usize {
        self.chunks.len()
    }

    /// The ids of all chunks, in order.
    pub(crate) fn chunk_ids(&self) -> impl Iterator<Item = ChunkId> + '_ {
        self.chunks.iter().map(|chunk| chunk.id)
    }

    /// The id of the chunk with this number.
    pub(crate) fn id(&self, chunk: u32) -> ChunkId {
        self.chunks[chunk as usize].id
    }

    /// A chunk's plaintext size.
    pub(crate) fn plain_bytes(&self, chunk: u32) -> u32 {
        sparse_get(&self.short, chunk).unwrap_or(CHUNK_BYTES as u32)
    }

    /// The chunk with this number.
    pub(crate) fn chunk(&self, number: u32) -> StoredChunk {
        let PackedChunk { id, pages } = self.chunks[number as usize];
        let shared = sparse_get(&self.sharing, number)
            .map(|start| self.shared[start as usize..][..pages.count(Page::Shared)].to_vec());
        StoredChunk {
            id,
            plain_bytes: self.plain_bytes(number),
            pages,
            reference: sparse_get(&self.references, number),
            spot: sparse_get(&self.spots, number),
            shared: shared.unwrap_or_default(),
        }
    }

    /// Releases spare capacity.
    pub(crate) fn shrink(&mut self) {
        self.blocks.shrink_to_fit();
        self.chunks.shrink_to_fit();
        self.short.shrink_to_fit();
        self.references.shrink_to_fit();
        self.spots.shrink_to_fit();
        self.sharing.shrink_to_fit();
        self.shared.shrink_to_fit();
    }

    /// Whether a block is self-contained: its chunks depend on no others.
    pub(crate) fn is_block_self_contained(&self, block: u32) -> bool {
        self.blocks[block as usize].self_contained
    }

    /// Whether a chunk's block is self-contained.
    pub(crate) fn is_self_contained(&self, chunk: u32) -> bool {
        self.is_block_self_contained(self.block_of(chunk))
    }

    /// Looks up a chunk's number.
    pub(crate) fn find(&self, id: &ChunkId) -> Option<u32> {
        (0..).zip(&self.chunks).find(|(_, chunk)| chunk.id == *id).map(|(number, _)| number)
    }

    /// The number of the block that holds a chunk.
    pub(crate) fn block_of(&self, chunk: u32) -> u32 {
        // An index has no chunks, so its `first` equals that of the next block.
        self.blocks.partition_point(|block| block.first <= chunk) as u32 - 1
    }

    /// A chunk's offset within its decompressed block.
    pub(crate) fn start_of(&self, chunk: u32) -> usize {
        let first = self.blocks[self.block_of(chunk) as usize].first;
        let data = |chunk| self.chunks[chunk as usize].pages.data_bytes(self.plain_bytes(chunk) as usize);
        (first..chunk).map(data).sum()
    }

    /// The numbers of a block's chunks; empty for an index.
    pub(crate) fn chunks_of(&self, block: u32) -> std::ops::Range<u32> {
        let block = self.blocks[block as usize];
        block.first..block.first + u32::from(block.chunks)
    }

    /// The pages that these chunks share with others.
    pub(crate) fn shared_by(&self, chunks: std::ops::Range<u32>) -> &[SharedPage] {
        let start = |chunk: u32| {
            let next = self.sharing.partition_point(|(sharing, _)| *sharing < chunk);
            self.sharing.get(next).map_or(self.shared.len(), |(_, start)| *start as usize)
        };
        &self.shared[start(chunks.start)..start(chunks.end)]
    }

    /// Whether a chunk has a page in its own block.
    pub(crate) fn stores(&self, chunk: u32, page: u8) -> bool {
        self.chunks[chunk as usize].pages.get(page.into()) == Page::Data
    }

    /// Whether each reference names a position of a format 2 base.
    pub(crate) fn locates_references(&self) -> bool {
        self.spots.len() == self.references.len()
    }

    /// A chunk's share of the pack's size: its part of the block, by plaintext, and the overhead of its entry.
    pub(crate) fn weight(&self, chunk: u32) -> u32 {
        let block = self.blocks[self.block_of(chunk) as usize];
        let data = self.chunks[chunk as usize].pages.data_bytes(self.plain_bytes(chunk) as usize) as u64;
        let share = u64::from(block.stored_bytes) * data / u64::from(block.plain_bytes).max(1);
        share as u32 + ENTRY_WEIGHT
    }

    /// Whether no chunk depends on another.
    pub(crate) fn is_all_self_contained(&self) -> bool {
        self.references.is_empty() && self.shared.is_empty()
    }

    /// The memory that its larger lists occupy.
    pub(crate) fn memory_bytes(&self) -> usize {
        let Self { blocks, chunks, references, spots, sharing, shared, .. } = self;
        size_of_val(&blocks[..])
            + size_of_val(&chunks[..])
            + size_of_val(&references[..])
            + size_of_val(&spots[..])
            + size_of_val(&sharing[..])
            + size_of_val(&shared[..])
    }

    /// The number of records, which is limited per pack.
    pub(crate) fn records(&self) -> usize {
        self.chunks.len() + self.indexes.len()
    }

    /// The size of the encrypted directory plus the trailer.
    pub(crate) fn encrypted_bytes(&self) -> u64 {
        (COUNTS_BYTES + self.encoded_bytes + TAG_BYTES + TRAILER_BYTES) as u64
    }

    /// Returns the encrypted directory and the trailer, which follow the blocks.
    pub(crate) fn seal(&self) -> Result<Vec<u8>, TooLong> {
        let (mut bytes, offset) = self.encode();
        let context = directory_context(offset, &self.key);
        let key = self.key.cipher();
        // The nonce is derived from the associated data and the plaintext, so it differs whenever either does.
        let nonce = key.nonce(&[&context, bytes.as_slice()].concat());
        key.seal(nonce, &context, &mut bytes)?;
        let trailer = Trailer { offset, directory_bytes: bytes.len(), key: self.key.id(), nonce };
        bytes.extend_from_slice(&trailer.encode());
        Ok(bytes)
    }

    /// Returns the plaintext and its offset in the file.
    fn encode(&self) -> (Vec<u8>, u64) {
        let mut bytes = Vec::with_capacity(self.encrypted_bytes() as usize);
        // Both are at most PACK_RECORDS_MAX.
        bytes.extend_from_slice(&(self.blocks.len() as u32).to_le_bytes());
        bytes.extend_from_slice(&(self.chunks.len() as u32).to_le_bytes());
        let mut offset = HEADER_BYTES as u64;
        let mut indexes = self.indexes.iter();
        for (number, block) in self.blocks.iter().enumerate() {
            debug_assert_eq!(u64::from(block.offset), offset, "blocks have no gaps");
            offset += u64::from(block.stored_bytes);
            let kind = if block.chunks == 0 { KIND_INDEX } else { 0 };
            bytes.push(kind | block.encoding as u8);
            bytes.push(block.chunks);
            bytes.extend_from_slice(&block.stored_bytes.to_le_bytes());
            for chunk in self.chunks_of(number as u32) {
                encode_chunk(&self.chunk(chunk), &mut bytes);
            }
            if block.chunks == 0
                && let Some((root, _)) = indexes.next()
            {
                encode_index(*root, block.plain_bytes, &mut bytes);
            }
        }
        debug_assert_eq!(bytes.len(), COUNTS_BYTES + self.encoded_bytes);
        (bytes, offset)
    }

    /// Decrypts and parses the directory that a trailer describes. `key` is the key that the trailer names.
    pub(crate) fn open(key: ServiceKey, trailer: &Trailer, mut encrypted: Vec<u8>) -> Result<Self, String> {
        let context = directory_context(trailer.offset, &key);
        let opened = key.cipher().open(trailer.nonce, &context, &mut encrypted);
        opened.map_err(|reason| format!("cannot decrypt its directory: {reason}"))?;
        Self::decode(key, trailer, &encrypted)
    }

    fn decode(key: ServiceKey, trailer: &Trailer, bytes: &[u8]) -> Result<Self, String> {
        let mut directory = Self::new(key);
        let mut reader = Reader { bytes };
        let (blocks, chunks) = (reader.number()?, reader.number()?);
        let mut offset = HEADER_BYTES as u64;
        while !reader.bytes.is_empty() {
            if offset > trailer.offset || directory.records() > PACK_RECORDS_MAX {
                return Err("it has more records than it declares".to_owned());
            }
            offset += decode::decode(&mut reader, &mut directory, offset as u32)?;
        }
        let counts = (directory.blocks.len() as u64, directory.chunks.len() as u64);
        if offset != trailer.offset || counts != (blocks.into(), chunks.into()) {
            return Err("its blocks do not match its size".to_owned());
        }
        directory.shrink();
        Ok(directory)
    }
}

#[cfg(test)]
mod tests;
