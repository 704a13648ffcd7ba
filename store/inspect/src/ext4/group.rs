//! Logic: block group descriptors, which locate a group's bitmap and inode table.

use super::fields::{joined, le16, le32};
use super::superblock::Superblock;

const INODE_UNINIT: u16 = 0x1;
const BLOCK_UNINIT: u16 = 0x2;

/// A block group descriptor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Group {
    /// The block that holds the block bitmap; `None` if the bitmap is uninitialized.
    pub(crate) bitmap: Option<u64>,
    /// The first block of the inode table.
    pub(crate) inode_table: u64,
    /// The number of leading inodes that may be in use.
    pub(crate) inodes_used: u64,
}

impl Group {
    /// Parses a descriptor.
    pub(crate) fn parse(bytes: &[u8], superblock: &Superblock) -> Self {
        let wide = superblock.descriptor_bytes >= 64;
        let high = |at: usize| if wide { le32(bytes, at) } else { 0 };
        let flags = if superblock.has_group_flags { le16(bytes, 0x12) } else { 0 };
        let unused_high = if wide { u64::from(le16(bytes, 0x32)) << 16 } else { 0 };
        let unused = u64::from(le16(bytes, 0x1C)) | unused_high;
        let inodes_used = match (superblock.has_group_flags, flags & INODE_UNINIT != 0) {
            (false, _) => superblock.inodes_per_group,
            (true, true) => 0,
            (true, false) => superblock.inodes_per_group.saturating_sub(unused),
        };
        Self {
            bitmap: (flags & BLOCK_UNINIT == 0).then(|| joined(high(0x20), le32(bytes, 0))),
            inode_table: joined(high(0x28), le32(bytes, 0x8)),
            inodes_used,
        }
    }
}
