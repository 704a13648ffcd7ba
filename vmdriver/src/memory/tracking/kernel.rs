//! The tracker that relies on the kernel; see [`Pagemap`] and the crate in `vmdriver/preload`.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;

use sustain_store::{FileSource, RegionSource};

use super::Tracker;
use super::pagemap::Pagemap;
use super::preload::{Preload, Protection, TrackingError};
use crate::memory::page_set::PageSet;

/// Finds written pages by their cleared write protection. Readers get live guest memory.
#[derive(Debug)]
pub(crate) struct KernelTracker {
    pagemap: Pagemap,
    source: FileSource,
    /// The userfaultfd. The protection lasts while it is open.
    _descriptor: OwnedFd,
}

impl KernelTracker {
    /// Receives the preloaded library's report and performs a first scan, which adds QEMU's writes so far to the set.
    /// That scan also detects an unsupported or forbidden ioctl before the first snapshot.
    pub(crate) fn new(
        preload: Preload,
        pid: u32,
        memory: &File,
        written: &mut PageSet,
    ) -> Result<Self, TrackingError> {
        let Protection { descriptor, address, bytes } = preload.receive(pid)?;
        let failed = |source| TrackingError::Scan { source };
        let mut pagemap = Pagemap::open(pid, address, bytes).map_err(failed)?;
        pagemap.scan(written).map_err(failed)?;
        let source = memory.try_clone().and_then(FileSource::from_file).map_err(failed)?;
        Ok(Self { pagemap, source, _descriptor: descriptor })
    }
}

impl Tracker for KernelTracker {
    fn scan(&mut self, written: &mut PageSet) -> io::Result<()> {
        self.pagemap.scan(written)
    }

    fn scan_paused(&mut self, written: &mut PageSet) -> io::Result<()> {
        self.pagemap.list(written)
    }

    fn protect(&mut self, pages: &PageSet, written: &mut PageSet) -> io::Result<()> {
        self.pagemap.protect(pages, written)
    }

    fn peek(&mut self, within: &[Range<u64>], written: &mut PageSet) -> io::Result<()> {
        self.pagemap.list_within(within, written)
    }

    fn source(&self) -> &dyn RegionSource {
        &self.source
    }

    fn is_stable(&self) -> bool {
        false
    }
}
