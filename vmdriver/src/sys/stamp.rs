//! Detects changes to a file from its metadata.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;

/// A file's identity, size and modification time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    device: u64,
    inode: u64,
    bytes: u64,
    seconds: i64,
    nanoseconds: i64,
}

impl Stamp {
    pub(crate) fn of(metadata: &Metadata) -> Self {
        Self {
            device: metadata.dev(),
            inode: metadata.ino(),
            bytes: metadata.len(),
            seconds: metadata.mtime(),
            nanoseconds: metadata.mtime_nsec(),
        }
    }

    /// A unique text form.
    pub(crate) fn text(&self) -> String {
        let Self { device, inode, bytes, seconds, nanoseconds } = self;
        format!("{device}-{inode}-{bytes}-{seconds}.{nanoseconds:09}")
    }
}
