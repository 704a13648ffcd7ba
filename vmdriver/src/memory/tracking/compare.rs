//! The fallback tracker, which compares all guest memory with a copy.
//!
//! Readers get the copy, never live memory. Otherwise a page could change from A to B after a scan, be stored as B,
//! and change back to A, and the next scan would miss the difference.
//!
//! Both sides are compared in place, because a scan of all used memory is part of every pause. Holes in guest memory
//! are skipped, and the copy is anonymous memory, where reading an unwritten page allocates nothing.

use std::fs::File;
use std::io;
use std::num::NonZero;
use std::ops::Range;
use std::thread;

use memmap2::{Advice, MmapMut, MmapOptions};
use sustain_store::{FileSource, RegionSource};

use super::Tracker;
use crate::limits::COMPARE_THREADS_MAX;
use crate::memory::mapping::Mapping;
use crate::memory::page_set::{CHUNK_BYTES, PAGE_BYTES, PageSet, runs};
use crate::memory::region_bytes::read_slice;

const PAGE: usize = PAGE_BYTES as usize;

/// Guest memory and its copy. The copy starts as zeros, so the first scan reports every non-zero page.
#[derive(Debug)]
pub(crate) struct CompareTracker {
    /// Used only to find the holes.
    file: FileSource,
    memory: Mapping,
    copy: MmapMut,
    /// The pages that were allocated at any scan so far. Elsewhere both memory and copy are zero.
    allocated: PageSet,
    threads: usize,
}

impl CompareTracker {
    pub(crate) fn new(file: &File) -> io::Result<Self> {
        let memory = Mapping::new(file)?;
        let file = FileSource::from_file(file.try_clone()?)?;
        let bytes = usize::try_from(file.bytes()).map_err(io::Error::other)?;
        let copy = MmapOptions::new().len(bytes).no_reserve_swap().map_anon()?;
        // Huge pages would fill the copy's holes, and children do not need it. Neither hint affects correctness.
        for advice in [Advice::NoHugePage, Advice::DontFork] {
            let _ = copy.advise(advice);
        }
        let threads = thread::available_parallelism().map_or(1, NonZero::get).min(COMPARE_THREADS_MAX);
        Ok(Self { allocated: PageSet::empty(file.bytes()), file, memory, copy, threads })
    }
}

/// Compares the masked pages of these chunks and updates `copy`, which starts at offset `start`. Returns the offsets
/// of the pages that changed.
fn compare(memory: &Mapping, chunks: &[(u64, u16)], start: usize, copy: &mut [u8]) -> io::Result<Vec<u64>> {
    let mut changed = Vec::new();
    for (chunk, mask) in chunks {
        for offset in runs(*mask).flat_map(|run| run.step_by(PAGE)).map(|at| chunk * CHUNK_BYTES + at) {
            let at = offset as usize;
            let page = &mut copy[at - start..][..PAGE];
            if !memory.equals(at, page)? {
                memory.read(at, page)?;
                changed.push(offset);
            }
        }
    }
    Ok(changed)
}

impl Tracker for CompareTracker {
    fn scan(&mut self, written: &mut PageSet) -> io::Result<()> {
        for range in self.file.data_ranges()? {
            self.allocated.insert(range);
        }
        let chunks: Vec<_> = self.allocated.chunks().collect();
        let per_thread = chunks.len().div_ceil(self.threads).max(1);
        let (memory, mut rest) = (&self.memory, &mut self.copy[..]);
        let results: Vec<_> = thread::scope(|scope| {
            let mut threads = Vec::new();
            // The chunks are ascending, so each thread takes the end of the remaining copy.
            for part in chunks.chunks(per_thread).rev() {
                let start = (part[0].0 * CHUNK_BYTES) as usize;
                let (before, copy) = std::mem::take(&mut rest).split_at_mut(start);
                rest = before;
                threads.push(scope.spawn(move || compare(memory, part, start, copy)));
            }
            threads.into_iter().map(thread::ScopedJoinHandle::join).collect()
        });
        for result in results {
            for offset in result.map_err(|_| io::Error::other("a memory comparison thread panicked"))?? {
                written.insert(offset..offset + PAGE_BYTES);
            }
        }
        Ok(())
    }

    fn source(&self) -> &dyn RegionSource {
        self
    }

    fn is_stable(&self) -> bool {
        true
    }
}

impl RegionSource for CompareTracker {
    fn bytes(&self) -> u64 {
        self.allocated.bytes()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        read_slice(&self.copy, offset, buf)
    }

    fn data_ranges(&self) -> io::Result<Vec<Range<u64>>> {
        Ok(self.allocated.ranges())
    }
}

#[cfg(test)]
#[expect(clippy::single_range_in_vec_init, reason = "the tests compare lists of ranges")]
mod tests {
    use std::os::unix::fs::{FileExt, MetadataExt};
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::sys::memory_file;

    const BYTES: u64 = 4 << 20;

    fn scan(tracker: &mut CompareTracker) -> PageSet {
        let mut found = PageSet::empty(BYTES);
        tracker.scan(&mut found).unwrap();
        found
    }

    #[test]
    fn a_scan_finds_changes_and_only_scans_update_the_source() {
        let memory = memory_file::create_sized("test", BYTES).unwrap();
        memory.write_all_at(&[1; 9_000], 100).unwrap();
        let mut tracker = CompareTracker::new(&memory).unwrap();
        assert_eq!(scan(&mut tracker).ranges(), [0..3 * PAGE_BYTES]);
        assert_eq!(scan(&mut tracker).pages(), 0);
        memory.write_all_at(&[2], BYTES - 1).unwrap();
        memory.write_all_at(&[1, 1], 100).unwrap();
        let read = |tracker: &CompareTracker, at| {
            let mut byte = [0];
            tracker.source().read_at(at, &mut byte).unwrap();
            byte[0]
        };
        assert_eq!(read(&tracker, BYTES - 1), 0);
        let found = scan(&mut tracker);
        assert_eq!((found.pages(), found.ranges()), (1, vec![BYTES - PAGE_BYTES..BYTES]));
        assert_eq!(read(&tracker, BYTES - 1), 2);
        // A value that is changed and restored between scans is unchanged. Zeroing is a change.
        memory.write_all_at(&[3], 200).unwrap();
        memory.write_all_at(&[1], 200).unwrap();
        assert_eq!(scan(&mut tracker).pages(), 0);
        memory.write_all_at(&[0; 9_000], 100).unwrap();
        assert_eq!(scan(&mut tracker).pages(), 3);
        assert_eq!(read(&tracker, 200), 0);
    }

    #[test]
    fn every_chunk_is_compared_with_any_number_of_threads() {
        for threads in [1, 2, 3, 64, 65] {
            let memory = memory_file::create_sized("test", BYTES).unwrap();
            let mut tracker = CompareTracker::new(&memory).unwrap();
            tracker.threads = threads;
            for chunk in 0..BYTES / CHUNK_BYTES {
                memory.write_all_at(b"x", chunk * CHUNK_BYTES + chunk).unwrap();
            }
            assert_eq!(scan(&mut tracker).chunk_count(), BYTES / CHUNK_BYTES, "{threads} threads");
            assert_eq!(scan(&mut tracker).pages(), 0);
        }
    }

    #[test]
    fn a_scan_allocates_no_holes_and_the_source_reports_all_data() {
        let memory = memory_file::create_sized("test", BYTES).unwrap();
        for at in [PAGE_BYTES, 3 * PAGE_BYTES, 9 * CHUNK_BYTES + 5] {
            memory.write_all_at(b"x", at).unwrap();
        }
        let blocks = memory.metadata().unwrap().blocks();
        let mut tracker = CompareTracker::new(&memory).unwrap();
        assert_eq!(scan(&mut tracker).pages(), 3);
        assert_eq!(scan(&mut tracker).pages(), 0);
        assert_eq!(memory.metadata().unwrap().blocks(), blocks);

        let (mut expected, mut found) = (vec![0; BYTES as usize], vec![0; BYTES as usize]);
        memory.read_exact_at(&mut expected, 0).unwrap();
        for range in tracker.source().data_ranges().unwrap() {
            tracker
                .source()
                .read_at(range.start, &mut found[range.start as usize..range.end as usize])
                .unwrap();
        }
        assert!(found == expected);
    }

    #[test]
    fn a_scan_after_concurrent_writes_leaves_an_exact_copy() {
        let memory = memory_file::create_sized("test", BYTES).unwrap();
        let mut tracker = CompareTracker::new(&memory).unwrap();
        let done = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                for round in 0..2_000_u64 {
                    memory.write_all_at(&[round as u8; 6_000], round * 77_777 % (BYTES - 6_000)).unwrap();
                }
                done.store(true, Ordering::SeqCst);
            });
            while !done.load(Ordering::SeqCst) {
                scan(&mut tracker);
            }
        });
        scan(&mut tracker);
        let mut expected = vec![0; BYTES as usize];
        memory.read_exact_at(&mut expected, 0).unwrap();
        assert!(tracker.copy[..] == expected[..]);
    }
}
