//! Access to the blocks and inodes of a file system image, with its journal applied.

use super::budget::Budget;
use super::fields::{le16, le32};
use super::group::Group;
use super::inode::Inode;
use super::journal::{self, Log};
use super::superblock::{SUPERBLOCK_AT, SUPERBLOCK_BYTES, Superblock};
use super::{Ext4Fault, Extent, damaged};
use crate::bytes::Bytes;
use crate::limits;

/// An open file system.
pub(crate) struct Image<B> {
    bytes: B,
    superblock: Superblock,
    /// The journal's blocks on the disk.
    journal: Vec<Extent>,
    log: Log,
    pub(super) extent_budget: Budget,
    pub(super) directory_budget: Budget,
    pub(super) data_budget: Budget,
}

impl<B: Bytes> Image<B> {
    /// Reads the superblock and the journal.
    pub(crate) fn open(bytes: B) -> Result<Self, Ext4Fault> {
        let mut head = vec![0; SUPERBLOCK_BYTES];
        bytes.read(SUPERBLOCK_AT, &mut head)?;
        let superblock = Superblock::parse(&head, bytes.bytes())?;
        let blocks = bytes.bytes() / superblock.block_bytes;
        let reads = blocks * limits::EXT4_READS_PER_BLOCK;
        let mut image = Self {
            bytes,
            superblock,
            journal: Vec::new(),
            log: Log::new(),
            extent_budget: Budget::new("extents", reads.min(limits::EXT4_EXTENTS_MAX)),
            directory_budget: Budget::new("directory blocks", reads.min(limits::EXT4_FOLDER_BLOCKS_MAX)),
            data_budget: Budget::new("data blocks", blocks * limits::EXT4_DATA_PASSES_MAX),
        };
        if image.superblock.journal_inode != 0 {
            image.open_journal()?;
        }
        Ok(image)
    }

    fn open_journal(&mut self) -> Result<(), Ext4Fault> {
        let Some(inode) = self.inode(self.superblock.journal_inode)? else {
            return Err(damaged("the journal's inode is not in use"));
        };
        let mut extents = Vec::new();
        self.extents(&inode, &mut |extent| {
            if extents.len() == limits::EXT4_JOURNAL_BLOCKS_MAX as usize {
                return Err(damaged("the journal has too many extents"));
            }
            extents.push(extent);
            Ok(())
        })?;
        self.journal = extents;
        if self.superblock.recover {
            let read = &mut |number| self.raw_blocks(self.journal_block(number)?, 1);
            let log = journal::replay(read)?;
            self.log = log;
            self.reload_superblock()?;
        }
        Ok(())
    }

    /// Reads the superblock through the journal, which has the new size of a file system that has just grown.
    fn reload_superblock(&mut self) -> Result<(), Ext4Fault> {
        let block_bytes = self.superblock.block_bytes;
        let block = self.block(SUPERBLOCK_AT / block_bytes)?;
        let superblock =
            Superblock::parse(&block[(SUPERBLOCK_AT % block_bytes) as usize..], self.bytes.bytes())?;
        if superblock.block_bytes != block_bytes {
            return Err(damaged("the journal changes the block size"));
        }
        self.superblock = superblock;
        Ok(())
    }

    /// Maps a journal block to its disk block.
    fn journal_block(&self, number: u32) -> Result<u64, Ext4Fault> {
        let number = u64::from(number);
        let index = self.journal.partition_point(|extent| extent.logical + extent.blocks <= number);
        match self.journal.get(index) {
            Some(extent) if extent.logical <= number => Ok(extent.physical + (number - extent.logical)),
            _ => Err(damaged("the journal has a hole")),
        }
    }

    pub(crate) const fn superblock(&self) -> &Superblock {
        &self.superblock
    }

    /// The journal's extents.
    pub(crate) fn journal(&self) -> &[Extent] {
        &self.journal
    }

    fn raw_blocks(&self, first: u64, count: u64) -> Result<Vec<u8>, Ext4Fault> {
        let Superblock { blocks, block_bytes, .. } = self.superblock;
        if first.saturating_add(count) > blocks {
            return Err(damaged(format!("block {first} is out of range ({blocks} blocks)")));
        }
        let mut data = vec![0; (count * block_bytes) as usize];
        self.bytes.read(first * block_bytes, &mut data)?;
        Ok(data)
    }

    /// Reads adjacent blocks, preferring the journal's versions. With `data=journal`, it has file contents too.
    pub(super) fn blocks(&self, first: u64, count: u64) -> Result<Vec<u8>, Ext4Fault> {
        let mut data = self.raw_blocks(first, count)?;
        for (number, block) in (first..).zip(data.chunks_exact_mut(self.superblock.block_bytes as usize)) {
            let Some(logged) = self.log.get(&number) else { continue };
            block.copy_from_slice(&self.raw_blocks(self.journal_block(logged.block)?, 1)?);
            if logged.escaped {
                block[..journal::ESCAPED_BYTES.len()].copy_from_slice(&journal::ESCAPED_BYTES);
            }
        }
        Ok(data)
    }

    /// Reads one block, preferring the journal's version.
    pub(crate) fn block(&self, number: u64) -> Result<Vec<u8>, Ext4Fault> {
        self.blocks(number, 1)
    }

    /// Reads a group descriptor.
    pub(crate) fn group(&self, number: u64) -> Result<Group, Ext4Fault> {
        let Superblock { block_bytes, descriptor_bytes, .. } = self.superblock;
        let at = number * descriptor_bytes;
        let block = self.block(self.superblock.descriptor_block(at / block_bytes))?;
        let from = (at % block_bytes) as usize;
        let bytes = block.get(from..from + descriptor_bytes as usize);
        Ok(Group::parse(bytes.unwrap_or_default(), &self.superblock))
    }

    /// Reads an inode; `None` if it is not in use.
    pub(crate) fn inode(&self, number: u32) -> Result<Option<Inode>, Ext4Fault> {
        if number == 0 || u64::from(number) > self.superblock.inodes {
            return Err(damaged(format!(
                "inode {number} is out of range ({} inodes)",
                self.superblock.inodes
            )));
        }
        let index = u64::from(number) - 1;
        let group = self.group(index / self.superblock.inodes_per_group)?;
        let at = index % self.superblock.inodes_per_group * self.superblock.inode_bytes;
        let block = self.block(group.inode_table.saturating_add(at / self.superblock.block_bytes))?;
        let from = (at % self.superblock.block_bytes) as usize;
        Ok(block.get(from..from + self.superblock.inode_bytes as usize).and_then(Inode::parse))
    }

    /// Calls `each` for every inode of a group that is in use, with its number.
    pub(crate) fn inodes_of_group(
        &self,
        number: u64,
        each: &mut dyn FnMut(u32, &Inode) -> Result<(), Ext4Fault>,
    ) -> Result<(), Ext4Fault> {
        let group = self.group(number)?;
        let Superblock { block_bytes, inode_bytes, inodes_per_group, inodes, .. } = self.superblock;
        let per_block = block_bytes / inode_bytes;
        for block in 0..group.inodes_used.div_ceil(per_block) {
            let content = self.block(group.inode_table.saturating_add(block))?;
            for (slot, bytes) in content.chunks_exact(inode_bytes as usize).enumerate() {
                let within = block * per_block + slot as u64;
                let inode = number * inodes_per_group + within + 1;
                if within >= group.inodes_used || inode > inodes {
                    return Ok(());
                }
                // Most inodes are unused.
                if le16(bytes, 0) == 0 && le32(bytes, 4) == 0 {
                    continue;
                }
                if let (Some(found), Ok(inode)) = (Inode::parse(bytes), u32::try_from(inode)) {
                    each(inode, &found)?;
                }
            }
        }
        Ok(())
    }
}
