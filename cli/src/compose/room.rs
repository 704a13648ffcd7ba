//! Logic: the space that is left for files in the guest.

use sustain_node::exit;
use sustain_node::operations::Failure;

use crate::text;
use crate::upload::Size;

/// The part of a new data partition that its inodes and its journal take, as a divisor.
const OVERHEAD_DIVISOR: u64 = 32;

/// mke2fs creates one inode for this many bytes, and more in a partition below [`SMALL_BYTES`].
const BYTES_PER_INODE: u64 = 16 << 10;
const SMALL_BYTES_PER_INODE: u64 = 4 << 10;
const SMALL_BYTES: u64 = 512 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Room(Size);

impl Room {
    pub(crate) const UNKNOWN: Self = Self(Size { bytes: u64::MAX, files: u64::MAX });

    /// The room in a new data partition.
    pub(crate) const fn of_partition(bytes: u64) -> Self {
        let files = bytes / if bytes < SMALL_BYTES { SMALL_BYTES_PER_INODE } else { BYTES_PER_INODE };
        Self(Size { bytes: bytes - bytes / OVERHEAD_DIVISOR, files })
    }

    /// Reads the size of a block, all blocks, the free ones, all inodes, the free ones, and the KiB that will be freed.
    /// A file system without a limit reports a total of 0.
    pub(crate) fn parse(text: &str) -> Self {
        let numbers: Result<Vec<u64>, _> = text.split_whitespace().take(6).map(str::parse).collect();
        let Ok(&[block_bytes, blocks, free_blocks, inodes, free_inodes, freed_kib]) = numbers.as_deref()
        else {
            return Self::UNKNOWN;
        };
        let freed_bytes = freed_kib.saturating_mul(1_024);
        let bytes = free_blocks.saturating_mul(block_bytes).saturating_add(freed_bytes);
        let files = free_inodes.saturating_add(freed_bytes / SMALL_BYTES_PER_INODE);
        Self(Size {
            bytes: if blocks == 0 { u64::MAX } else { bytes },
            files: if inodes == 0 { u64::MAX } else { files },
        })
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.0.bytes
    }

    /// Sets space aside, or fails if that is lacking.
    pub(crate) fn take(&mut self, size: Size) -> Result<(), Failure> {
        let Size { bytes, files } = self.0;
        let what = if size.bytes > bytes {
            format!(
                "its size of {} exceeds the {} left on the guest's disk",
                text::bytes(size.bytes),
                text::bytes(bytes)
            )
        } else if size.files > files {
            format!("its number of {} files exceeds the {files} inodes left on the guest's disk", size.files)
        } else {
            self.0 = Size { bytes: bytes - size.bytes, files: files - size.files };
            return Ok(());
        };
        Err(Failure::new(exit::USAGE, what).with_hint("--disk-size makes the disk larger"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_and_inodes_run_out_separately_and_an_unknown_limit_refuses_nothing() {
        let mut room = Room::parse("4096 100 10 50 3\n8\t/data/staged");
        room.take(Size { bytes: 40_960, files: 4 }).unwrap();
        assert!(room.take(Size { bytes: 8_193, files: 1 }).unwrap_err().error.contains("size"));
        assert!(room.take(Size { bytes: 1, files: 2 }).unwrap_err().error.contains("inodes"));
        for text in ["", "stat: unknown option", "4096 0 0 0 0 0", "1 2 3"] {
            assert_eq!(Room::parse(text), Room::UNKNOWN);
        }
    }
}
