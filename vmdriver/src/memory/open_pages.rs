//! Decides when the pages of a series of snapshots are write-protected again.
//!
//! Protecting a page takes a system call, and makes a KVM guest exit at its next read and its next write. A pause
//! therefore only lists the written pages. They stay *open*, and each later scan reports them, until they are protected
//! while the guest runs. A guest mostly rewrites the same pages, so a small set stays open for several snapshots.

use std::fs::File;
use std::io;

use super::page_set::PageSet;
use super::staging::Staging;
use super::tracking::Tracker;

/// A pause copies this many pages in about the time that QEMU needs to save the devices.
const KEPT_PAGES_MAX: u64 = 1_024;

/// The most snapshots that copy an open page in vain.
const KEPT_SNAPSHOTS_MAX: u32 = 15;

pub(super) struct OpenPages {
    /// The pages that the last pause has listed and staged, until they are reviewed.
    listed: Option<PageSet>,
    /// The pages that were protected after the guest had changed them again. No scan reports them.
    pub(super) rewritten: PageSet,
    /// The number of pages that the next snapshot has even if the guest causes no page fault.
    pub(super) count: u64,
    kept_snapshots: u32,
}

impl OpenPages {
    pub(super) fn new(memory_bytes: u64) -> Self {
        Self { listed: None, rewritten: PageSet::empty(memory_bytes), count: 0, kept_snapshots: 0 }
    }

    /// Adds the pages that only this structure knows of to the result of a scan.
    pub(super) fn complete_scan(&mut self, scanned: &mut PageSet) {
        scanned.join(&self.rewritten);
        self.rewritten.clear();
        self.listed = None;
        self.count = 0;
    }

    /// Records the pages that a pause has left open.
    pub(super) fn leave(&mut self, listed: &PageSet) {
        self.count = listed.pages();
        self.listed = Some(listed.clone());
    }

    /// Whether [`OpenPages::review`] still needs the chunks that the last pause has staged.
    pub(super) const fn awaits_review(&self) -> bool {
        self.listed.is_some()
    }

    /// Protects the open pages that the guest has not changed since the pause. With `may_keep`, a small set stays open.
    ///
    /// # Errors
    /// If reading or protecting fails. The caller must then treat every page as written.
    pub(super) fn review(
        &mut self,
        may_keep: bool,
        tracker: &mut dyn Tracker,
        staging: &Staging,
        memory: &File,
    ) -> io::Result<()> {
        let Some(listed) = self.listed.take() else { return Ok(()) };
        if may_keep && self.count <= KEPT_PAGES_MAX && self.kept_snapshots < KEPT_SNAPSHOTS_MAX {
            self.kept_snapshots += 1;
            return Ok(());
        }
        self.kept_snapshots = 0;
        let (unchanged, changed) = staging.compare(memory, &listed)?;
        let mut protected = PageSet::empty(listed.bytes());
        tracker.protect(&unchanged, &mut protected)?;
        // A write between the comparison and the protection leaves no other trace.
        (_, self.rewritten) = staging.compare(memory, &protected)?;
        self.count = changed.pages();
        Ok(())
    }
}
