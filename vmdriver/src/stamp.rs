//! Detects changes to a file from its metadata.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A file's identity, size and modification time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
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

/// A path, and the version of the file that it led to at some time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FileVersion {
    path: PathBuf,
    /// None if there was no such file.
    stamp: Option<Stamp>,
}

impl FileVersion {
    pub(crate) fn of(path: &Path) -> Self {
        Self { path: path.to_owned(), stamp: path.metadata().ok().map(|metadata| Stamp::of(&metadata)) }
    }

    pub(crate) fn is_current(&self) -> bool {
        Self::of(&self.path) == *self
    }
}
