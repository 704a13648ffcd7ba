//! Read-only inspection of a store: mounting snapshots as files, streaming a region, listing and copying a guest's
//! files, and comparing two snapshots down to the files of an ext4 file system.
//!
//! Nothing here modifies a store. Every byte returned has been verified against its chunk id.

#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
pub mod limits;

mod bytes;
mod cat;
mod diff;
mod ext4;
mod files;
mod mount;
mod readers;
mod view;

pub use cat::{CatError, cat};
pub use diff::{
    DiffError, DiskDiff, FileChange, FileKind, FilesDiff, PartitionDiff, RegionDiff, Span, compare,
    compare_disks, files_at,
};
pub use ext4::InodeKind;
pub use files::{
    ChunkCache, Content, Copied, CopyOptions, Disk, DiskError, FileError, FileInfo, FileSystem, Listing,
    Packed, Packing, Remark, Remarks, Summary, Volume, copy, measure, pack, search, stream, summarize,
};
pub use mount::{Mount, MountError, Unmounted};
pub use view::ChunkFault;
