//! Logic: the superblock, which describes the file system's layout.

use super::fields::{joined, le16, le32};
use super::{Ext4Fault, damaged};
use crate::limits;

/// The offset and size of the superblock.
pub(crate) const SUPERBLOCK_AT: u64 = 1024;
pub(crate) const SUPERBLOCK_BYTES: usize = 1024;

const MAGIC: u16 = 0xEF53;

/// Incompatible features, which a reader must understand.
const RECOVER: u32 = 0x4;
const META_GROUPS: u32 = 0x10;
const WIDE: u32 = 0x80;
/// Supported: `filetype`, `needs_recovery`, `meta_bg`, `extent`, `64bit`, `mmp`, `flex_bg`, `ea_inode`,
/// `metadata_csum_seed`, `large_dir`, `inline_data`, `encrypt` and `casefold`.
const KNOWN: u32 = 0x2
    | RECOVER
    | META_GROUPS
    | 0x40
    | WIDE
    | 0x100
    | 0x200
    | 0x400
    | 0x2000
    | 0x4000
    | 0x8000
    | 0x1_0000
    | 0x2_0000;
/// Unsupported features and their names.
const UNSUPPORTED: [(u32, &str); 3] =
    [(0x1, "compression"), (0x8, "a journal device"), (0x1000, "data in directory entries")];

/// Read-only compatible features that change the place or the meaning of group descriptors.
const SPARSE_BACKUPS: u32 = 0x1;
const GROUP_CHECKSUMS: u32 = 0x10;
const CLUSTERS: u32 = 0x200;
const METADATA_CHECKSUMS: u32 = 0x400;

/// Compatible features.
const JOURNAL: u32 = 0x4;
const LISTED_BACKUPS: u32 = 0x200;
const FAST_COMMITS: u32 = 0x400;

/// The groups that start with a backup of the superblock.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Backups {
    All,
    /// The groups whose numbers are powers of 3, 5 or 7.
    Sparse,
    Listed([u64; 2]),
}

/// The layout of a file system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Superblock {
    pub(crate) block_bytes: u64,
    pub(crate) blocks: u64,
    pub(crate) first_block: u64,
    pub(crate) blocks_per_group: u64,
    pub(crate) inodes: u64,
    pub(crate) inodes_per_group: u64,
    pub(crate) inode_bytes: u64,
    pub(crate) descriptor_bytes: u64,
    pub(crate) journal_inode: u32,
    /// Whether the journal needs to be replayed.
    pub(crate) recover: bool,
    /// Whether group descriptors flag their uninitialized parts.
    pub(crate) has_group_flags: bool,
    has_fast_commits: bool,
    /// With `meta_bg`, the blocks of descriptors from this one on are in the first group that they describe.
    first_meta_group: Option<u64>,
    backups: Backups,
}

/// Whether the superblock has the ext4 magic number.
pub(crate) fn holds_ext4(superblock: &[u8]) -> bool {
    le16(superblock, 0x38) == MAGIC
}

/// The label of the file system, if it has one.
pub(crate) fn label(superblock: &[u8]) -> Option<String> {
    let label = superblock.get(0x78..0x88)?.split(|byte| *byte == 0).next()?;
    if label.is_empty() { None } else { Some(String::from_utf8_lossy(label).into_owned()) }
}

/// The UUID of the file system, as 32 hexadecimal digits.
pub(crate) fn uuid(superblock: &[u8]) -> String {
    let number =
        superblock.iter().skip(0x68).take(16).fold(0, |number, byte| number << 8 | u128::from(*byte));
    format!("{number:032x}")
}

impl Superblock {
    /// Parses and validates a superblock. `image_bytes` is the size of the disk.
    pub(crate) fn parse(bytes: &[u8], image_bytes: u64) -> Result<Self, Ext4Fault> {
        if !holds_ext4(bytes) {
            return Err(damaged("there is no ext4 superblock"));
        }
        let (incompatible, ro_compatible) = (le32(bytes, 0x60), le32(bytes, 0x64));
        check_features(incompatible, ro_compatible)?;
        let wide = incompatible & WIDE != 0;
        let shift = le32(bytes, 0x18);
        if shift > 6 {
            return Err(damaged(format!("invalid block size of 2^{} bytes", u64::from(shift) + 10)));
        }
        let high = if wide { le32(bytes, 0x150) } else { 0 };
        let is_revision_0 = le32(bytes, 0x4C) == 0;
        let compatible = le32(bytes, 0x5C);
        let backups = if compatible & LISTED_BACKUPS != 0 {
            Backups::Listed([le32(bytes, 0x24C).into(), le32(bytes, 0x250).into()])
        } else if ro_compatible & SPARSE_BACKUPS != 0 {
            Backups::Sparse
        } else {
            Backups::All
        };
        let superblock = Self {
            block_bytes: 1024 << shift,
            blocks: joined(high, le32(bytes, 0x4)),
            first_block: u64::from(le32(bytes, 0x14)),
            blocks_per_group: u64::from(le32(bytes, 0x20)),
            inodes: u64::from(le32(bytes, 0)),
            inodes_per_group: u64::from(le32(bytes, 0x28)),
            inode_bytes: if is_revision_0 { 128 } else { u64::from(le16(bytes, 0x58)) },
            descriptor_bytes: if wide { u64::from(le16(bytes, 0xFE)) } else { 32 },
            journal_inode: if compatible & JOURNAL != 0 { le32(bytes, 0xE0) } else { 0 },
            recover: incompatible & RECOVER != 0,
            has_group_flags: ro_compatible & (GROUP_CHECKSUMS | METADATA_CHECKSUMS) != 0,
            has_fast_commits: compatible & FAST_COMMITS != 0,
            first_meta_group: if incompatible & META_GROUPS != 0 {
                Some(le32(bytes, 0x104).into())
            } else {
                None
            },
            backups,
        };
        superblock.check(image_bytes)?;
        Ok(superblock)
    }

    fn check(&self, image_bytes: u64) -> Result<(), Ext4Fault> {
        if self.blocks.checked_mul(self.block_bytes).is_none_or(|bytes| bytes > image_bytes) {
            return Err(damaged(format!("{} blocks do not fit in the image", self.blocks)));
        }
        // A group's bitmap is a single block.
        let per_group_max = self.block_bytes * 8;
        let is_valid = self.first_block == u64::from(self.block_bytes == 1024)
            && (1..=per_group_max).contains(&self.blocks_per_group)
            && (1..=per_group_max).contains(&self.inodes_per_group)
            && self.inode_bytes.is_power_of_two()
            && (128..=self.block_bytes).contains(&self.inode_bytes)
            && self.descriptor_bytes.is_power_of_two()
            && (32..=self.block_bytes).contains(&self.descriptor_bytes)
            && self.blocks > self.first_block;
        if !is_valid {
            return Err(damaged("the superblock is inconsistent"));
        }
        let groups = self.groups();
        if groups > limits::EXT4_GROUPS_MAX {
            return Err(damaged(format!(
                "too many block groups: {groups} (limit {})",
                limits::EXT4_GROUPS_MAX
            )));
        }
        Ok(())
    }

    /// Locates the block of group descriptors with this index.
    pub(crate) fn descriptor_block(&self, index: u64) -> u64 {
        if index == 0 || self.first_meta_group.is_none_or(|first| index < first) {
            return self.first_block + 1 + index;
        }
        let group = index * (self.block_bytes / self.descriptor_bytes);
        let has_backup = match self.backups {
            Backups::All => true,
            Backups::Sparse => [3_u64, 5, 7].into_iter().any(|base| base.pow(group.ilog(base)) == group),
            Backups::Listed(groups) => groups.contains(&group),
        };
        self.first_block + group * self.blocks_per_group + u64::from(has_backup)
    }

    /// Names a part of the journal that a mount would replay and this reader does not.
    pub(crate) const fn unapplied_journal(&self) -> Option<&'static str> {
        if self.recover && self.journal_inode == 0 {
            Some("an external journal")
        } else if self.recover && self.has_fast_commits {
            Some("fast commits")
        } else {
            None
        }
    }

    /// The number of block groups.
    pub(crate) fn groups(&self) -> u64 {
        (self.blocks - self.first_block).div_ceil(self.blocks_per_group)
    }
}

fn check_features(incompatible: u32, ro_compatible: u32) -> Result<(), Ext4Fault> {
    if let Some((_, name)) = UNSUPPORTED.iter().find(|(bit, _)| incompatible & bit != 0) {
        return Err(Ext4Fault::Unsupported((*name).to_owned()));
    }
    if incompatible & !KNOWN != 0 {
        return Err(Ext4Fault::Unsupported(format!("features {:#x}", incompatible & !KNOWN)));
    }
    if ro_compatible & CLUSTERS != 0 {
        return Err(Ext4Fault::Unsupported("block clusters (bigalloc)".to_owned()));
    }
    Ok(())
}
