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
//!
//! A small change is staged entirely in the pause, which lasts as long as QEMU saves the devices anyway. In a quick
//! series of small snapshots, the scan in the pause is the only one, and chunks stay staged from one to the next. That
//! scan protects nothing; see [`OpenPages`].

use std::fs::File;
use std::io;

use std::ops::Range;

use std::path::Path;
use std::time::Instant;

use sustain_proto::RegionName;
use sustain_store::RegionSource;

use super::open_pages::OpenPages;
use super::page_set::{CHUNK_BYTES, PAGE_BYTES, PageSet};
use super::portion::Portion;
use super::sampler::Sampler;
use super::staging::Staging;
use super::tracking::Tracker;
use crate::driver::throttle_control::MemorySample;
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
    /// The chunks that the last cut has carried, if no scan has followed it.
    carried: Vec<u64>,
    route: Route,
    /// Whether the current snapshot began soon after the previous one.
    is_frequent: bool,
    /// The most of the staging buffer that stays allocated after the current snapshot.
    kept_bytes: usize,
    /// The most that the current snapshot leaves to its pause.
    small_bytes_max: u64,
    /// The end of the last snapshot's pause, if it succeeded. Only then has every scanned page of the staged chunks
    /// been copied.
    resumed_at: Option<Instant>,
    /// Whether the last snapshot was small enough to be copied in its pause.
    was_small: bool,
    /// See [`GuestMemory::expect_few_changes`].
    has_few_changes: bool,
    sampler: Sampler,
    open: OpenPages,
}

/// What a snapshot does before its pause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Route {
    Nothing,
    Scan,
    PreCopy,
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
            carried: Vec::new(),
            route: Route::PreCopy,
            is_frequent: false,
            kept_bytes: 0,
            small_bytes_max: limits::PAUSE_COPY_BYTES_MAX,
            resumed_at: None,
            was_small: false,
            has_few_changes: false,
            sampler: Sampler::new(bytes),
            open: OpenPages::new(bytes),
        }
    }

    /// Records that the last snapshot is stored.
    pub(crate) fn committed(&mut self) {
        // Scans happen only during snapshots, so `unsaved` has not grown since.
        if std::mem::take(&mut self.taken) {
            self.unsaved.clear();
        }
        for chunk in self.carried.drain(..) {
            self.unsaved.remove_chunk(chunk);
        }
    }

    /// Protects the pages that the last pause has left open, or with `may_keep` leaves a few so. Clients do not wait
    /// for this call, because it follows [`GuestMemory::committed`].
    pub(crate) fn review_open_pages(&mut self, may_keep: bool) {
        // Only after a successful snapshot do the staged chunks equal what the sink has.
        if !self.open.awaits_review() || self.resumed_at.is_none() {
            return;
        }
        let reviewed =
            self.open.review(may_keep && self.is_frequent, &mut *self.tracker, &self.staging, &self.file);
        if let Err(error) = reviewed {
            tracing::debug!(%error, "cannot protect the guest's pages, so the next snapshot reads all of them");
            self.unsaved.fill();
        }
        self.sampler.include(&self.open.rewritten);
        self.trim_staging();
    }

    /// The number of pages that the guest can write without a page fault.
    pub(crate) const fn open_pages(&self) -> u64 {
        self.open.count
    }

    /// Frees the staged chunks, unless the next snapshot will probably use them.
    fn trim_staging(&mut self) {
        // Half of the buffer is left for new chunks, which would otherwise spill to a file.
        let half = limits::staging_bytes_max(self.unsaved.bytes()) / CHUNK_BYTES / 2;
        let cached_max = limits::STAGING_CACHED_CHUNKS_MAX.min(half as usize);
        if !self.is_frequent || self.staging.chunks() > cached_max {
            self.release();
        }
    }

    /// Forgets the last snapshot or cut, and frees the chunks that it has left staged.
    pub(crate) fn end_series(&mut self) {
        self.taken = false;
        self.carried.clear();
        if self.resumed_at.take().is_some() {
            self.kept_bytes = 0;
            self.release();
        }
    }

    /// Passes a region of zeros to the sink, from which every page in use differs.
    pub(crate) fn offer_blank(&mut self, sink: &mut dyn SnapshotSink) -> Result<(), SnapshotError> {
        let failed = |source| SnapshotError::MemoryFile { doing: "find the memory in use", source };
        self.scan()?;
        let used = self.tracker.source().data_ranges().map_err(failed)?;
        self.unsaved.clear();
        for range in used {
            self.unsaved.insert(range);
        }
        offer(sink, REGION_RAM, &Portion::copy(self.tracker.source(), &[]).map_err(failed)?, None)
    }

    /// Passes unsaved chunks of about this size to the sink. The next scan reports the pages that are torn.
    pub(crate) fn offer_portion(
        &mut self,
        bytes: u64,
        sink: &mut dyn SnapshotSink,
    ) -> Result<(), SnapshotError> {
        let count = bytes.div_ceil(CHUNK_BYTES) as usize;
        self.carried = self.unsaved.chunks().take(count).map(|(chunk, _)| chunk).collect();
        let portion = Portion::copy(self.tracker.source(), &self.carried)
            .map_err(|source| SnapshotError::MemoryFile { doing: "copy the guest's memory", source })?;
        offer(sink, REGION_RAM, &portion, Some(&portion.ranges()))
    }

    /// The size of the unsaved pages. It looks for new ones only when at most `few_bytes` are left, so that cuts carry
    /// the memory in passes.
    pub(crate) fn unsaved_bytes(&mut self, few_bytes: u64) -> Result<u64, SnapshotError> {
        if self.unsaved.pages() * PAGE_BYTES <= few_bytes {
            self.end_series();
            self.scan()?;
        }
        Ok(self.unsaved.pages() * PAGE_BYTES)
    }

    fn scan(&mut self) -> Result<(), SnapshotError> {
        self.scan_by(|tracker, written| tracker.scan(written))
    }

    fn scan_by(
        &mut self,
        scan: fn(&mut dyn Tracker, &mut PageSet) -> io::Result<()>,
    ) -> Result<(), SnapshotError> {
        self.scanned.clear();
        self.carried.clear();
        self.open.complete_scan(&mut self.scanned);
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
        now: Instant,
        sink: &mut dyn SnapshotSink,
    ) -> Result<(), SnapshotError> {
        self.taken = false;
        let resumed_at = self.resumed_at.take();
        let is_within = |gap| resumed_at.is_some_and(|at| now < at + gap);
        self.is_frequent = is_within(if self.has_few_changes {
            limits::CHECKPOINT_GAP_CACHED
        } else {
            limits::SNAPSHOT_GAP_CACHED
        });
        self.kept_bytes = if is_within(limits::SNAPSHOT_GAP_IDLE) { limits::STAGING_KEPT_BYTES } else { 0 };
        let is_soon = is_within(limits::SNAPSHOT_GAP_SHORT);
        self.small_bytes_max =
            if is_soon { limits::SERIES_COPY_BYTES_MAX } else { limits::PAUSE_COPY_BYTES_MAX };
        if resumed_at.is_none() {
            self.release();
        }
        if scope == SnapshotScope::Whole {
            self.unsaved.fill();
        }
        let has_few_changes = std::mem::take(&mut self.has_few_changes) && !self.tracker.is_stable();
        if (has_few_changes || (is_soon && self.was_small)) && self.unsaved.is_empty() {
            self.route = Route::Nothing;
            return Ok(());
        }
        self.scan()?;
        if self.tracker.is_stable() || (scope == SnapshotScope::Changes && self.is_small()) {
            self.route = Route::Scan;
            return Ok(());
        }
        self.route = Route::PreCopy;
        self.pre_copy(scope, sink)
    }

    fn is_small(&self) -> bool {
        self.staging.cost_bytes(&self.unsaved) <= self.small_bytes_max
    }

    fn pre_copy(&mut self, scope: SnapshotScope, sink: &mut dyn SnapshotSink) -> Result<(), SnapshotError> {
        let staged_max = limits::staging_bytes_max(self.unsaved.bytes()) / CHUNK_BYTES;
        self.scanned.clone_from(&self.unsaved);
        if scope == SnapshotScope::Whole
            || self.scanned.chunk_count() + self.staging.chunks() as u64 > staged_max
        {
            // Pages that go directly to the sink would be missing from chunks that are still staged, and others must
            // not spill to a file because of them.
            self.release();
        }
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
        self.staging.clear(self.kept_bytes);
    }

    /// Copies the remaining dirty pages while the guest is paused.
    pub(crate) fn in_pause(&mut self) -> Result<(), SnapshotError> {
        self.sampler.restart();
        self.scan_by(|tracker, written| tracker.scan_paused(written))?;
        self.was_small = self.route != Route::PreCopy && self.is_small();
        if self.tracker.is_stable() {
            return Ok(());
        }
        if self.route == Route::Nothing {
            self.open.leave(&self.scanned);
        }
        if self.route != Route::PreCopy {
            self.scanned.clone_from(&self.unsaved);
        }
        self.stage_scanned()
    }

    /// Passes the remaining data to the sink after the guest has resumed.
    pub(crate) fn after_pause(
        &mut self,
        scope: SnapshotScope,
        resumed_at: Instant,
        sink: &mut dyn SnapshotSink,
    ) -> Result<(), SnapshotError> {
        if !self.tracker.is_stable() {
            // Even if nothing is staged: a region that the sink never sees would be missing from the snapshot.
            offer(sink, REGION_RAM, &self.staging, Some(&self.staged.ranges()))?;
            self.staged.clear();
            if !self.open.awaits_review() {
                self.trim_staging();
            }
        } else if scope == SnapshotScope::Whole {
            offer(sink, REGION_RAM, self.tracker.source(), None)?;
        } else {
            offer(sink, REGION_RAM, self.tracker.source(), Some(&self.unsaved.ranges()))?;
        }
        (self.taken, self.resumed_at) = (true, Some(resumed_at));
        Ok(())
    }

    /// Reads some of the pages that were written since the last scan, and leaves them for the next one to report.
    /// With the number of page faults since that scan, it first looks for pages that the previous sample lacked.
    pub(crate) fn sample(&mut self, faults: Option<u64>) -> Option<MemorySample> {
        if let Some(faults) = faults {
            self.sampler.scan(&mut *self.tracker, faults + self.open.count).ok()?;
        }
        if self.tracker.is_stable() { None } else { self.sampler.read(&self.file).ok() }
    }

    /// Lets the next snapshot do all of its work in the pause, because the guest is known to have written little.
    pub(crate) const fn expect_few_changes(&mut self) {
        self.has_few_changes = true;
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

#[cfg(test)]
mod tests {
    use std::error::Error;
    use std::os::unix::fs::FileExt;
    use std::sync::Arc;

    use parking_lot::Mutex;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use sustain_store::FileSource;

    use super::*;
    use crate::memory::page_set::PAGE_BYTES;
    use crate::sys::memory_file;

    /// More chunks than can be staged. Only the first word of each page is written.
    const BYTES: u64 = 128 << 20;

    struct Guest {
        file: File,
        words: Vec<u64>,
        written: PageSet,
        is_paused: bool,
        scans: u32,
        rng: StdRng,
    }

    impl Guest {
        fn write(&mut self, page: u64) {
            self.words[page as usize] += 1;
            self.file.write_all_at(&self.words[page as usize].to_le_bytes(), page * PAGE_BYTES).unwrap();
            self.written.insert(page * PAGE_BYTES..(page + 1) * PAGE_BYTES);
        }

        /// Writes to a few hot chunks.
        fn run(&mut self) {
            for _ in 0..if self.is_paused { 0 } else { 5 } {
                let page = self.rng.random_range(0..100);
                self.write(page);
            }
        }
    }

    /// The guest runs on after each scan.
    struct Tracking(Arc<Mutex<Guest>>, FileSource);

    impl Tracker for Tracking {
        fn scan(&mut self, written: &mut PageSet) -> io::Result<()> {
            self.scan_paused(written)?;
            let mut guest = self.0.lock();
            guest.written.clear();
            guest.run();
            Ok(())
        }

        fn protect(&mut self, _: &PageSet, written: &mut PageSet) -> io::Result<()> {
            self.0.lock().run();
            self.scan(written)
        }

        fn scan_paused(&mut self, written: &mut PageSet) -> io::Result<()> {
            let mut guest = self.0.lock();
            guest.scans += 1;
            written.join(&guest.written);
            Ok(())
        }

        fn source(&self) -> &dyn RegionSource {
            &self.1
        }

        fn is_stable(&self) -> bool {
            false
        }
    }

    /// The pages' words, as read in units of a page or a chunk.
    struct Words(Vec<u64>, u64);

    impl SnapshotSink for Words {
        fn region(
            &mut self,
            _: &RegionName,
            source: &dyn RegionSource,
            changed: Option<&[Range<u64>]>,
        ) -> Result<(), Box<dyn Error + Send + Sync>> {
            for range in changed.unwrap_or(std::slice::from_ref(&(0..BYTES))) {
                let units = range.start / self.1 * self.1..range.end.next_multiple_of(self.1);
                for at in units.step_by(PAGE_BYTES as usize) {
                    let mut word = [0; 8];
                    source.read_at(at, &mut word)?;
                    self.0[(at / PAGE_BYTES) as usize] = u64::from_le_bytes(word);
                }
            }
            Ok(())
        }
    }

    fn tracked_guest(dir: &Path) -> (Arc<Mutex<Guest>>, GuestMemory) {
        let file = memory_file::create_sized("test", BYTES).unwrap();
        let guest = Arc::new(Mutex::new(Guest {
            file: file.try_clone().unwrap(),
            words: vec![0; (BYTES / PAGE_BYTES) as usize],
            written: PageSet::empty(BYTES),
            is_paused: false,
            scans: 0,
            rng: StdRng::seed_from_u64(8),
        }));
        let tracker = Tracking(Arc::clone(&guest), FileSource::from_file(file.try_clone().unwrap()).unwrap());
        (guest, GuestMemory::new(file, Box::new(tracker), PageSet::empty(BYTES), dir))
    }

    #[test]
    fn rare_snapshots_do_not_keep_their_buffer() {
        let dir = tempfile::tempdir().unwrap();
        let (guest, mut memory) = tracked_guest(dir.path());
        let mut sink = Words(guest.lock().words.clone(), PAGE_BYTES);
        let mut now = Instant::now();
        for (gap, is_kept) in [(limits::SNAPSHOT_GAP_CACHED, true), (limits::SNAPSHOT_GAP_IDLE, false)] {
            for _ in 0..3 {
                now += gap;
                (0..200).for_each(|chunk| guest.lock().write(chunk * 16));
                memory.before_pause(SnapshotScope::Changes, now, &mut sink).unwrap();
                memory.in_pause().unwrap();
                memory.after_pause(SnapshotScope::Changes, now, &mut sink).unwrap();
                memory.committed();
            }
            assert_eq!(memory.staging.allocated_chunks() >= 200, is_kept);
        }
    }

    #[test]
    fn every_route_passes_the_memory_as_of_the_pause() {
        let dir = tempfile::tempdir().unwrap();
        let (guest, mut memory) = tracked_guest(dir.path());
        let mut stored = guest.lock().words.clone();
        let mut rng = StdRng::seed_from_u64(7);
        let (mut now, mut scans) = (Instant::now(), Vec::new());
        for number in 0..300 {
            now += limits::SNAPSHOT_GAP_SHORT / if rng.random_ratio(1, 8) { 1 } else { 2 };
            guest.lock().run();
            if number % 50 == 49 {
                // A burst that is staged before the pause, or one that goes directly to the sink.
                now += limits::SNAPSHOT_GAP_CACHED;
                (0..if number % 100 == 49 { 100 } else { 1_100 })
                    .for_each(|chunk| guest.lock().write(chunk * 16));
            }
            let scope = if number % 120 == 70 { SnapshotScope::Whole } else { SnapshotScope::Changes };
            let mut sink = Words(stored.clone(), if rng.random() { PAGE_BYTES } else { CHUNK_BYTES });
            if number % 7 == 3 {
                memory.expect_few_changes();
            }
            guest.lock().scans = 0;
            memory.before_pause(scope, now, &mut sink).unwrap();
            if rng.random_ratio(1, 15) {
                // The guest cannot be paused.
                continue;
            }
            guest.lock().is_paused = true;
            memory.in_pause().unwrap();
            let expected = guest.lock().words.clone();
            guest.lock().is_paused = false;
            guest.lock().run();
            memory.after_pause(scope, now, &mut sink).unwrap();
            assert!(sink.0 == expected, "snapshot {number}, {:?}", memory.route);
            scans.push(guest.lock().scans);
            if rng.random_ratio(7, 8) {
                memory.committed();
                memory.review_open_pages(rng.random());
                stored = sink.0;
            }
        }
        let count = |wanted| scans.iter().filter(|scans| **scans == wanted).count();
        assert!(count(1) > 100 && count(2) > 20 && count(3) > 0 && count(4) > 0, "{scans:?}");
    }
}
