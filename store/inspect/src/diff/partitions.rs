//! Attributes the changes of a partitioned disk to its partitions, and within ext4 partitions to files.

use serde::Serialize;
use sustain_proto::partitions::{Partition, read_table};

use super::files::{self, FilesDiff};
use super::spans::{self, Span};
use crate::ext4::Bytes;
use crate::limits;
use crate::view::ChunkFault;

/// The changes in one partition, as the later snapshot's partition table defines it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct PartitionDiff {
    /// Its number: 1 for `vda1`.
    pub number: u32,
    /// Its offset in the region.
    pub offset: u64,
    /// Its size, as far as it is within the region.
    pub bytes: u64,
    /// Its bytes in changed pages.
    pub bytes_changed: u64,
    /// The changes by file, if it has changed and holds an ext4 file system.
    pub ext4: Option<FilesDiff>,
    /// The reason why `ext4` is `None` although the partition has changed and may hold ext4.
    pub ext4_problem: Option<String>,
}

/// A partition as an image of its own.
struct Window<'a, B> {
    disk: &'a B,
    span: Span,
}

impl<B: Bytes> Bytes for Window<'_, B> {
    fn bytes(&self) -> u64 {
        self.span.bytes
    }

    fn read(&self, offset: u64, buf: &mut [u8]) -> Result<(), ChunkFault> {
        let available = self.span.bytes.saturating_sub(offset).min(buf.len() as u64);
        let (inside, outside) = buf.split_at_mut(available as usize);
        outside.fill(0);
        if inside.is_empty() { Ok(()) } else { self.disk.read(self.span.offset + offset, inside) }
    }
}

/// Lists the partitions of a disk with their changes. A disk without a valid table has none.
pub(crate) fn map<B: Bytes>(disk: &B, changed: &[Span]) -> Result<Vec<PartitionDiff>, ChunkFault> {
    let table = read_table(disk.bytes(), &mut |offset, buffer| disk.read(offset, buffer))?;
    let mut diffs = Vec::new();
    let mut file_systems = 0;
    for Partition { number, offset, bytes, .. } in table.into_iter().flat_map(|table| table.partitions) {
        let span = Span { offset, bytes: bytes.min(disk.bytes().saturating_sub(offset)) };
        let relative =
            |part: std::ops::Range<u64>| Span { offset: part.start - offset, bytes: part.end - part.start };
        let changed: Vec<Span> = spans::within(changed, offset..span.end()).map(relative).collect();
        let bytes_changed = spans::total(&changed);
        let (ext4, ext4_problem) = match bytes_changed {
            0 => (None, None),
            _ if file_systems == limits::FILE_SYSTEMS_MAX => {
                (None, Some(format!("only {file_systems} file systems of a disk are read")))
            }
            _ => files::map_if_ext4(Window { disk, span }, &changed)?,
        };
        if file_systems < limits::FILE_SYSTEMS_MAX && (ext4.is_some() || ext4_problem.is_some()) {
            file_systems += 1;
        }
        diffs.push(PartitionDiff { number, offset, bytes: span.bytes, bytes_changed, ext4, ext4_problem });
    }
    Ok(diffs)
}
