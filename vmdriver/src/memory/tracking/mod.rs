//! Finds the pages of guest memory that were written since the last scan.
//!
//! [`KernelTracker`] lets the kernel track writes, and scans 256 MiB in 0.3 ms. It needs Linux 6.7 and no privileges,
//! unless a policy forbids it; [`preload::TrackingError`] lists the obstacles and their remedies. [`CompareTracker`]
//! works everywhere, but keeps a copy of guest memory and compares all of it in each scan.
//!
//! Kernel tracking sees writes through the CPU's page tables: QEMU's own, and the kernel's on its behalf, such as a
//! socket read into guest memory. With `O_DIRECT`, or `io_uring` with registered buffers, DMA could fill a page after
//! the scan that followed its pinning, so no VM uses such a disk.

mod compare;
mod kernel;
mod pagemap;
mod preload;
mod quotas;

use std::fs::File;
use std::io;
use std::ops::Range;

use sustain_store::RegionSource;

use super::page_set::PageSet;
use compare::CompareTracker;
pub(crate) use kernel::KernelTracker;
pub(crate) use preload::{Preload, TrackingError};
pub(crate) use quotas::Quotas;

/// Finds written pages.
pub(crate) trait Tracker: Send {
    /// Adds the pages written since the last scan to the set. Later writes are reported by the next scan.
    ///
    /// # Errors
    /// If the scan fails partway. The caller must then treat every page as written.
    fn scan(&mut self, written: &mut PageSet) -> io::Result<()>;

    /// The scan while the guest is paused. To keep the pause short, a tracker that is not stable leaves its pages to be
    /// reported again.
    ///
    /// # Errors
    /// As for [`Tracker::scan`].
    fn scan_paused(&mut self, written: &mut PageSet) -> io::Result<()> {
        self.scan(written)
    }

    /// Scans at least these pages, which a scan in a pause has left to be reported again.
    ///
    /// # Errors
    /// As for [`Tracker::scan`].
    fn protect(&mut self, _pages: &PageSet, written: &mut PageSet) -> io::Result<()> {
        self.scan(written)
    }

    /// Adds the written pages within these ranges to the set, and leaves them to be reported again.
    ///
    /// # Errors
    /// If the scan fails, or if the tracker would have to read all of that memory.
    fn peek(&mut self, _within: &[Range<u64>], _written: &mut PageSet) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// The source from which to read the pages that a scan reported.
    fn source(&self) -> &dyn RegionSource;

    /// Whether the source changes only during scans. Otherwise it changes while the guest runs.
    fn is_stable(&self) -> bool;
}

/// Chooses the tracker for this QEMU, and adds earlier writes to the set: all pages, if they are unknown.
///
/// # Errors
/// If the comparing tracker cannot create its copy.
pub(crate) fn choose(
    preload: Option<Preload>,
    pid: u32,
    memory: &File,
    written: &mut PageSet,
) -> io::Result<Box<dyn Tracker>> {
    if let Some(preload) = preload {
        match KernelTracker::new(preload, pid, memory, written) {
            Ok(tracker) => return Ok(Box::new(tracker)),
            Err(error) => error.warn_once(),
        }
    }
    written.fill();
    Ok(Box::new(CompareTracker::new(memory)?))
}
