//! The evidence that a host can restore a snapshot.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::BlockSource;
use crate::stamp::FileVersion;

/// Opens a snapshot's region by its name. Returns `None` if the snapshot has no such region.
pub type SavedRegions<'a> = dyn Fn(&str) -> io::Result<Option<Arc<dyn BlockSource>>> + 'a;

/// The result of [`VmDriver::prove`](super::VmDriver::prove).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proof {
    /// The program that has accepted the snapshot, such as `QEMU 11.1.4`, or why the restore would fail.
    pub outcome: Result<String, String>,
    /// Whether the state of the processors and devices was loaded. Otherwise the machine was only built for a boot.
    pub resumes: bool,
    /// Everything about the saved machine on which the outcome depends.
    pub subject: String,
    /// The host's files on which it depends.
    pub installation: Installation,
}

/// The versions of the files that make up a program.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Installation(Vec<FileVersion>);

impl Installation {
    /// Adds the present version of a file.
    pub fn add(&mut self, path: &Path) {
        let version = FileVersion::of(path);
        if !self.0.contains(&version) {
            self.0.push(version);
        }
    }

    /// Whether none of the files has been replaced, changed or removed.
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.0.iter().all(FileVersion::is_current)
    }
}
