//! Snapshots guest memory by pre-copy: most data is copied while the guest runs, and only the last writes during the
//! pause.
//!
//! ```text
//! running   scan · pass dirty chunks directly to the sink   } while too many to stage
//!           scan · stage dirty pages                        } until few remain
//! paused    scan · stage dirty pages
//! running   pass the staged chunks to the sink
//! ```
//! A page that is written while it is read may be torn, but the next scan reports it and it is copied again. The last
//! scan happens during the pause, so it leaves no torn pages. With the comparing tracker, the sink reads the
//! tracker's copy after the pause, and the scan before the pause only reduces the copying during it.

use std::fs::File;
use std::io;

use std::ops::Range;

use std::path::Path;

use sustain_proto::RegionName;
use sustain_store::RegionSource;

use super::page_set::{CHUNK_BYTES, PageSet};
use super::staging::Staging;
use super::tracking::Tracker;
use crate::driver::{REGION_RAM, SnapshotScope, SnapshotSink};
use crate::error::SnapshotError;
use crate::limits::{self, DIRECT_ROUNDS_MAX, PAUSE_RESERVE_CHUNKS, STAGE_PAGES_FEW, STAGE_ROUNDS_MAX};

/// Guest memory and its dirty pages.
pub(crate) struct GuestMemory {
    file: File,
    tracker: Box<dyn Tracker>,
    staging: Staging,
    /// Pages written since the last committed snapshot. The sets below are subsets.
    unsaved: PageSet,
    /// Pages reported by the last scan.
    scanned: PageSet,
    /// Pages staged for the current snapshot, which the sink receives after the pause.
    staged: PageSet,
    /// Whether the last snapshot included all of `unsaved`.
    taken: bool,
}

impl GuestMemory {
    /// `unsaved` holds the pages that differ from the stored snapshot.
    pub(crate) fn new(file: File, tracker: Box<dyn Tracker>, unsaved: PageSet, run_dir: &Path) -> Self {
        let bytes = unsaved.bytes();
        let empty = || PageSet::empty(bytes);
        Self {
            file,
            tracker,
            staging: Staging::new(bytes, limits::staging_bytes_max(bytes), run_dir),
            scanned: empty(),
            staged: empty(),
            unsaved,
            taken: false,
        }
    }

    /// Records that the last snapshot is stored.
    pub(crate) fn committed(&mut self) {
        // Scans happen only during snapshots, so `unsaved` has not grown since.
        if std::mem::take(&mut self.taken) {
            self.unsaved.clear();
        }
    }

    fn scan(&mut self) -> Result<(), SnapshotError> {
        self.scan_by(|tracker, written| tracker.scan(written))
    }

    fn scan_by(
        &mut self,
        scan: fn(&mut dyn Tracker, &mut PageSet) -> io::Result<()>,
    ) -> Result<(), SnapshotError> {
        self.scanned.clear();
        match scan(&mut *self.tracker, &mut self.scanned) {
            Ok(()) => {
                self.unsaved.join(&self.scanned);
                Ok(())
            }
            Err(source) => {
                // The failed scan may have re-protected pages without reporting them.
                self.unsaved.fill();
                Err(SnapshotError::Track { source })
            }
        }
    }

    fn stage_scanned(&mut self) -> Result<(), SnapshotError> {
        self.staged.join(&self.scanned);
        let staged = self.staging.stage(&self.file, &self.scanned);
        staged.map_err(|source| SnapshotError::MemoryFile { doing: "copy the guest's memory", source })
    }

    /// Copies nearly all changes while the guest runs.
    pub(crate) fn before_pause(
        &mut self,
        scope: SnapshotScope,
        sink: &mut dyn SnapshotSink,
    ) -> Result<(), SnapshotError> {
        self.taken = false;
        if !self.staged.is_empty() {
            // The previous snapshot failed.
            self.release();
        }
        if scope == SnapshotScope::Whole {
            self.unsaved.fill();
        }
        self.scan()?;
        if self.tracker.is_stable() {
            return Ok(());
        }
        let staged_max = limits::staging_bytes_max(self.unsaved.bytes()) / CHUNK_BYTES;
        self.scanned.clone_from(&self.unsaved);
        if scope == SnapshotScope::Whole {
            offer(sink, REGION_RAM, self.tracker.source(), None)?;
            self.scan()?;
        }
        for _ in 0..DIRECT_ROUNDS_MAX {
            if self.scanned.chunk_count() <= staged_max {
                break;
            }
            offer(sink, REGION_RAM, self.tracker.source(), Some(&self.scanned.ranges()))?;
            self.scan()?;
        }
        for _ in 0..STAGE_ROUNDS_MAX {
            self.stage_scanned()?;
            self.scan()?;
            if self.scanned.pages() <= STAGE_PAGES_FEW {
                break;
            }
        }
        self.stage_scanned()?;
        // About as many chunks are written until the pause as during the last round.
        let reserved = self.staging.reserve((2 * self.scanned.chunk_count() + 16).min(PAUSE_RESERVE_CHUNKS));
        reserved.map_err(|source| SnapshotError::MemoryFile { doing: "allocate the staging buffer", source })
    }

    fn release(&mut self) {
        self.staged.clear();
        self.staging.clear(limits::STAGING_KEPT_BYTES);
    }

    /// Copies the remaining dirty pages while the guest is paused.
    pub(crate) fn in_pause(&mut self) -> Result<(), SnapshotError> {
        self.scan_by(|tracker, written| tracker.scan_paused(written))?;
        if self.tracker.is_stable() { Ok(()) } else { self.stage_scanned() }
    }

    /// Passes the remaining data to the sink after the guest has resumed.
    pub(crate) fn after_pause(
        &mut self,
        scope: SnapshotScope,
        sink: &mut dyn SnapshotSink,
    ) -> Result<(), SnapshotError> {
        if !self.tracker.is_stable() {
            // Even if nothing is staged: a region that the sink never sees would be missing from the snapshot.
            offer(sink, REGION_RAM, &self.staging, Some(&self.staged.ranges()))?;
            self.release();
        } else if scope == SnapshotScope::Whole {
            offer(sink, REGION_RAM, self.tracker.source(), None)?;
        } else {
            offer(sink, REGION_RAM, self.tracker.source(), Some(&self.unsaved.ranges()))?;
        }
        self.taken = true;
        Ok(())
    }

    /// Reads all memory, for tests to compare with.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn read_all(&self) -> Result<Vec<u8>, SnapshotError> {
        use std::os::unix::fs::FileExt as _;

        let mut bytes = vec![0; usize::try_from(self.unsaved.bytes()).unwrap_or(usize::MAX)];
        let read = self.file.read_exact_at(&mut bytes, 0);
        read.map_err(|source| SnapshotError::MemoryFile { doing: "copy all of the guest's memory", source })?;
        Ok(bytes)
    }
}

/// Passes a region, or its changed ranges, to the sink.
pub(crate) fn offer(
    sink: &mut dyn SnapshotSink,
    name: &str,
    source: &dyn RegionSource,
    changed: Option<&[Range<u64>]>,
) -> Result<(), SnapshotError> {
    let region = RegionName::new(name).map_err(|error| SnapshotError::Save { reason: error.to_string() })?;
    sink.region(&region, source, changed).map_err(|source| SnapshotError::Sink { region, source })
}
