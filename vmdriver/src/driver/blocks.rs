//! The source from which a restored disk fetches its chunks.

use std::ops::Range;
use std::sync::Arc;
use std::{fmt, io};

use sustain_store::RegionSource;

const CHUNK: u64 = sustain_proto::limits::CHUNK_BYTES as u64;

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

    /// The first chunk from this one on that may hold data, or any number past the end if there is none. The chunks
    /// before it are taken to be zero, so a source that cannot tell returns `chunk`.
    fn next_data(&self, chunk: u64) -> u64 {
        chunk
    }

    /// Whether a chunk is read so quickly that a copy on this host's disk is not worth its space.
    fn is_quick(&self, _chunk: u64) -> bool {
        false
    }

    /// Whether the markers in a chunk stand for lost data, whose reads must fail.
    fn may_be_lost(&self, _chunk: u64) -> bool {
        false
    }
}

/// A block source as a region of a snapshot.
#[derive(Clone)]
pub struct BlockRegion(pub Arc<dyn BlockSource>);

impl fmt::Debug for BlockRegion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockRegion").field("bytes", &self.0.bytes()).finish()
    }
}

impl BlockRegion {
    /// The parts of a byte range that may hold data.
    pub(crate) fn data_within(&self, range: Range<u64>) -> Vec<Range<u64>> {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        let (mut at, end) = (range.start, range.end.min(self.0.bytes()));
        while at < end {
            at = self.0.next_data(at / CHUNK).saturating_mul(CHUNK).clamp(at, end);
            let stop = end.min((at / CHUNK + 1) * CHUNK);
            match ranges.last_mut() {
                Some(last) if last.end == at => last.end = stop,
                _ => ranges.extend((at < stop).then_some(at..stop)),
            }
            at = stop;
        }
        ranges
    }
}

impl RegionSource for BlockRegion {
    fn bytes(&self) -> u64 {
        self.0.bytes()
    }

    fn read_at(&self, mut offset: u64, mut buf: &mut [u8]) -> io::Result<()> {
        while !buf.is_empty() {
            let (chunk, within) = (offset / CHUNK, (offset % CHUNK) as usize);
            let bytes = chunk_bytes(chunk, self.0.bytes()).filter(|bytes| within < *bytes);
            let mut whole = vec![0; bytes.ok_or(io::ErrorKind::UnexpectedEof)?];
            if self.0.read_chunk(chunk, &mut whole).map_err(io::Error::other)? == ChunkContent::Zero {
                whole.fill(0);
            }
            let (part, rest) = buf.split_at_mut(buf.len().min(whole.len() - within));
            part.copy_from_slice(&whole[within..within + part.len()]);
            (offset, buf) = (offset + part.len() as u64, rest);
        }
        Ok(())
    }

    fn data_ranges(&self) -> io::Result<Vec<Range<u64>>> {
        Ok(self.data_within(0..self.0.bytes()))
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
    let left = disk_bytes.checked_sub(chunk.checked_mul(CHUNK)?)?;
    // At most 64 KiB.
    (left > 0).then_some(left.min(CHUNK) as usize)
}
