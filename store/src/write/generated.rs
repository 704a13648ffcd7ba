//! Generated regions, with which tests and benchmarks build very large states quickly.

use std::io;

use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{ChunkId, is_zero};

use super::error::PushError;
use super::source::{ChunkSource, RegionSource};
use crate::format::service_key::ServiceKey;
use crate::read::chunk_reader::ChunkReader;

/// The bytes at the end of a generated chunk that are not always zero.
const MARK_BYTES: usize = 8;

/// A region of distinct, highly compressible chunks: each is zero except for its last 8 bytes, which hold one more than
/// its position, little-endian. A shorter last chunk is all zero.
///
/// [`Push::ingest_generated`](crate::Push::ingest_generated) stores the same contents as
/// [`Push::ingest`](crate::Push::ingest) does, but hashes the zeros only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Generated {
    /// The size of the region.
    pub bytes: u64,
}

impl RegionSource for Generated {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let (chunk, end) = (CHUNK_BYTES as u64, offset.saturating_add(buf.len() as u64));
        if end > self.bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        buf.fill(0);
        for position in offset / chunk..end.div_ceil(chunk).min(self.bytes / chunk) {
            let mark = ((position + 1) * chunk - MARK_BYTES as u64..).zip((position + 1).to_le_bytes());
            for (at, byte) in mark.filter(|(at, _)| (offset..end).contains(at)) {
                buf[(at - offset) as usize] = byte;
            }
        }
        Ok(())
    }
}

/// The chunks of a generated region, with a function that gives a chunk's id from its mark.
struct GeneratedChunks<F>(Generated, F);

/// Returns the chunks of a generated region under this key.
pub(crate) fn chunks(region: Generated, key: &ServiceKey) -> impl ChunkSource + use<> {
    GeneratedChunks(region, key.chunk_key().chunk_ids_after(&vec![0; CHUNK_BYTES - MARK_BYTES]))
}

impl<F: Fn(&[u8]) -> ChunkId + Sync> ChunkSource for GeneratedChunks<F> {
    fn read(
        &self,
        _: &ServiceKey,
        _: &mut ChunkReader,
        position: u64,
        plain: &mut [u8],
    ) -> Result<Option<ChunkId>, PushError> {
        self.0.read_at(position * CHUNK_BYTES as u64, plain).map_err(|_| PushError::Broken)?;
        Ok(plain.get(CHUNK_BYTES - MARK_BYTES..).filter(|mark| !is_zero(mark)).map(&self.1))
    }
}
