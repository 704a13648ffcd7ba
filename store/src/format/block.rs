//! Blocks: the unit of compression and encryption. A block holds the stored pages of several chunks, or an index.
//!
//! The pages are concatenated. If the chunks refer to other chunks, the referenced pages form the compression
//! dictionary. Neighbouring chunks are similar, so the larger window helps: for a mail server's snapshots, blocks
//! were 20 to 60 % smaller than individually compressed chunks.

use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{ChunkId, IndexRoot};
use sustain_seal::{TAG_BYTES, TooLong};
use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe::{CCtx, CParameter, DCtx, MAGIC_DICTIONARY};

use super::entries::block_context;
use super::pages::{PageMap, SharedPage};
use super::service_key::ServiceKey;
use crate::error::Fault;
use crate::limits;
use crate::limits::BLOCK_CHUNKS_MAX;

/// The maximum plaintext size of a block of chunks.
pub(crate) const BLOCK_BYTES_MAX: usize = BLOCK_CHUNKS_MAX * CHUNK_BYTES;

/// The zstd window covers a full block and its dictionary.
const WINDOW_LOG: u32 = (2 * BLOCK_BYTES_MAX).ilog2();

/// How a block's bytes are stored. The discriminants are the stored values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    /// Uncompressed.
    Raw = 0,
    /// A zstd frame.
    Zstd = 1,
    /// A zstd frame whose dictionary is the pages that the block's chunks refer to.
    Delta = 2,
}

/// A position in a format 2 base.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Spot {
    /// The region's place in the base's manifest.
    pub(crate) region: u8,
    pub(crate) position: u32,
}

/// A chunk's metadata within its block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredChunk {
    pub(crate) id: ChunkId,
    pub(crate) plain_bytes: u32,
    pub(crate) pages: PageMap,
    pub(crate) reference: Option<ChunkId>,
    /// Where the base has the reference. Format 1 finds it by its id instead.
    pub(crate) spot: Option<Spot>,
    /// The pages that are stored with other chunks, in order.
    pub(crate) shared: Vec<SharedPage>,
}

impl StoredChunk {
    /// Whether the entry only says that the base has this chunk at another position.
    pub(crate) fn is_alias(&self) -> bool {
        self.reference == Some(self.id) && self.spot.is_some()
    }

    /// The number of bytes that the chunk contributes to its block.
    pub(crate) fn data_bytes(&self) -> usize {
        self.pages.data_bytes(self.plain_bytes as usize)
    }
}

/// The contents of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BlockContent<'a> {
    /// At most [`BLOCK_CHUNKS_MAX`] chunks.
    Chunks(&'a [StoredChunk]),
    /// An encoded index and its size, at most [`INDEX_BYTES_MAX`](sustain_proto::limits::INDEX_BYTES_MAX) bytes.
    Index(IndexRoot, u32),
}

/// A block that is ready to be appended to a pack.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NewBlock<'a> {
    pub(crate) content: BlockContent<'a>,
    pub(crate) encoding: Encoding,
    /// The encrypted bytes.
    pub(crate) stored: &'a [u8],
}

/// Compresses and encrypts blocks. Each thread has one and reuses its buffers.
pub(crate) struct Encoder {
    key: ServiceKey,
    zstd: Compressor<'static>,
    delta: CCtx<'static>,
    delta_level: i32,
    chunks: Vec<StoredChunk>,
    data: Vec<u8>,
    prefix: Vec<u8>,
    stored: Vec<u8>,
}

impl Encoder {
    /// `delta_level` applies to blocks with a dictionary, and `level` to all other blocks.
    pub(crate) fn new(key: &ServiceKey, level: i32, delta_level: i32) -> std::io::Result<Self> {
        let mut zstd = Compressor::new(level)?;
        if level == limits::ZSTD_LEVEL {
            zstd.set_parameter(CParameter::MinMatch(limits::ZSTD_MATCH_BYTES))?;
            zstd.set_parameter(CParameter::HashLog(limits::ZSTD_HASH_LOG))?;
        }
        Ok(Self {
            key: key.clone(),
            zstd,
            delta: CCtx::try_create().ok_or(std::io::ErrorKind::OutOfMemory)?,
            delta_level,
            chunks: Vec::new(),
            data: Vec::with_capacity(BLOCK_BYTES_MAX),
            prefix: Vec::with_capacity(BLOCK_BYTES_MAX),
            stored: Vec::new(),
        })
    }

    /// Adds a chunk and its optional reference to the block. `stored` locates pages that are already stored; see
    /// [`PageMap::compare`].
    pub(crate) fn add(
        &mut self,
        id: ChunkId,
        plain: &[u8],
        reference: Option<(ChunkId, &[u8])>,
        stored: impl FnMut(usize, &[u8]) -> Option<SharedPage>,
    ) {
        debug_assert!(self.chunks.len() < BLOCK_CHUNKS_MAX && plain.len() <= CHUNK_BYTES);
        let old = reference.map(|(_, old)| old);
        let mut shared = Vec::new();
        let pages = PageMap::compare(plain, old, stored, &mut shared);
        pages.append_data(plain, &mut self.data);
        if let Some(old) = old {
            pages.append_prefix(plain.len(), old, &mut self.prefix);
        }
        let reference = reference.map(|(id, _)| id);
        let plain_bytes = plain.len() as u32;
        self.chunks.push(StoredChunk { id, plain_bytes, pages, reference, spot: None, shared });
    }

    /// Records where the base has the reference of the chunk that was added last, if that has one.
    pub(crate) fn locate_reference(&mut self, spot: Spot) {
        if let Some(chunk) = self.chunks.last_mut().filter(|chunk| chunk.reference.is_some()) {
            chunk.spot = Some(spot);
        }
    }

    /// Adds a chunk as another node's directory describes it. `plain` must have its size, unless it stores no page.
    pub(crate) fn add_described(&mut self, chunk: StoredChunk, plain: &[u8]) {
        chunk.pages.append_data(plain, &mut self.data);
        self.chunks.push(chunk);
    }

    /// Adds the reference of a described chunk to the block's dictionary.
    pub(crate) fn add_reference(&mut self, chunk: &StoredChunk, reference: &[u8]) {
        chunk.pages.append_prefix(chunk.plain_bytes as usize, reference, &mut self.prefix);
    }

    /// Returns the stored bytes of the current block, unless it is empty or would get another encoding.
    pub(crate) fn finish_as(&mut self, encoding: Encoding) -> Option<&[u8]> {
        if self.chunks.is_empty() {
            return None;
        }
        if encoding == Encoding::Raw {
            self.stored.clone_from(&self.data);
        } else if self.compress() != encoding {
            return None;
        }
        encrypt(&self.key, BlockContent::Chunks(&self.chunks), encoding, &mut self.stored).ok()?;
        Some(&self.stored)
    }

    /// The number of chunks in the current block.
    pub(crate) fn chunk_count(&self) -> usize {
        self.chunks.len()
    }

    /// Encodes the current block, unless it is empty. Call [`Encoder::clear`] to start the next one.
    pub(crate) fn finish(&mut self) -> Result<Option<NewBlock<'_>>, TooLong> {
        if self.chunks.is_empty() {
            return Ok(None);
        }
        let encoding = self.compress_if_worthwhile();
        let content = BlockContent::Chunks(&self.chunks);
        encrypt(&self.key, content, encoding, &mut self.stored)?;
        Ok(Some(NewBlock { content, encoding, stored: &self.stored }))
    }

    /// Starts a new block.
    pub(crate) fn clear(&mut self) {
        self.chunks.clear();
        self.data.clear();
        self.prefix.clear();
    }

    /// Passes the finished block to `append`, unless it is empty, and starts the next one.
    pub(crate) fn flush(
        &mut self,
        append: impl FnOnce(&NewBlock<'_>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        if let Some(block) = self.finish()? {
            append(&block)?;
        }
        self.clear();
        Ok(())
    }

    /// Like [`Encoder::flush`], for chunks without references. If they stay uncompressed, each gets a block of its own,
    /// which a reader fetches and authenticates in one piece.
    pub(crate) fn flush_for_reading(
        &mut self,
        mut append: impl FnMut(&NewBlock<'_>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        if self.chunks.is_empty() {
            return Ok(());
        }
        let encoding = self.compress_if_worthwhile();
        let count = if encoding == Encoding::Raw { 1 } else { self.chunks.len() };
        let mut start = 0;
        for chunks in self.chunks.chunks(count) {
            if encoding == Encoding::Raw {
                self.stored.clear();
                self.stored.extend_from_slice(&self.data[start..][..chunks[0].data_bytes()]);
                start += self.stored.len();
            }
            let content = BlockContent::Chunks(chunks);
            encrypt(&self.key, content, encoding, &mut self.stored)?;
            append(&NewBlock { content, encoding, stored: &self.stored })?;
        }
        self.clear();
        Ok(())
    }

    /// Encodes an index as a block.
    pub(crate) fn index(&mut self, root: IndexRoot, encoded: &[u8]) -> Result<NewBlock<'_>, TooLong> {
        make_space(&mut self.stored, encoded.len());
        let content = BlockContent::Index(root, encoded.len() as u32);
        let compressed = self.zstd.compress_to_buffer(encoded, &mut self.stored).ok();
        let encoding = keep_smaller(compressed, Encoding::Zstd, encoded, &mut self.stored);
        encrypt(&self.key, content, encoding, &mut self.stored)?;
        Ok(NewBlock { content, encoding, stored: &self.stored })
    }

    /// Like [`Encoder::compress`], but leaves whole chunks as they are if that costs little space, as with photos.
    fn compress_if_worthwhile(&mut self) -> Encoding {
        let encoding = self.compress();
        let saved_bytes = self.data.len() - self.stored.len();
        let is_large = self.data.len() >= CHUNK_BYTES;
        if encoding == Encoding::Zstd && is_large && saved_bytes < self.data.len() / limits::SAVING_DIVISOR {
            return keep_smaller(None, encoding, &self.data, &mut self.stored);
        }
        encoding
    }

    /// Compresses the data into `stored`, or copies it there if compression does not make it smaller.
    fn compress(&mut self) -> Encoding {
        make_space(&mut self.stored, self.data.len());
        let (encoding, compressed) = if self.prefix.is_empty() {
            (Encoding::Zstd, self.zstd.compress_to_buffer(&self.data, &mut self.stored).ok())
        } else {
            (Encoding::Delta, self.compress_delta())
        };
        keep_smaller(compressed, encoding, &self.data, &mut self.stored)
    }

    /// Compresses with a single-use dictionary.
    fn compress_delta(&mut self) -> Option<usize> {
        let Self { data, prefix, delta_level, stored, .. } = self;
        if is_plain(prefix) {
            return self.delta.compress_using_dict(stored, data, prefix, *delta_level).ok();
        }
        // This needs its own context, which must not outlive the prefix.
        let mut context = CCtx::try_create()?;
        context.set_parameter(CParameter::CompressionLevel(*delta_level)).ok()?;
        context.set_parameter(CParameter::WindowLog(WINDOW_LOG)).ok()?;
        context.ref_prefix(prefix).ok()?;
        context.compress2(stored, data).ok()
    }
}

/// Whether zstd treats these bytes as a raw-content dictionary by default. It parses anything that starts with its
/// dictionary magic number as a structured dictionary.
fn is_plain(dictionary: &[u8]) -> bool {
    !dictionary.starts_with(&MAGIC_DICTIONARY.to_le_bytes())
}

/// Clears the buffer and reserves space for the ciphertext without zeroing it.
fn make_space(stored: &mut Vec<u8>, bytes: usize) {
    stored.clear();
    stored.reserve(bytes + TAG_BYTES);
}

/// Keeps the compressed bytes in `stored` if they are smaller than `plain`, and otherwise replaces them with it.
fn keep_smaller(
    compressed: Option<usize>,
    encoding: Encoding,
    plain: &[u8],
    stored: &mut Vec<u8>,
) -> Encoding {
    match compressed {
        Some(bytes) if bytes < plain.len() => {
            stored.truncate(bytes);
            encoding
        }
        _ => {
            stored.clear();
            stored.extend_from_slice(plain);
            Encoding::Raw
        }
    }
}

/// Encrypts a block with its content description as associated data, so that it cannot pass for another block.
fn encrypt(
    key: &ServiceKey,
    content: BlockContent<'_>,
    encoding: Encoding,
    stored: &mut Vec<u8>,
) -> Result<(), TooLong> {
    let context = block_context(content, encoding);
    let key = key.cipher();
    key.seal(key.nonce(&context), &context, stored)
}

/// Decompresses blocks. Each thread has one and reuses its buffers.
pub(crate) struct Decoder {
    zstd: Decompressor<'static>,
    delta: DCtx<'static>,
}

impl Decoder {
    pub(crate) fn new() -> std::io::Result<Self> {
        let delta = DCtx::try_create().ok_or(std::io::ErrorKind::OutOfMemory)?;
        Ok(Self { zstd: Decompressor::new()?, delta })
    }

    /// Decompresses a decrypted block into `plain`, which must come to exactly `plain_bytes`. `prefix` is the
    /// dictionary.
    pub(crate) fn decode(
        &mut self,
        encoding: Encoding,
        stored: &[u8],
        prefix: &[u8],
        plain_bytes: usize,
        plain: &mut Vec<u8>,
    ) -> Result<(), &'static str> {
        // The buffer's capacity limits how far malicious input can expand. It is not zeroed first.
        plain.clear();
        plain.reserve_exact(plain_bytes);
        let bytes = match encoding {
            Encoding::Raw if stored.len() == plain_bytes => {
                plain.extend_from_slice(stored);
                Some(stored.len())
            }
            Encoding::Raw => return Err("a block's length does not match the pack directory"),
            Encoding::Zstd => self.zstd.decompress_to_buffer(stored, plain).ok(),
            Encoding::Delta if is_plain(prefix) => {
                self.delta.decompress_using_dict(plain, stored, prefix).ok()
            }
            Encoding::Delta => decompress_delta(stored, prefix, plain),
        };
        match bytes {
            Some(bytes) if bytes == plain_bytes => Ok(()),
            Some(_) => Err("a block's decompressed length does not match the pack directory"),
            None => Err("a block cannot be decompressed"),
        }
    }
}

/// Uses its own context, which must not outlive the prefix.
fn decompress_delta(stored: &[u8], prefix: &[u8], plain: &mut Vec<u8>) -> Option<usize> {
    let mut context = DCtx::try_create()?;
    context.ref_prefix(prefix).ok()?;
    context.decompress(plain, stored).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn noise(seed: u8, bytes: usize) -> Vec<u8> {
        let mut noise = vec![0; bytes];
        blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut noise);
        noise
    }

    fn id(number: u8) -> ChunkId {
        ChunkId::from_bytes([number; 32])
    }

    fn encoder() -> Encoder {
        Encoder::new(&ServiceKey::derive(&[3; 32]), 1, 3).unwrap()
    }

    fn opened(block: &NewBlock<'_>) -> Vec<u8> {
        let context = block_context(block.content, block.encoding);
        let (mut stored, key) = (block.stored.to_vec(), ServiceKey::derive(&[3; 32]));
        key.cipher().open(key.cipher().nonce(&context), &context, &mut stored).unwrap();
        stored
    }

    #[test]
    fn all_encodings_round_trip() {
        let text = b"abcdefgh".repeat(CHUNK_BYTES / 8);
        let old = noise(1, CHUNK_BYTES);
        let mut new = old.clone();
        new[5_000..5_100].copy_from_slice(&noise(2, 100));
        type Case<'a> = (&'a [u8], Option<&'a [u8]>, Encoding);
        let cases: [Case<'_>; 3] =
            [(&text, None, Encoding::Zstd), (&old, None, Encoding::Raw), (&new, Some(&old), Encoding::Delta)];
        let (mut encoder, mut decoder) = (encoder(), Decoder::new().unwrap());
        for (plain, reference, expected) in cases {
            encoder.clear();
            encoder.add(id(1), plain, reference.map(|old| (id(2), old)), |_, _| None);
            let prefix = encoder.prefix.clone();
            let block = encoder.finish().unwrap().unwrap();
            assert_eq!(block.encoding, expected);
            let BlockContent::Chunks([chunk]) = block.content else {
                panic!("the block must hold the one chunk that was added")
            };
            let (bytes, mut data) = (chunk.data_bytes(), Vec::new());
            let stored = opened(&block);
            decoder.decode(block.encoding, &stored, &prefix, bytes, &mut data).unwrap();
            let mut again = vec![0; plain.len()];
            chunk.pages.assemble(&data, reference.unwrap_or_default(), &[], &mut again).unwrap();
            assert!(again == plain);
            for bytes in [data.len() - 1, data.len() + 1] {
                assert!(decoder.decode(block.encoding, &stored, &prefix, bytes, &mut Vec::new()).is_err());
            }
        }
    }

    /// Unless told otherwise, zstd would parse such a page as a structured dictionary and reject it.
    #[test]
    fn a_page_with_the_zstd_dictionary_magic_is_raw_content() {
        let mut old = noise(1, CHUNK_BYTES);
        old[..4].copy_from_slice(&MAGIC_DICTIONARY.to_le_bytes());
        let mut new = old.clone();
        new[100..200].copy_from_slice(&noise(2, 100));
        let mut encoder = encoder();
        encoder.add(id(1), &new, Some((id(2), &old)), |_, _| None);
        let prefix = encoder.prefix.clone();
        assert!(prefix == old[..4_096]);
        let block = encoder.finish().unwrap().unwrap();
        assert_eq!(block.encoding, Encoding::Delta);
        let (stored, mut data) = (opened(&block), Vec::new());
        Decoder::new().unwrap().decode(block.encoding, &stored, &prefix, 4_096, &mut data).unwrap();
        assert!(data == new[..4_096]);
    }

    /// A reused compression context must still produce what the format specifies: a frame with a prefix.
    #[test]
    fn a_dictionary_can_be_read_as_a_prefix() {
        let old = noise(1, CHUNK_BYTES);
        let mut encoder = encoder();
        for number in 2..5 {
            encoder.clear();
            let mut new = old.clone();
            new[..100].copy_from_slice(&noise(number, 100));
            encoder.add(id(1), &new, Some((id(2), &old)), |_, _| None);
            let prefix = encoder.prefix.clone();
            let stored = opened(&encoder.finish().unwrap().unwrap());
            let mut data = Vec::with_capacity(4_096);
            assert_eq!(decompress_delta(&stored, &prefix, &mut data), Some(4_096));
            assert!(data == new[..4_096]);
        }
    }

    /// A random page with 100 changed bytes costs little more than those bytes.
    #[test]
    fn the_previous_contents_as_dictionary_save_space() {
        let old = noise(1, CHUNK_BYTES);
        let mut encoder = encoder();
        for number in 0..BLOCK_CHUNKS_MAX as u8 {
            let mut new = old.clone();
            new[9_000..9_100].copy_from_slice(&noise(number + 2, 100));
            assert_eq!(encoder.chunk_count(), usize::from(number));
            encoder.add(id(number), &new, Some((id(100), &old)), |_, _| None);
        }
        let block = encoder.finish().unwrap().unwrap();
        let new_bytes = 100 * BLOCK_CHUNKS_MAX;
        assert!((new_bytes..2 * new_bytes).contains(&block.stored.len()), "{}", block.stored.len());
    }

    #[test]
    fn indexes_round_trip() {
        let mut encoder = encoder();
        let encoded = b"index".repeat(100);
        let block = encoder.index(IndexRoot::of(&encoded), &encoded).unwrap();
        let (bytes, mut plain) = (encoded.len(), Vec::new());
        Decoder::new().unwrap().decode(block.encoding, &opened(&block), &[], bytes, &mut plain).unwrap();
        assert_eq!(plain, encoded);
    }
}
