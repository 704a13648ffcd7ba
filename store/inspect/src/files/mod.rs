//! Lists and copies the files on a guest's disk. A [`Disk`] has volumes, which are mounted in a [`FileSystem`].

mod acl;
mod copy;
mod destination;
mod disk;
mod error;
mod file_system;
mod fstab;
mod host;
mod metadata;
mod pack;
mod tree;
mod volume;

pub use copy::{Copied, CopyOptions, copy, stream};
pub use disk::{ChunkCache, Disk};
pub use error::{DiskError, FileError, Remark, Remarks};
#[cfg(any(test, feature = "testing"))]
pub(crate) use file_system::LastLink;
pub use file_system::{FileInfo, FileSystem, Listing};
pub use pack::{Packed, Packing, measure, pack};
pub use tree::{Summary, search, summarize};
pub use volume::{Content, Volume};
