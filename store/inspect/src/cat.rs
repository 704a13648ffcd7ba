//! Streams a region's bytes in order. Several threads decode and verify; one writes.

use std::io::{self, Write};
use std::ops::Range;
use std::thread;

use sustain_base::for_each_ahead;
use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{RegionName, chunk_bytes_at};
use sustain_store::{ChunkRead, SnapshotReader};

use crate::limits;
use crate::view::ChunkFault;

/// Bytes that a thread decodes at a time.
const PIECE_BYTES: u64 = limits::AHEAD_CHUNKS * CHUNK_BYTES as u64;

/// An error from [`cat`].
#[derive(Debug, thiserror::Error)]
pub enum CatError {
    /// The snapshot has no such region.
    #[error("snapshot {snapshot} has no region {region} (regions: {known})")]
    NoRegion {
        /// The snapshot's short id.
        snapshot: String,
        /// The requested region.
        region: RegionName,
        /// The snapshot's regions, separated by commas.
        known: String,
    },
    /// The range extends past the end of the region.
    #[error("region {region} has {bytes} bytes; range {} to {} is out of bounds", range.start, range.end)]
    Outside {
        /// The region.
        region: RegionName,
        /// Its size.
        bytes: u64,
        /// The requested range.
        range: Range<u64>,
    },
    /// A chunk cannot be read.
    #[error(transparent)]
    Read(#[from] ChunkFault),
    /// Writing the output failed.
    #[error("could not write the output")]
    Write(#[source] io::Error),
}

/// A decoded range of a region.
enum Piece {
    Zeros(usize),
    Data(Vec<u8>),
}

/// Writes `length` bytes of a region starting at `offset`, or the rest of the region. Returns the number of bytes
/// written.
///
/// # Errors
/// If the region or range does not exist, a chunk cannot be read or fails verification, or the writer fails. All
/// output before the error is correct.
pub fn cat(
    reader: &SnapshotReader,
    region: &RegionName,
    offset: u64,
    length: Option<u64>,
    out: &mut dyn Write,
) -> Result<u64, CatError> {
    let range = range(reader, region, offset, length)?;
    let cores = thread::available_parallelism().map_or(1, std::num::NonZero::get);
    for_each_ahead(
        0..piece_count(&range),
        cores.min(limits::CAT_THREADS_MAX) + 1,
        |number| Ok(read(reader, region, piece(&range, number))?),
        |piece| write(out, piece).map_err(CatError::Write),
    )?;
    Ok(range.end - range.start)
}

/// Validates the requested range against the region.
fn range(
    reader: &SnapshotReader,
    region: &RegionName,
    offset: u64,
    length: Option<u64>,
) -> Result<Range<u64>, CatError> {
    let Some(found) = reader.regions().iter().find(|known| known.name == *region) else {
        let known: Vec<&str> = reader.regions().iter().map(|known| known.name.as_str()).collect();
        let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        return Err(CatError::NoRegion {
            snapshot: reader.snapshot().short(),
            region: region.clone(),
            known,
        });
    };
    let end = length.map_or(found.bytes.max(offset), |length| offset.saturating_add(length));
    if offset > found.bytes || end > found.bytes {
        return Err(CatError::Outside { region: region.clone(), bytes: found.bytes, range: offset..end });
    }
    Ok(offset..end)
}

/// The number of pieces in a range that is split at multiples of [`PIECE_BYTES`].
const fn piece_count(range: &Range<u64>) -> u64 {
    if range.start == range.end { 0 } else { range.end.div_ceil(PIECE_BYTES) - range.start / PIECE_BYTES }
}

/// The byte range of piece `number`.
fn piece(range: &Range<u64>, number: u64) -> Range<u64> {
    let start = (range.start / PIECE_BYTES + number) * PIECE_BYTES;
    range.start.max(start)..range.end.min(start + PIECE_BYTES)
}

fn read(reader: &SnapshotReader, region: &RegionName, range: Range<u64>) -> Result<Piece, ChunkFault> {
    let bytes = (range.end - range.start) as usize;
    let (first, end) = (range.start / CHUNK_BYTES as u64, range.end.div_ceil(CHUNK_BYTES as u64));
    let mut chunks = reader.chunks_from(region, first).take_while(|(position, _)| *position < end).peekable();
    if chunks.peek().is_none() {
        return Ok(Piece::Zeros(bytes));
    }
    let mut data = vec![0; bytes];
    let mut partial = Vec::new();
    let region_bytes =
        reader.regions().iter().find(|known| known.name == *region).map_or(0, |found| found.bytes);
    for (position, _) in chunks {
        let start = position * CHUNK_BYTES as u64;
        let chunk_bytes = chunk_bytes_at(region_bytes, position);
        let fault = |source| ChunkFault { region: region.clone(), position, source };
        if start >= range.start && start + chunk_bytes as u64 <= range.end {
            let from = (start - range.start) as usize;
            let chunk = &mut data[from..from + chunk_bytes];
            reader.read_chunk(region, position, chunk).map_err(fault)?;
            reader.check_intact(region, position, chunk, 0..chunk_bytes).map_err(fault)?;
            continue;
        }
        partial.clear();
        partial.resize(chunk_bytes, 0);
        if reader.read_chunk(region, position, &mut partial).map_err(fault)? == ChunkRead::Data {
            let (from, to) = (range.start.max(start), range.end.min(start + chunk_bytes as u64));
            let within = (from - start) as usize..(to - start) as usize;
            reader.check_intact(region, position, &partial, within.clone()).map_err(fault)?;
            let part = &partial[within];
            data[(from - range.start) as usize..(to - range.start) as usize].copy_from_slice(part);
        }
    }
    Ok(Piece::Data(data))
}

fn write(out: &mut dyn Write, piece: Piece) -> io::Result<()> {
    match piece {
        Piece::Data(data) => out.write_all(&data),
        Piece::Zeros(mut bytes) => {
            let zeros = [0; CHUNK_BYTES];
            while bytes > 0 {
                let part = bytes.min(zeros.len());
                out.write_all(&zeros[..part])?;
                bytes -= part;
            }
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_contiguous_and_aligned() {
        assert_eq!(piece_count(&(5..5)), 0);
        let range = PIECE_BYTES - 1..3 * PIECE_BYTES + 1;
        let pieces: Vec<_> = (0..piece_count(&range)).map(|number| piece(&range, number)).collect();
        assert_eq!(pieces.len(), 4);
        assert_eq!((pieces[0].start, pieces[0].end, pieces[3].end), (range.start, PIECE_BYTES, range.end));
        assert!(pieces.windows(2).all(|pair| pair[0].end == pair[1].start));
    }
}
