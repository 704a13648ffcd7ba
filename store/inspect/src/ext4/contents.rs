//! The contents of files, directories and symbolic links, and their extended attributes.

use std::ops::Range;

use super::attributes::{self, Attribute, INLINE_DATA, StoredValue};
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
/// Linux's `XATTR_SIZE_MAX`.
const VALUE_BYTES_MAX: u64 = 64 << 10;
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

    /// The parts of a file for which [`Self::data`] has data.
    pub(crate) fn data_ranges(&self, inode: &Inode) -> Result<Vec<Range<u64>>, Ext4Fault> {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        if let Layout::Inline { rest } = &inode.layout {
            let bytes = inode.root.len() + inline_rest(rest.as_deref())?.len();
            ranges.push(0..inode.bytes.min(bytes as u64));
            return Ok(ranges);
        }
        let block_bytes = self.superblock().block_bytes;
        self.extents::<Ext4Fault>(inode, &mut |extent| {
            let start = extent.logical * block_bytes;
            let end = inode.bytes.min(start + extent.blocks * block_bytes);
            if extent.is_written && start < end {
                match ranges.last_mut() {
                    Some(last) if last.end == start => last.end = end,
                    _ => ranges.push(start..end),
                }
            }
            Ok(())
        })?;
        Ok(ranges)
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

    /// Reads the extended attributes of a file.
    pub(crate) fn attributes(&self, inode: &Inode) -> Result<Vec<Attribute>, Ext4Fault> {
        let block = if inode.attribute_block == 0 { None } else { Some(self.block(inode.attribute_block)?) };
        let mut stored = attributes::in_inode(&inode.attribute_space)?;
        if let Some(block) = &block {
            stored.extend(attributes::in_block(block)?);
        }
        let mut all = Vec::new();
        let mut bytes = 0;
        for attribute in stored.into_iter().filter(|it| it.name != INLINE_DATA) {
            let value = match attribute.value {
                StoredValue::Here(value) => value.to_vec(),
                StoredValue::Inode(number) => self.large_value(number)?,
            };
            bytes += value.len();
            if bytes > limits::ATTRIBUTE_BYTES_MAX {
                return Err(Ext4Fault::Unsupported("so many extended attributes".to_owned()));
            }
            all.push(Attribute { name: attribute.name, value });
        }
        Ok(all)
    }

    /// Reads the value of an attribute that has an inode of its own.
    fn large_value(&self, number: u32) -> Result<Vec<u8>, Ext4Fault> {
        let inode =
            self.inode(number)?.filter(|it| it.bytes <= VALUE_BYTES_MAX).ok_or_else(attributes::invalid)?;
        let mut value = Vec::new();
        self.data::<Ext4Fault>(&inode, &mut |_, data| {
            value.extend_from_slice(data);
            Ok(())
        })?;
        if value.len() as u64 != inode.bytes {
            return Err(attributes::invalid());
        }
        Ok(value)
    }
}

fn inline_rest(rest: Option<&[u8]>) -> Result<&[u8], Ext4Fault> {
    rest.ok_or_else(|| damaged("the inline data is missing"))
}
