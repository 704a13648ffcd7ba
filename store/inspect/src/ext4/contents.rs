//! The contents of files, directories and symbolic links.

use super::directory::{Entry, entries};
use super::image::Image;
use super::inode::{Inode, Layout};
use super::{Ext4Fault, damaged};
use crate::bytes::Bytes;
use crate::limits;

/// Logical block numbers have 32 bits.
const FILE_BLOCKS_MAX: u64 = 1 << 32;
/// Linux's `PATH_MAX`, without the terminator.
const TARGET_BYTES_MAX: u64 = 4_095;
/// An inline directory starts with the inode number of its parent.
const PARENT_BYTES: usize = 4;

/// A callback that receives an offset in a file and the data there.
type DataVisitor<'a, E> = dyn FnMut(u64, &[u8]) -> Result<(), E> + 'a;

impl<B: Bytes> Image<B> {
    /// Calls `each` for the data of a file in ascending order, leaving out holes and unwritten extents.
    pub(crate) fn data<E: From<Ext4Fault>>(
        &self,
        inode: &Inode,
        each: &mut DataVisitor<'_, E>,
    ) -> Result<(), E> {
        inode.check_unencrypted()?;
        let block_bytes = self.superblock().block_bytes;
        if inode.bytes > FILE_BLOCKS_MAX * block_bytes {
            return Err(damaged(format!("invalid size of {} bytes", inode.bytes)).into());
        }
        if let Layout::Inline { rest } = &inode.layout {
            let mut data = [&inode.root, inline_rest(rest.as_deref())?].concat();
            data.truncate(inode.bytes as usize);
            return each(0, &data);
        }
        let piece_blocks = limits::FILE_PIECE_BYTES / block_bytes;
        self.extents(inode, &mut |extent| {
            if !extent.is_written {
                return Ok(());
            }
            let used = inode.bytes.div_ceil(block_bytes).saturating_sub(extent.logical).min(extent.blocks);
            for first in (0..used).step_by(piece_blocks as usize) {
                let blocks = piece_blocks.min(used - first);
                self.data_budget.spend(blocks)?;
                let offset = (extent.logical + first) * block_bytes;
                let mut data = self.blocks(extent.physical + first, blocks)?;
                data.truncate((inode.bytes - offset) as usize);
                each(offset, &data)?;
            }
            Ok(())
        })
    }

    /// Calls `each` for every entry of a directory, except `.` and `..`.
    pub(crate) fn entries<E: From<Ext4Fault>>(
        &self,
        inode: &Inode,
        each: &mut dyn FnMut(Entry<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        inode.check_unencrypted()?;
        if let Layout::Inline { rest } = &inode.layout {
            let rest = inline_rest(rest.as_deref())?;
            return entries(&inode.root[PARENT_BYTES..])
                .chain(entries(rest))
                .try_for_each(|entry| each(entry?));
        }
        let end = inode.bytes.div_ceil(self.superblock().block_bytes);
        self.extents(inode, &mut |extent| {
            if !extent.is_written {
                return Ok(());
            }
            for block in 0..end.saturating_sub(extent.logical).min(extent.blocks) {
                self.directory_budget.spend(1)?;
                entries(&self.block(extent.physical + block)?).try_for_each(|entry| each(entry?))?;
            }
            Ok(())
        })
    }

    /// Reads the target of a symbolic link.
    pub(crate) fn target(&self, inode: &Inode) -> Result<Vec<u8>, Ext4Fault> {
        let invalid = || damaged("invalid symbolic link");
        if !(1..=TARGET_BYTES_MAX).contains(&inode.bytes) {
            return Err(invalid());
        }
        let mut target = Vec::new();
        self.data::<Ext4Fault>(inode, &mut |_, data| {
            target.extend_from_slice(data);
            Ok(())
        })?;
        if target.len() as u64 != inode.bytes || target.contains(&0) {
            return Err(invalid());
        }
        Ok(target)
    }
}

fn inline_rest(rest: Option<&[u8]>) -> Result<&[u8], Ext4Fault> {
    rest.ok_or_else(|| damaged("the inline data is missing"))
}
