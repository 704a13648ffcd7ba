//! Extent trees, which map a file's blocks to disk blocks.

use super::fields::{le16, le32};
use super::image::{Bytes, Image};
use super::inode::Inode;
use super::{Ext4Fault, damaged};
use crate::limits;

const MAGIC: u16 = 0xF30A;
const HEADER_BYTES: usize = 12;
const ENTRY_BYTES: usize = 12;
/// The maximum tree depth that the format allows.
const DEPTH_MAX: u16 = 5;
/// A greater length marks an extent that is allocated but unwritten.
const WRITTEN_BLOCKS_MAX: u16 = 32_768;

/// A contiguous run of a file's blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Extent {
    /// The first block's number in the file.
    pub(crate) logical: u64,
    /// The first block's number on the disk.
    pub(crate) physical: u64,
    /// The length in blocks.
    pub(crate) blocks: u64,
}

impl<B: Bytes> Image<B> {
    /// Calls `each` for every extent of a file, in logical order.
    pub(crate) fn extents(&self, inode: &Inode, each: &mut dyn FnMut(Extent)) -> Result<(), Ext4Fault> {
        if !inode.extents || inode.inline {
            return Ok(());
        }
        let mut walk = Walk { image: self, nodes: 0, next: 0, each };
        walk.node(&inode.root, None)
    }
}

struct Walk<'a, B> {
    image: &'a Image<B>,
    /// The number of nodes visited.
    nodes: usize,
    /// The first logical block not yet visited. An extent that starts before it is corrupt.
    next: u64,
    each: &'a mut dyn FnMut(Extent),
}

impl<B: Bytes> Walk<'_, B> {
    fn node(&mut self, node: &[u8], expected_depth: Option<u16>) -> Result<(), Ext4Fault> {
        self.nodes += 1;
        if self.nodes > limits::EXT4_EXTENT_NODES_MAX {
            return Err(damaged("extent tree is too large"));
        }
        let (magic, entries, depth) = (le16(node, 0), usize::from(le16(node, 2)), le16(node, 6));
        let fits = HEADER_BYTES + entries * ENTRY_BYTES <= node.len();
        if magic != MAGIC
            || !fits
            || depth > DEPTH_MAX
            || expected_depth.is_some_and(|expected| expected != depth)
        {
            return Err(damaged("invalid extent tree node"));
        }
        for entry in node[HEADER_BYTES..].chunks_exact(ENTRY_BYTES).take(entries) {
            self.image.count_extent()?;
            if depth == 0 {
                self.leaf(entry)?;
            } else {
                let block = u64::from(le32(entry, 4)) | u64::from(le16(entry, 8)) << 32;
                let child = self.image.block(block)?;
                self.node(&child, Some(depth - 1))?;
            }
        }
        Ok(())
    }

    fn leaf(&mut self, entry: &[u8]) -> Result<(), Ext4Fault> {
        let length = le16(entry, 4);
        let blocks = if length > WRITTEN_BLOCKS_MAX { length - WRITTEN_BLOCKS_MAX } else { length };
        let extent = Extent {
            logical: u64::from(le32(entry, 0)),
            physical: u64::from(le32(entry, 8)) | u64::from(le16(entry, 6)) << 32,
            blocks: u64::from(blocks),
        };
        let end = extent.physical + extent.blocks;
        if extent.logical < self.next || end > self.image.superblock().blocks {
            return Err(damaged("extent is out of order or out of bounds"));
        }
        self.next = extent.logical + extent.blocks;
        (self.each)(extent);
        Ok(())
    }
}
