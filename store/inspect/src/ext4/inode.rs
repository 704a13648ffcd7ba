//! Logic: inodes: a file's type, its size and the root of its extent tree.

use super::fields::{le16, le32};

const EXTENTS: u32 = 0x8_0000;
const INLINE: u32 = 0x1000_0000;

/// A file type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InodeKind {
    File,
    Directory,
    Link,
    /// Devices, pipes and sockets, which have no blocks.
    Other,
}

/// An inode that is in use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Inode {
    pub(crate) kind: InodeKind,
    /// The size recorded in the inode.
    pub(crate) bytes: u64,
    /// Whether it uses an extent tree.
    pub(crate) extents: bool,
    /// Whether its data is stored in the inode.
    pub(crate) inline: bool,
    /// The root node of the extent tree.
    pub(crate) root: [u8; 60],
}

impl Inode {
    /// Parses an inode; `None` if it is not in use.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let (mode, links) = (le16(bytes, 0), le16(bytes, 0x1A));
        if mode == 0 || links == 0 {
            return None;
        }
        let kind = match mode & 0xF000 {
            0x8000 => InodeKind::File,
            0x4000 => InodeKind::Directory,
            0xA000 => InodeKind::Link,
            _ => InodeKind::Other,
        };
        let flags = le32(bytes, 0x20);
        let mut root = [0; 60];
        root.copy_from_slice(bytes.get(0x28..0x64)?);
        let file_bytes = u64::from(le32(bytes, 0x4)) | u64::from(le32(bytes, 0x6C)) << 32;
        // A short symbolic link stores its target in the inode.
        let short = kind == InodeKind::Link && file_bytes < 60 && flags & EXTENTS == 0;
        Some(Self {
            kind,
            bytes: file_bytes,
            extents: flags & EXTENTS != 0,
            inline: flags & INLINE != 0 || short,
            root,
        })
    }

    /// Whether it uses an ext2/ext3 block map, which is not supported.
    pub(crate) fn uses_block_map(&self) -> bool {
        !self.extents
            && !self.inline
            && self.kind != InodeKind::Other
            && self.root.iter().any(|byte| *byte != 0)
    }
}
