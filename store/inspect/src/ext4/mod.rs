//! A read-only parser of ext2, ext3 and ext4 that finds each file's name, blocks and contents. It applies the journal,
//! so a file system that was in use appears as it would after its next mount. Images are untrusted: every walk is
//! bounded and every field is validated before use.
//!
//! Existing read-only libraries do not expose a file's location on disk. The format follows the kernel documentation
//! (`filesystems/ext4`). Unsupported features that affect the layout are rejected by name.

mod attributes;
mod block_map;
mod budget;
mod contents;
mod directory;
mod extents;
mod fields;
mod group;
mod image;
mod inode;
mod journal;
mod superblock;

pub(crate) use attributes::{ACCESS_ACL, Attribute, DEFAULT_ACL};
pub(crate) use budget::Budget;
pub(crate) use extents::Extent;
pub(crate) use fields::{le16, le32};
pub(crate) use image::Image;
pub use inode::InodeKind;
pub(crate) use inode::{Inode, ROOT_INODE, Time};
pub(crate) use superblock::{SUPERBLOCK_AT, SUPERBLOCK_BYTES, holds_ext4, label, uuid};

use crate::view::ChunkFault;

/// An error in parsing an image.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Ext4Fault {
    /// The snapshot cannot be read.
    #[error(transparent)]
    Read(#[from] ChunkFault),
    /// The image is corrupt.
    #[error("{0}")]
    Damaged(String),
    /// The image uses an unsupported feature.
    #[error("unsupported: {0}")]
    Unsupported(String),
}

/// Creates an [`Ext4Fault::Damaged`].
pub(crate) fn damaged(what: impl Into<String>) -> Ext4Fault {
    Ext4Fault::Damaged(what.into())
}
