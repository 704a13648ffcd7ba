//! Samples the pages that a running guest has written since its last snapshot.
//!
//! A scan of all page tables takes milliseconds, so the sampler scans only the areas in which the guest has recently
//! written. It scans everything when those do not explain the number of page faults.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::page_set::{CHUNK_BYTES, PAGE_BYTES, PageSet};
use super::tracking::Tracker;
use crate::driver::throttle_control::MemorySample;
use crate::limits::SAMPLED_PAGES_MAX;

/// The size of an area: the largest block of Linux's page allocator.
const AREA_BYTES: u64 = 4 << 20;

/// The number of snapshots for which an area counts as recently written.
const RECENT_SNAPSHOTS: u64 = 256;

/// The unexplained page faults that call for a scan of everything.
const UNEXPLAINED_PAGES_MAX: u64 = 32;

/// Multiples of this number, which is 2^64 divided by the golden ratio, spread evenly over any run of pages.
const GOLDEN_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

pub(super) struct Sampler {
    written: PageSet,
    /// The recently written areas, each with the number of the snapshot after which it was last so.
    areas: BTreeMap<u64, u64>,
    snapshots: u64,
    /// The page faults since the last snapshot that were no writes of the guest, as of the last scan of everything.
    other_faults: u64,
}

impl Sampler {
    pub(super) fn new(memory_bytes: u64) -> Self {
        Self { written: PageSet::empty(memory_bytes), areas: BTreeMap::new(), snapshots: 0, other_faults: 0 }
    }

    /// Begins anew, because a snapshot has taken all pages.
    pub(super) fn restart(&mut self) {
        self.written.clear();
        self.other_faults = 0;
        self.snapshots += 1;
        self.areas.retain(|_, snapshot| *snapshot + RECENT_SNAPSHOTS >= self.snapshots);
    }

    /// Adds written pages that no scan finds.
    pub(super) fn include(&mut self, pages: &PageSet) {
        self.written.join(pages);
    }

    /// Finds the written pages of a guest that has had this many page faults since the last snapshot.
    pub(super) fn scan(&mut self, tracker: &mut dyn Tracker, faults: u64) -> io::Result<()> {
        let memory_bytes = self.written.bytes();
        let range_of = |area: &u64| area * AREA_BYTES..memory_bytes.min((area + 1) * AREA_BYTES);
        let recent: Vec<_> = self.areas.keys().map(range_of).collect();
        tracker.peek(&recent, &mut self.written)?;
        if faults > self.written.pages() + self.other_faults + UNEXPLAINED_PAGES_MAX {
            // A tracker that can peek protects no page in this scan.
            tracker.scan_paused(&mut self.written)?;
            self.other_faults = faults.saturating_sub(self.written.pages());
        }
        for (chunk, _) in self.written.chunks() {
            self.areas.insert(chunk * CHUNK_BYTES / AREA_BYTES, self.snapshots);
        }
        Ok(())
    }

    /// Reads some of the pages that the scans have found. The choice depends only on a page's number, so two samples
    /// differ by the guest's work and not by chance.
    pub(super) fn read(&self, memory: &File) -> io::Result<MemorySample> {
        let weight = self.written.pages().div_ceil(SAMPLED_PAGES_MAX * 3 / 4).next_power_of_two();
        let is_chosen = |offset: &u64| (offset / PAGE_BYTES).wrapping_mul(GOLDEN_STEP) <= u64::MAX / weight;
        let offsets = self.written.ranges().into_iter().flat_map(|range| range.step_by(PAGE_BYTES as usize));
        let mut pages = Vec::new();
        for offset in offsets.filter(is_chosen).take(SAMPLED_PAGES_MAX as usize) {
            let mut page = vec![0; PAGE_BYTES as usize];
            memory.read_exact_at(&mut page, offset)?;
            pages.push((offset, page));
        }
        Ok(MemorySample { weight, pages, chunks: self.written.chunk_count() })
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use sustain_store::RegionSource;

    use super::*;

    /// A guest that has written these ranges, each within one area.
    #[derive(Default)]
    struct Written {
        ranges: Vec<Range<u64>>,
        scanned_bytes: u64,
    }

    impl Tracker for Written {
        fn scan(&mut self, _: &mut PageSet) -> io::Result<()> {
            panic!("a sample must not protect pages");
        }

        fn peek(&mut self, within: &[Range<u64>], written: &mut PageSet) -> io::Result<()> {
            for area in within {
                self.scanned_bytes += area.end - area.start;
                for range in self.ranges.iter().filter(|range| area.contains(&range.start)) {
                    written.insert(range.clone());
                }
            }
            Ok(())
        }

        fn scan_paused(&mut self, written: &mut PageSet) -> io::Result<()> {
            self.peek(std::slice::from_ref(&(0..written.bytes())), written)
        }

        fn source(&self) -> &dyn RegionSource {
            panic!("a sample reads the memory file");
        }

        fn is_stable(&self) -> bool {
            false
        }
    }

    #[test]
    fn everything_is_scanned_only_when_the_guest_writes_in_a_new_area() {
        const MEMORY_BYTES: u64 = 16 * AREA_BYTES;
        let memory = tempfile::tempfile().unwrap();
        memory.set_len(MEMORY_BYTES).unwrap();
        let mut sampler = Sampler::new(MEMORY_BYTES);
        let mut guest = Written::default();
        let steps =
            [(0, MEMORY_BYTES), (AREA_BYTES / 2, AREA_BYTES), (9 * AREA_BYTES, AREA_BYTES + MEMORY_BYTES)];
        for (start, scanned_bytes) in steps {
            guest.ranges.push(start..start + 500 * PAGE_BYTES);
            let pages = 500 * guest.ranges.len() as u64;
            sampler.scan(&mut guest, pages).unwrap();
            assert_eq!(std::mem::take(&mut guest.scanned_bytes), scanned_bytes);
            let sample = sampler.read(&memory).unwrap();
            assert!((sample.weight * sample.pages.len() as u64).abs_diff(pages) < pages / 10);
        }
    }
}
