//! Block maps, with which ext2 and ext3 locate a file's blocks. An inode has twelve direct pointers, followed by the
//! roots of trees with one, two and three levels.

use super::extents::{Extent, ExtentVisitor};
use super::fields::le32;
use super::image::Image;
use super::inode::Inode;
use super::{Ext4Fault, damaged};
use crate::bytes::Bytes;

const DIRECT_POINTERS: u32 = 12;
const POINTER_BYTES: usize = 4;
/// Scanning this many pointers is charged as one extent.
const POINTERS_PER_EXTENT: u64 = 64;

/// Calls `each` for every run of adjacent blocks, in logical order.
pub(super) fn walk<B: Bytes, E: From<Ext4Fault>>(
    image: &Image<B>,
    inode: &Inode,
    each: &mut ExtentVisitor<'_, E>,
) -> Result<(), E> {
    let mut walk = Walk { image, next: 0, run: None, each };
    for (count, pointer) in (1_u32..).zip(inode.root.as_chunks::<POINTER_BYTES>().0) {
        walk.follow(le32(pointer, 0).into(), count.saturating_sub(DIRECT_POINTERS))?;
    }
    walk.end_run()
}

struct Walk<'a, B, E> {
    image: &'a Image<B>,
    /// The first logical block not yet visited.
    next: u64,
    /// The blocks that `each` has not received yet.
    run: Option<Extent>,
    each: &'a mut ExtentVisitor<'a, E>,
}

impl<B: Bytes, E: From<Ext4Fault>> Walk<'_, B, E> {
    fn follow(&mut self, block: u64, levels: u32) -> Result<(), E> {
        let pointers = self.image.superblock().block_bytes / POINTER_BYTES as u64;
        if block == 0 {
            self.next += pointers.pow(levels);
            return self.end_run();
        }
        if levels == 0 {
            return self.add(block);
        }
        self.image.extent_budget.spend(pointers / POINTERS_PER_EXTENT)?;
        for pointer in self.image.block(block)?.as_chunks::<POINTER_BYTES>().0 {
            self.follow(le32(pointer, 0).into(), levels - 1)?;
        }
        Ok(())
    }

    fn add(&mut self, block: u64) -> Result<(), E> {
        if block >= self.image.superblock().blocks {
            return Err(damaged("block pointer is out of bounds").into());
        }
        match &mut self.run {
            Some(run) if run.physical + run.blocks == block => run.blocks += 1,
            _ => {
                self.end_run()?;
                self.run = Some(Extent { logical: self.next, physical: block, blocks: 1, is_written: true });
            }
        }
        self.next += 1;
        Ok(())
    }

    fn end_run(&mut self) -> Result<(), E> {
        let Some(run) = self.run.take() else { return Ok(()) };
        self.image.extent_budget.spend(1)?;
        (self.each)(run)
    }
}
