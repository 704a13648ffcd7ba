//! Reads single records of absent packs, using a directory that another node supplied.
//!
//! Only a complete pack can be verified against its id, so the directory is untrusted. It serves as a hint, and each
//! chunk is verified against its own id.

use std::ops::Range;
use std::sync::Arc;

use sustain_proto::{ChunkId, PackId, PackRef};

use crate::error::{Fault, no_memory};
use crate::format::block::Decoder;
use crate::format::directory::{Block, PackDirectory};
use crate::format::pack_ends::{TRAILER_BYTES, Trailer};
use crate::state::keys::Keys;

/// An error from using data received for an absent pack.
#[derive(Debug, thiserror::Error)]
pub enum ForeignError {
    /// The supplied bytes do not contain the entire directory.
    #[error("the pack directory occupies the last {bytes} bytes of the pack")]
    Short {
        /// The number of bytes needed from the end of the pack.
        bytes: u64,
    },
    /// The bytes do not belong to the pack.
    #[error("the received data does not belong to pack {}: {reason}", id.short())]
    Wrong {
        /// The pack.
        id: PackId,
        /// The reason.
        reason: String,
    },
    /// The key is missing, or memory is exhausted.
    #[error(transparent)]
    Fault(#[from] Fault),
}

/// A pack directory supplied by another node. It is consistent with itself and with the pack's size.
#[derive(Debug, Clone)]
pub struct ForeignDirectory {
    pack: PackRef,
    directory: Arc<PackDirectory>,
}

/// A run of adjacent self-contained blocks that starts with the block of a wanted chunk.
#[derive(Debug, Clone)]
pub struct RecordRun {
    of: ForeignDirectory,
    wanted: ChunkId,
    blocks: Range<u32>,
}

/// Implements [`Store::open_directory`](crate::Store::open_directory).
pub(crate) fn open_directory(
    keys: &Keys,
    pack: PackRef,
    tail: &[u8],
) -> Result<ForeignDirectory, ForeignError> {
    let wrong = |reason: String| ForeignError::Wrong { id: pack.id, reason };
    let Some((before, trailer)) = tail.split_last_chunk::<TRAILER_BYTES>() else {
        return Err(ForeignError::Short { bytes: TRAILER_BYTES as u64 });
    };
    let trailer = Trailer::decode(trailer, pack.bytes).map_err(wrong)?;
    let bytes = trailer.directory_bytes;
    let Some(start) = before.len().checked_sub(bytes) else {
        return Err(ForeignError::Short { bytes: (bytes + TRAILER_BYTES) as u64 });
    };
    let key = keys.find(trailer.key)?;
    let directory = PackDirectory::open(key, &trailer, before[start..].to_vec()).map_err(wrong)?;
    Ok(ForeignDirectory { pack, directory: Arc::new(directory) })
}

impl ForeignDirectory {
    /// The pack.
    #[must_use]
    pub fn pack(&self) -> PackRef {
        self.pack
    }

    /// The number of records, a measure of the directory's memory use.
    #[must_use]
    pub fn records(&self) -> usize {
        self.directory.records()
    }

    pub(crate) fn directory(&self) -> &Arc<PackDirectory> {
        &self.directory
    }

    /// Returns the run that starts at a chunk's block. It has at most `bytes_max` stored bytes, unless the first
    /// block alone is larger. Returns `None` if the chunk is not in the pack or is not self-contained.
    #[must_use]
    pub fn run(&self, chunk: &ChunkId, bytes_max: u64) -> Option<RecordRun> {
        let directory = &self.directory;
        let start = directory.find(chunk).filter(|chunk| directory.is_self_contained(*chunk))?;
        let start = directory.block_of(start);
        let mut bytes = 0;
        let follows = |block: &u32| {
            bytes += u64::from(directory.blocks()[*block as usize].stored_bytes);
            // An index holds no chunks.
            !directory.chunks_of(*block).is_empty()
                && directory.is_block_self_contained(*block)
                && bytes <= bytes_max
        };
        let count = (start..directory.blocks().len() as u32).take_while(follows).count().max(1);
        Some(RecordRun { of: self.clone(), wanted: *chunk, blocks: start..start + count as u32 })
    }
}

impl RecordRun {
    fn blocks(&self) -> &[Block] {
        &self.of.directory.blocks()[self.blocks.start as usize..self.blocks.end as usize]
    }

    /// The run's offset in the pack.
    #[must_use]
    pub fn offset(&self) -> u64 {
        self.blocks().first().map_or(0, |block| u64::from(block.offset))
    }

    /// The run's stored size in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.blocks().iter().map(|block| u64::from(block.stored_bytes)).sum()
    }
}

/// Implements [`Store::open_records`](crate::Store::open_records).
pub(crate) fn open_records(run: &RecordRun, stored: &[u8]) -> Result<Vec<(ChunkId, Vec<u8>)>, ForeignError> {
    let wrong = |reason: &str| ForeignError::Wrong { id: run.of.pack.id, reason: reason.to_owned() };
    let directory = &run.of.directory;
    let mut decoder = Decoder::new().map_err(no_memory)?;
    let mut rest = stored;
    let mut chunks: Vec<(ChunkId, Vec<u8>)> = Vec::new();
    for (number, block) in run.blocks.clone().zip(run.blocks()) {
        let opened = rest.split_at_checked(block.stored_bytes as usize).ok_or("the data is truncated");
        let opened = opened.and_then(|(record, after)| {
            rest = after;
            decrypt_block(&mut decoder, directory, number, record)
        });
        let mut opened = match opened {
            Ok(opened) => opened,
            Err(_) if !chunks.is_empty() => break,
            Err(reason) => return Err(wrong(reason)),
        };
        // The wanted chunk is in the first block, and is returned first.
        opened.sort_by_key(|(id, _)| *id != run.wanted);
        let sound = opened.iter().take_while(|(id, plain)| directory.key().chunk_id(plain) == *id).count();
        if chunks.is_empty() && sound == 0 {
            return Err(wrong("a record does not match its id"));
        }
        let all = sound == opened.len();
        opened.truncate(sound);
        chunks.append(&mut opened);
        if !all {
            break;
        }
    }
    Ok(chunks)
}

/// Decrypts and decompresses a self-contained block into its chunks, without verifying their ids.
pub(super) fn decrypt_block(
    decoder: &mut Decoder,
    directory: &PackDirectory,
    number: u32,
    stored: &[u8],
) -> Result<Vec<(ChunkId, Vec<u8>)>, &'static str> {
    let mut stored = stored.to_vec();
    directory.decrypt_block(number, &mut stored)?;
    let block = directory.blocks()[number as usize];
    let mut data = Vec::new();
    decoder.decode(block.encoding, &stored, &[], block.plain_bytes as usize, &mut data)?;
    let mut rest = data.as_slice();
    let mut chunks = Vec::new();
    for chunk in directory.chunks_of(number).map(|chunk| directory.chunk(chunk)) {
        // The block's size is the sum of its chunks' stored sizes.
        let (now, later) = rest.split_at_checked(chunk.data_bytes()).ok_or("a block is too short")?;
        rest = later;
        let mut plain = vec![0; chunk.plain_bytes as usize];
        chunk.pages.assemble(now, &[], &[], &mut plain)?;
        chunks.push((chunk.id, plain));
    }
    Ok(chunks)
}
