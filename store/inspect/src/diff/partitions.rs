//! Attributes the changes of a partitioned disk to its partitions, and within ext4 partitions to files.

use serde::Serialize;

use super::files::{self, FilesDiff};
use super::spans::{self, Span};
use crate::bytes::{Bytes, partitions};
use crate::limits;
use crate::view::ChunkFault;

/// The changes in one partition, as the later snapshot's partition table defines it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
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

/// Lists the partitions of a disk with their changes. A disk without a valid table has none.
pub(crate) fn map<B: Bytes>(disk: &B, changed: &[Span]) -> Result<Vec<PartitionDiff>, ChunkFault> {
    let mut diffs = Vec::new();
    let mut file_systems = 0;
    for (partition, window) in partitions(disk)? {
        let number = partition.number;
        let offset = window.offset;
        let span = Span { offset, bytes: window.bytes };
        let relative =
            |part: std::ops::Range<u64>| Span { offset: part.start - offset, bytes: part.end - part.start };
        let changed: Vec<Span> = spans::within(changed, offset..span.end()).map(relative).collect();
        let bytes_changed = spans::total(&changed);
        let (ext4, ext4_problem) = match bytes_changed {
            0 => (None, None),
            _ if file_systems == limits::FILE_SYSTEMS_MAX => {
                (None, Some(format!("only {file_systems} file systems of a disk are read")))
            }
            _ => files::map_if_ext4(window, &changed)?,
        };
        if file_systems < limits::FILE_SYSTEMS_MAX && (ext4.is_some() || ext4_problem.is_some()) {
            file_systems += 1;
        }
        diffs.push(PartitionDiff { number, offset, bytes: span.bytes, bytes_changed, ext4, ext4_problem });
    }
    Ok(diffs)
}
