//! Random read access to a disk and to its partitions.

use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::partitions::{Partition, Scheme, read_table};

use crate::view::{ChunkFault, RegionView};

/// The largest size that an MBR can record.
const MBR_BYTES_MAX: u64 = u32::MAX as u64 * 512;

/// Random read access to an image.
pub(crate) trait Bytes {
    /// Its size.
    fn bytes(&self) -> u64;

    /// Fills `buf` from `offset`; bytes past the end are zero.
    fn read(&self, offset: u64, buf: &mut [u8]) -> Result<(), ChunkFault>;

    /// The first offset from this one on that is not known to be in a hole.
    fn skip_holes(&self, offset: u64) -> u64 {
        offset
    }
}

impl Bytes for RegionView {
    fn bytes(&self) -> u64 {
        Self::bytes(self)
    }

    fn read(&self, offset: u64, buf: &mut [u8]) -> Result<(), ChunkFault> {
        let read = self.read_at(offset, buf, false)?;
        buf[read..].fill(0);
        Ok(())
    }

    fn skip_holes(&self, offset: u64) -> u64 {
        self.next_data(offset).unwrap_or(u64::MAX)
    }
}

/// A range of a disk as an image of its own.
#[derive(Clone, Copy)]
pub(crate) struct Window<'a> {
    pub(crate) disk: &'a dyn Bytes,
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
}

impl Window<'_> {
    /// Whether all its bytes are zero.
    pub(crate) fn is_blank(&self) -> Result<bool, ChunkFault> {
        let mut buffer = vec![0; CHUNK_BYTES];
        let mut at = 0;
        loop {
            at = self.disk.skip_holes(self.offset + at) - self.offset;
            if at >= self.bytes {
                return Ok(true);
            }
            self.read(at, &mut buffer)?;
            if buffer.iter().any(|byte| *byte != 0) {
                return Ok(false);
            }
            at += CHUNK_BYTES as u64;
        }
    }
}

impl Bytes for Window<'_> {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read(&self, offset: u64, buf: &mut [u8]) -> Result<(), ChunkFault> {
        let available = self.bytes.saturating_sub(offset).min(buf.len() as u64);
        let (inside, outside) = buf.split_at_mut(available as usize);
        outside.fill(0);
        if inside.is_empty() { Ok(()) } else { self.disk.read(self.offset + offset, inside) }
    }
}

/// Lists the partitions with their contents, as far as they are within the disk. A disk without a valid table has none.
///
/// If the last partition of an MBR has more room than its entry can record, it gets all of that. The appliance uses
/// that room, and that of release 0.4.0 recorded its size modulo 2 TiB.
pub(crate) fn partitions(disk: &dyn Bytes) -> Result<Vec<(Partition, Window<'_>)>, ChunkFault> {
    let Some(mut table) = read_table(disk.bytes(), &mut |offset, buffer| disk.read(offset, buffer))? else {
        return Ok(Vec::new());
    };
    if let Some(last) = table.partitions.iter_mut().max_by_key(|partition| partition.offset) {
        let room_bytes = disk.bytes().saturating_sub(last.offset);
        if table.scheme == Scheme::Mbr && room_bytes > MBR_BYTES_MAX {
            last.bytes = room_bytes;
        }
    }
    let mut windows = Vec::new();
    for partition in table.partitions {
        let bytes = partition.bytes.min(disk.bytes().saturating_sub(partition.offset));
        let window = Window { disk, offset: partition.offset, bytes };
        windows.push((partition, window));
    }
    Ok(windows)
}
