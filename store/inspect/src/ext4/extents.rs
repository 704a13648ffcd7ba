//! Extent trees, which map a file's blocks to disk blocks.

use super::fields::{le16, le32};
use super::image::Image;
use super::inode::{Inode, Layout};
use super::{Ext4Fault, block_map, damaged};
use crate::bytes::Bytes;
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
    /// Blocks that are allocated but unwritten read as zeros, whatever the disk holds.
    pub(crate) is_written: bool,
}

/// A callback that receives each extent of a file, and may end the walk with an error.
pub(super) type ExtentVisitor<'a, E> = dyn FnMut(Extent) -> Result<(), E> + 'a;

impl<B: Bytes> Image<B> {
    /// Calls `each` for every extent of a file, in logical order.
    pub(crate) fn extents<E: From<Ext4Fault>>(
        &self,
        inode: &Inode,
        each: &mut ExtentVisitor<'_, E>,
    ) -> Result<(), E> {
        match inode.layout {
            Layout::Extents => Walk { image: self, nodes: 0, next: 0, each }.node(&inode.root, None),
            Layout::BlockMap => block_map::walk(self, inode, each),
            Layout::Inline { .. } | Layout::Empty => Ok(()),
        }
    }
}

struct Walk<'a, B, E> {
    image: &'a Image<B>,
    /// The number of nodes visited.
    nodes: usize,
    /// The first logical block not yet visited. An extent that starts before it is corrupt.
    next: u64,
    each: &'a mut ExtentVisitor<'a, E>,
}

impl<B: Bytes, E: From<Ext4Fault>> Walk<'_, B, E> {
    fn node(&mut self, node: &[u8], expected_depth: Option<u16>) -> Result<(), E> {
        self.nodes += 1;
        if self.nodes > limits::EXT4_EXTENT_NODES_MAX {
            return Err(damaged("extent tree is too large").into());
        }
        let (magic, entries, depth) = (le16(node, 0), usize::from(le16(node, 2)), le16(node, 6));
        let fits = HEADER_BYTES + entries * ENTRY_BYTES <= node.len();
        if magic != MAGIC
            || !fits
            || depth > DEPTH_MAX
            || expected_depth.is_some_and(|expected| expected != depth)
        {
            return Err(damaged("invalid extent tree node").into());
        }
        for entry in node[HEADER_BYTES..].as_chunks::<ENTRY_BYTES>().0.iter().take(entries) {
            self.image.extent_budget.spend(1)?;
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

    fn leaf(&mut self, entry: &[u8]) -> Result<(), E> {
        let length = le16(entry, 4);
        let is_written = length <= WRITTEN_BLOCKS_MAX;
        let blocks = if is_written { length } else { length - WRITTEN_BLOCKS_MAX };
        let extent = Extent {
            logical: u64::from(le32(entry, 0)),
            physical: u64::from(le32(entry, 8)) | u64::from(le16(entry, 6)) << 32,
            blocks: u64::from(blocks),
            is_written,
        };
        let end = extent.physical + extent.blocks;
        if blocks == 0 || extent.logical < self.next || end > self.image.superblock().blocks {
            return Err(damaged("extent is empty, out of order or out of bounds").into());
        }
        self.next = extent.logical + extent.blocks;
        (self.each)(extent)
    }
}
