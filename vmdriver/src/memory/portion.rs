//! A copy of some chunks of a running guest's memory, which a cut carries.
//!
//! A sink may read a byte twice, and takes the bytes beside a changed page to be unchanged. Neither holds for live
//! memory, so a portion consists of copies of whole chunks.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use sustain_store::RegionSource;

use super::page_set::CHUNK_BYTES;

/// A region that has the copied chunks, and zeros elsewhere.
pub(crate) struct Portion {
    bytes: u64,
    chunks: BTreeMap<u64, Vec<u8>>,
}

impl Portion {
    /// Copies the chunks with these numbers.
    pub(crate) fn copy(memory: &dyn RegionSource, numbers: &[u64]) -> io::Result<Self> {
        let mut chunks = BTreeMap::new();
        for number in numbers {
            let mut chunk = vec![0; CHUNK_BYTES as usize];
            memory.read_at(number * CHUNK_BYTES, &mut chunk)?;
            chunks.insert(*number, chunk);
        }
        Ok(Self { bytes: memory.bytes(), chunks })
    }

    pub(crate) fn ranges(&self) -> Vec<Range<u64>> {
        self.chunks.keys().map(|number| number * CHUNK_BYTES..(number + 1) * CHUNK_BYTES).collect()
    }
}

impl RegionSource for Portion {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read_at(&self, mut offset: u64, mut buffer: &mut [u8]) -> io::Result<()> {
        while !buffer.is_empty() {
            let start = (offset % CHUNK_BYTES) as usize;
            let (part, rest) = buffer.split_at_mut(buffer.len().min(CHUNK_BYTES as usize - start));
            match self.chunks.get(&(offset / CHUNK_BYTES)) {
                Some(chunk) => part.copy_from_slice(&chunk[start..][..part.len()]),
                None => part.fill(0),
            }
            offset += part.len() as u64;
            buffer = rest;
        }
        Ok(())
    }

    fn data_ranges(&self) -> io::Result<Vec<Range<u64>>> {
        Ok(self.ranges())
    }
}
