//! The source from which a restored disk fetches its chunks.

use std::fmt;

/// Provides the chunks of a snapshot's disk.
pub trait BlockSource: Send + Sync {
    /// The disk's size.
    fn bytes(&self) -> u64;

    /// Reads one chunk of 64 KiB ([`sustain_proto::limits::CHUNK_BYTES`]); the last chunk may be shorter. Called from
    /// several threads at once. May block, but not indefinitely.
    ///
    /// # Errors
    /// If the chunk is currently unavailable. The read is retried: the guest waits and sees no error.
    fn read_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<ChunkContent, Unavailable>;

    /// Reads a chunk in the background. `None` means that it is in transit and should be requested again.
    ///
    /// # Errors
    /// As for [`BlockSource::read_chunk`].
    fn prefetch_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<Option<ChunkContent>, Unavailable> {
        self.read_chunk(chunk, buffer).map(Some)
    }
}

/// The content of a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChunkContent {
    /// The bytes in the buffer.
    Data,
    /// Zeros; the buffer was not touched.
    Zero,
}

/// A chunk is currently unavailable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unavailable: {reason}")]
pub struct Unavailable {
    /// The reason.
    pub reason: String,
}

impl Unavailable {
    /// Creates an error with this reason.
    pub fn new(reason: impl fmt::Display) -> Self {
        Self { reason: reason.to_string() }
    }
}

/// The size of a chunk, or `None` if it lies beyond the end of the disk.
pub(crate) fn chunk_bytes(chunk: u64, disk_bytes: u64) -> Option<usize> {
    let size = sustain_proto::limits::CHUNK_BYTES as u64;
    let left = disk_bytes.checked_sub(chunk.checked_mul(size)?)?;
    // At most 64 KiB.
    (left > 0).then_some(left.min(size) as usize)
}
