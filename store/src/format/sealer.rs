//! Builds a pack in pieces, which can travel before the pack is complete. Each chunk is a block of its own.

use std::collections::HashSet;
use std::io;

use serde::{Deserialize, Serialize};
use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{ChunkId, KeyId, PackId, PackRef};

use super::block::{BlockContent, Decoder, Encoder, Encoding, StoredChunk};
use super::directory::PackDirectory;
use super::entries::block_context;
use super::pack_ends::header;
use super::pages::PageMap;
use super::service_key::ServiceKey;
use crate::limits::{BASE_PACK_RECORDS, ZSTD_DELTA_LEVEL, ZSTD_LEVEL};

/// What a reader needs to decode a sealed chunk without its pack's directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedChunk {
    id: ChunkId,
    pages: u32,
    is_compressed: bool,
    /// The offset of its block in the pack.
    pub offset: u32,
    /// The size of its block.
    pub stored_bytes: u32,
}

impl SealedChunk {
    /// Decodes the chunk from its block, and verifies it against its id.
    ///
    /// # Errors
    /// If the block is not that of this chunk.
    pub fn open(&self, key: &ServiceKey, mut stored: Vec<u8>) -> Result<Vec<u8>, &'static str> {
        let pages = PageMap::from_bits(self.pages);
        let encoding = if self.is_compressed { Encoding::Zstd } else { Encoding::Raw };
        let plain_bytes = CHUNK_BYTES as u32;
        let chunk =
            StoredChunk { id: self.id, plain_bytes, pages, reference: None, spot: None, shared: Vec::new() };
        let context = block_context(BlockContent::Chunks(&[chunk]), encoding);
        key.cipher().open(key.cipher().nonce(&context), &context, &mut stored)?;
        if self.is_compressed {
            let mut decoder = Decoder::new().map_err(|_| "there is no memory to decompress it")?;
            let compressed = std::mem::take(&mut stored);
            decoder.decode(encoding, &compressed, &[], pages.data_bytes(CHUNK_BYTES), &mut stored)?;
        }
        let mut plain = vec![0; CHUNK_BYTES];
        pages.assemble(&stored, &[], &[], &mut plain)?;
        if key.chunk_id(&plain) == self.id { Ok(plain) } else { Err("a chunk does not match its id") }
    }
}

/// A pack under construction. Its methods append the pack's next bytes to a buffer of the caller.
pub struct PackSealer {
    encoder: Encoder,
    directory: PackDirectory,
    ids: HashSet<ChunkId>,
    hasher: blake3::Hasher,
    bytes: u64,
}

impl PackSealer {
    /// Begins a pack. Its first chunk is `name`, which no snapshot uses. That keeps it from equalling another pack of
    /// the same data, which a base may already list.
    ///
    /// # Errors
    /// If memory is exhausted.
    pub fn begin(key: &ServiceKey, name: u128, piece: &mut Vec<u8>) -> io::Result<Self> {
        let mut sealer = Self {
            encoder: Encoder::new(key, ZSTD_LEVEL, ZSTD_DELTA_LEVEL)?,
            directory: PackDirectory::new(key.clone()),
            ids: HashSet::new(),
            hasher: blake3::Hasher::new(),
            bytes: header().len() as u64,
        };
        piece.extend(header());
        sealer.seal(&name.to_le_bytes(), piece)?;
        Ok(sealer)
    }

    /// The key that encrypts the pack.
    #[must_use]
    pub fn key(&self) -> KeyId {
        self.directory.key().id()
    }

    /// The size of the pack so far.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether the pack has as many chunks as one of a base.
    #[must_use]
    pub fn has_many_chunks(&self) -> bool {
        self.directory.records() >= BASE_PACK_RECORDS
    }

    /// Adds a chunk that is not all zeros. Returns none, and adds nothing, if the pack has it already.
    ///
    /// # Errors
    /// If it cannot be encrypted.
    pub fn seal(&mut self, plain: &[u8], piece: &mut Vec<u8>) -> io::Result<Option<SealedChunk>> {
        let id = self.directory.key().chunk_id(plain);
        if !self.ids.insert(id) {
            return Ok(None);
        }
        self.encoder.clear();
        self.encoder.add(id, plain, None, |_, _| None);
        let block = self.encoder.finish().ok().flatten().ok_or(io::ErrorKind::InvalidInput)?;
        let offset = u32::try_from(self.bytes).map_err(io::Error::other)?;
        self.directory.push(&block, offset);
        piece.extend_from_slice(block.stored);
        self.bytes += block.stored.len() as u64;
        Ok(Some(SealedChunk {
            id,
            pages: self.directory.chunk(self.directory.chunk_count() as u32 - 1).pages.bits(),
            is_compressed: block.encoding != Encoding::Raw,
            offset,
            stored_bytes: block.stored.len() as u32,
        }))
    }

    /// Ends a piece, which must be all that was appended since the last one.
    pub fn end_piece(&mut self, piece: &[u8]) {
        self.hasher.update(piece);
    }

    /// Ends the pack with its directory. All pieces must have been ended.
    ///
    /// # Errors
    /// If the directory cannot be encrypted.
    pub fn finish(mut self, piece: &mut Vec<u8>) -> io::Result<PackRef> {
        let end = self.directory.seal().map_err(|_| io::ErrorKind::InvalidInput)?;
        piece.extend_from_slice(&end);
        let id = PackId::from_bytes(*self.hasher.update(&end).finalize().as_bytes());
        Ok(PackRef { id, bytes: self.bytes + end.len() as u64 })
    }
}
