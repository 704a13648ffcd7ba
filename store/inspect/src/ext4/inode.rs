//! Logic: inodes, which hold a file's attributes and say where its contents are.

use serde::Serialize;

use super::Ext4Fault;
use super::attributes::{self, INLINE_DATA, StoredValue};
use super::fields::{joined, le16, le32};

/// The inode number of the root directory.
pub(crate) const ROOT_INODE: u32 = 2;

const ENCRYPTED: u32 = 0x800;
const EXTENTS: u32 = 0x8_0000;
const INLINE: u32 = 0x1000_0000;

const ROOT_BYTES: usize = 60;
/// The size of the fields that every inode has. The next field gives the size of the optional ones.
const BASIC_BYTES: usize = 128;

/// A file type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum InodeKind {
    /// A regular file.
    File,
    /// A directory, which has the same name in JSON as in a diff.
    #[serde(rename = "folder")]
    Directory,
    /// A symbolic link.
    Link,
    /// A named pipe.
    Pipe,
    /// A Unix socket.
    Socket,
    /// A character device.
    CharacterDevice,
    /// A block device.
    BlockDevice,
}

/// Where an inode's contents are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Layout {
    /// The inode's `root` is the root of an extent tree.
    Extents,
    /// The inode's `root` has the pointers of a block map.
    BlockMap,
    /// The contents start in `root` and continue in `rest`, which is `None` if the inode is damaged.
    Inline { rest: Option<Vec<u8>> },
    /// Devices, pipes and sockets have no contents.
    Empty,
}

/// A time since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Time {
    pub(crate) seconds: i64,
    pub(crate) nanoseconds: u32,
}

/// An inode that is in use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Inode {
    pub(crate) kind: InodeKind,
    /// The size recorded in the inode.
    pub(crate) bytes: u64,
    /// The permissions, with the setuid, setgid and sticky bits.
    pub(crate) mode: u16,
    pub(crate) links: u16,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) accessed: Time,
    pub(crate) modified: Time,
    /// The size of its blocks on the disk.
    pub(crate) allocated_bytes: u64,
    pub(super) layout: Layout,
    pub(super) root: [u8; ROOT_BYTES],
    /// The end of the inode, which may have extended attributes.
    pub(super) attribute_space: Vec<u8>,
    /// The block with further attributes, or 0.
    pub(super) attribute_block: u64,
    is_encrypted: bool,
}

impl Inode {
    /// Parses an inode; `None` if it is not in use or has no valid type.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let mode = le16(bytes, 0);
        let links = le16(bytes, 0x1A);
        if links == 0 {
            return None;
        }
        let kind = match mode & 0xF000 {
            0x1000 => InodeKind::Pipe,
            0x2000 => InodeKind::CharacterDevice,
            0x4000 => InodeKind::Directory,
            0x6000 => InodeKind::BlockDevice,
            0x8000 => InodeKind::File,
            0xA000 => InodeKind::Link,
            0xC000 => InodeKind::Socket,
            _ => return None,
        };
        let flags = le32(bytes, 0x20);
        let file_bytes = joined(le32(bytes, 0x6C), le32(bytes, 0x4));
        let fields_end = BASIC_BYTES + usize::from(le16(bytes, BASIC_BYTES));
        let (fields, space) = bytes.split_at(fields_end.min(bytes.len()));
        let layout = if !matches!(kind, InodeKind::File | InodeKind::Directory | InodeKind::Link) {
            Layout::Empty
        } else if flags & INLINE != 0 {
            Layout::Inline { rest: inline_data(space).map(<[u8]>::to_vec) }
        } else if flags & EXTENTS != 0 {
            Layout::Extents
        } else if kind == InodeKind::Link && file_bytes < ROOT_BYTES as u64 {
            Layout::Inline { rest: Some(Vec::new()) }
        } else {
            Layout::BlockMap
        };
        let id = |high, low| u32::from(le16(fields, high)) << 16 | u32::from(le16(fields, low));
        Some(Self {
            kind,
            bytes: file_bytes,
            mode: mode & 0o7777,
            links,
            uid: id(0x78, 0x2),
            gid: id(0x7A, 0x18),
            accessed: time(le32(fields, 0x8), le32(fields, 0x8C)),
            modified: time(le32(fields, 0x10), le32(fields, 0x88)),
            allocated_bytes: joined(le16(fields, 0x74).into(), le32(fields, 0x1C)) * 512,
            layout,
            root: fields.get(0x28..0x28 + ROOT_BYTES)?.try_into().ok()?,
            attribute_space: if le32(space, 0) == 0 { Vec::new() } else { space.to_vec() },
            attribute_block: joined(le16(fields, 0x76).into(), le32(fields, 0x68)),
            is_encrypted: flags & ENCRYPTED != 0,
        })
    }

    /// Fails if the guest has encrypted the contents.
    pub(crate) fn check_unencrypted(&self) -> Result<(), Ext4Fault> {
        if self.is_encrypted {
            return Err(Ext4Fault::Unsupported("files that are encrypted with fscrypt".to_owned()));
        }
        Ok(())
    }
}

/// Decodes a time. The lowest two bits of `extra` extend the signed seconds, and the others count nanoseconds.
fn time(seconds: u32, extra: u32) -> Time {
    Time {
        seconds: i64::from(seconds as i32) + (i64::from(extra & 3) << 32),
        nanoseconds: (extra >> 2).min(999_999_999),
    }
}

/// Finds the value of `system.data` among the extended attributes at the end of an inode.
fn inline_data(space: &[u8]) -> Option<&[u8]> {
    match attributes::in_inode(space).ok()?.into_iter().find(|it| it.name == INLINE_DATA)?.value {
        StoredValue::Here(value) => Some(value),
        StoredValue::Inode(_) => None,
    }
}
