//! The fallback tracker, which compares all guest memory with a copy.
//!
//! Readers get the copy, never live memory. Otherwise a page could change from A to B after a scan, be stored as B,
//! and change back to A, and the next scan would miss the difference.

use std::fs::File;
use std::io;
use std::num::NonZero;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::thread;

use sustain_store::{FileSource, RegionSource};

use super::Tracker;
use crate::limits::COMPARE_THREADS_MAX;
use crate::memory::page_set::{CHUNK_BYTES, PAGE_BYTES, PageSet};
use crate::sys::memory_file;

const CHUNK: usize = CHUNK_BYTES as usize;
const PAGE: usize = PAGE_BYTES as usize;

/// Guest memory and its copy. The copy starts as zeros, so the first scan reports every non-zero page.
#[derive(Debug)]
pub(crate) struct CompareTracker {
    memory: FileSource,
    copy: File,
    source: FileSource,
    threads: usize,
}

impl CompareTracker {
    pub(crate) fn new(memory: &File) -> io::Result<Self> {
        let memory = FileSource::from_file(memory.try_clone()?)?;
        let copy = memory_file::create_sized("sustain-copy", memory.bytes())?;
        let source = FileSource::from_file(copy.try_clone()?)?;
        let threads = thread::available_parallelism().map_or(1, NonZero::get).min(COMPARE_THREADS_MAX);
        Ok(Self { memory, copy, source, threads })
    }

    /// The chunks that are allocated. Elsewhere both memory and copy are zero: allocated pages are never freed,
    /// because no VM has a balloon device.
    fn filled_chunks(&self) -> io::Result<Vec<u64>> {
        let mut filled = PageSet::empty(self.memory.bytes());
        for range in self.memory.data_ranges()? {
            filled.insert(range);
        }
        Ok(filled.chunks().map(|(chunk, _)| chunk).collect())
    }

    /// Compares these chunks and updates their copies.
    fn compare(&self, chunks: &[u64]) -> io::Result<Vec<Range<u64>>> {
        let mut changed = Vec::new();
        let (mut new, mut old) = (vec![0; CHUNK], vec![0; CHUNK]);
        for chunk in chunks {
            let at = chunk * CHUNK_BYTES;
            self.memory.read_at(at, &mut new)?;
            self.copy.read_exact_at(&mut old, at)?;
            if new == old {
                continue;
            }
            let pages = new.chunks(PAGE).zip(old.chunks(PAGE));
            for (offset, (new, old)) in (at..).step_by(PAGE).zip(pages) {
                if new != old {
                    self.copy.write_all_at(new, offset)?;
                    changed.push(offset..offset + PAGE_BYTES);
                }
            }
        }
        Ok(changed)
    }
}

impl Tracker for CompareTracker {
    fn scan(&mut self, written: &mut PageSet) -> io::Result<()> {
        let chunks = self.filled_chunks()?;
        let part = chunks.len().div_ceil(self.threads).max(1);
        let this = &*self;
        let results: Vec<_> = thread::scope(|scope| {
            let threads: Vec<_> =
                chunks.chunks(part).map(|part| scope.spawn(move || this.compare(part))).collect();
            threads.into_iter().map(thread::ScopedJoinHandle::join).collect()
        });
        for result in results {
            let changed = result.map_err(|_| io::Error::other("a memory comparison thread panicked"))??;
            for range in changed {
                written.insert(range);
            }
        }
        Ok(())
    }

    fn source(&self) -> &dyn RegionSource {
        &self.source
    }

    fn is_stable(&self) -> bool {
        true
    }
}

#[cfg(test)]
#[expect(clippy::single_range_in_vec_init, reason = "the tests compare lists of ranges")]
mod tests {
    use super::*;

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
        assert_eq!(scan(&mut tracker).chunk_ranges(), [0..CHUNK_BYTES]);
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
        assert_eq!((found.pages(), found.chunk_ranges()), (1, vec![BYTES - CHUNK_BYTES..BYTES]));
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
            assert_eq!(scan(&mut tracker).chunk_ranges(), [0..BYTES], "{threads} threads");
            assert_eq!(scan(&mut tracker).pages(), 0);
        }
    }
}
