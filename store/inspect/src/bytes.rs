//! Random read access to a disk and to its partitions.

use sustain_proto::partitions::read_table;

use crate::view::{ChunkFault, RegionView};

/// Random read access to an image.
pub(crate) trait Bytes {
    /// Its size.
    fn bytes(&self) -> u64;

    /// Fills `buf` from `offset`; bytes past the end are zero.
    fn read(&self, offset: u64, buf: &mut [u8]) -> Result<(), ChunkFault>;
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
}

/// A range of a disk as an image of its own.
#[derive(Clone, Copy)]
pub(crate) struct Window<'a> {
    pub(crate) disk: &'a dyn Bytes,
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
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

/// Lists the partitions with their numbers, as far as they are within the disk. A disk without a valid table has none.
pub(crate) fn partitions(disk: &dyn Bytes) -> Result<Vec<(u32, Window<'_>)>, ChunkFault> {
    let table = read_table(disk.bytes(), &mut |offset, buffer| disk.read(offset, buffer))?;
    let mut windows = Vec::new();
    for partition in table.into_iter().flat_map(|table| table.partitions) {
        let bytes = partition.bytes.min(disk.bytes().saturating_sub(partition.offset));
        windows.push((partition.number, Window { disk, offset: partition.offset, bytes }));
    }
    Ok(windows)
}
