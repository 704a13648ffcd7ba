//! Copies of guest memory chunks, which the sink can read while the guest runs.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use memmap2::{Advice, MmapMut};
use sustain_store::RegionSource;

use super::page_set::{CHUNK_BYTES, PAGE_BYTES, PageSet, runs};
use crate::sys::temp_file::nameless_file;

const CHUNK: usize = CHUNK_BYTES as usize;

/// Slots per segment of the buffer: one huge page.
const SEGMENT_SLOTS: usize = 32;

/// Complete copies of some chunks. Beyond a limit they spill to an unlinked file, which is slower but bounds memory
/// use.
///
/// Pages are read with `pread`, at 1.4 to 2 µs each (13 µs per chunk). A copy from a mapping takes 0.8 µs (9) for a
/// page that was mapped before and 4 to 5 µs (17) otherwise, and would allocate the holes in a chunk. For the few
/// pages of a pause, it would gain only about 0.1 ms.
#[derive(Debug)]
pub(crate) struct Staging {
    /// The slot of each staged chunk. Slots are numbered in the order of their first use.
    slots: HashMap<u64, usize>,
    /// The buffer. Its segments are mappings, because the allocator would not return freed ones to the system.
    segments: Vec<MmapMut>,
    /// The slots that the previous snapshot used.
    used_before: usize,
    /// Number of slots in the buffer. Higher slots are in the file.
    buffered_max: usize,
    dir: PathBuf,
    file: Option<File>,
    memory_bytes: u64,
}

impl Staging {
    /// Creates an empty staging area. Data beyond `buffer_bytes_max` spills to a file in `dir`.
    pub(crate) fn new(memory_bytes: u64, buffer_bytes_max: u64, dir: &Path) -> Self {
        Self {
            slots: HashMap::new(),
            segments: Vec::new(),
            used_before: 0,
            buffered_max: (buffer_bytes_max / CHUNK_BYTES) as usize,
            dir: dir.to_owned(),
            file: None,
            memory_bytes,
        }
    }

    /// Discards all chunks. As much of the buffer stays allocated as both of the last two snapshots used, up to
    /// `keep_bytes`, so a steady load allocates little and a burst is not kept.
    pub(crate) fn clear(&mut self, keep_bytes: usize) {
        let used = self.slots.len();
        let kept = used.min(std::mem::replace(&mut self.used_before, used)).min(keep_bytes / CHUNK);
        self.segments.truncate(kept.div_ceil(SEGMENT_SLOTS) + 1);
        self.slots = HashMap::with_capacity(kept);
        self.file = None;
    }

    /// Allocates and touches space for this many more chunks, so that copies during the pause cause no page faults.
    pub(crate) fn reserve(&mut self, chunks: u64) -> io::Result<()> {
        self.slots.reserve(chunks as usize);
        self.allocate((self.slots.len() + chunks as usize).min(self.buffered_max))
    }

    fn allocate(&mut self, slots: usize) -> io::Result<()> {
        while self.segments.len() * SEGMENT_SLOTS < slots {
            let mut segment = MmapMut::map_anon(SEGMENT_SLOTS * CHUNK)?;
            // Only a hint.
            let _ = segment.advise(Advice::HugePage);
            segment.iter_mut().step_by(PAGE_BYTES as usize).for_each(|byte| *byte = 1);
            self.segments.push(segment);
        }
        Ok(())
    }

    /// The number of chunks for which the buffer has room.
    #[cfg(test)]
    pub(super) fn allocated_chunks(&self) -> usize {
        self.segments.len() * SEGMENT_SLOTS
    }

    /// The number of staged chunks.
    pub(crate) fn chunks(&self) -> usize {
        self.slots.len()
    }

    /// The number of bytes that [`Staging::stage`] would copy.
    pub(crate) fn cost_bytes(&self, pages: &PageSet) -> u64 {
        let cost = |(chunk, mask): (u64, u16)| {
            if self.slots.contains_key(&chunk) {
                u64::from(mask.count_ones()) * PAGE_BYTES
            } else {
                CHUNK_BYTES
            }
        };
        pages.chunks().map(cost).sum()
    }

    /// Copies these pages. A chunk that is not staged yet is copied in full.
    pub(crate) fn stage(&mut self, memory: &File, pages: &PageSet) -> io::Result<()> {
        for (chunk, mask) in pages.chunks() {
            let next = self.slots.len();
            let slot = *self.slots.entry(chunk).or_insert(next);
            let (is_new, at) = (slot == next, chunk * CHUNK_BYTES);
            let full = std::iter::once(0..CHUNK_BYTES).filter(|_| is_new);
            let pages = runs(mask).filter(|_| !is_new);
            for run in full.chain(pages) {
                self.copy(memory, at, slot, run)?;
            }
        }
        Ok(())
    }

    /// Divides pages into those that equal their staged copies, and the others.
    pub(crate) fn compare(&self, memory: &File, pages: &PageSet) -> io::Result<(PageSet, PageSet)> {
        let mut equal = PageSet::empty(self.memory_bytes);
        let mut others = PageSet::empty(self.memory_bytes);
        let mut buffer = vec![0; CHUNK];
        for (chunk, mask) in pages.chunks() {
            let staged = self.buffered(chunk);
            for run in runs(mask) {
                let start = chunk * CHUNK_BYTES;
                memory.read_exact_at(&mut buffer[run.start as usize..run.end as usize], start + run.start)?;
                for at in run.step_by(PAGE_BYTES as usize) {
                    let page = at as usize..(at + PAGE_BYTES) as usize;
                    let is_equal = staged.is_some_and(|staged| staged[page.clone()] == buffer[page]);
                    let set = if is_equal { &mut equal } else { &mut others };
                    set.insert(start + at..start + at + PAGE_BYTES);
                }
            }
        }
        Ok((equal, others))
    }

    /// The copy of a chunk, unless it is absent or has spilled to the file.
    fn buffered(&self, chunk: u64) -> Option<&[u8]> {
        let slot = *self.slots.get(&chunk).filter(|slot| **slot < self.buffered_max)?;
        Some(&self.segments.get(slot / SEGMENT_SLOTS)?[slot % SEGMENT_SLOTS * CHUNK..][..CHUNK])
    }

    /// Copies part of the chunk at offset `at` to its slot.
    fn copy(&mut self, memory: &File, at: u64, slot: usize, part: Range<u64>) -> io::Result<()> {
        let (from, to) = (part.start as usize, part.end as usize);
        if slot < self.buffered_max {
            self.allocate(slot + 1)?;
            let chunk = &mut self.segments[slot / SEGMENT_SLOTS][slot % SEGMENT_SLOTS * CHUNK..];
            return memory.read_exact_at(&mut chunk[from..to], at + part.start);
        }
        let mut bytes = vec![0; to - from];
        memory.read_exact_at(&mut bytes, at + part.start)?;
        let file = match self.file.take() {
            Some(file) => file,
            None => nameless_file(&self.dir)?,
        };
        let written = file.write_all_at(&bytes, self.file_offset(slot) + part.start);
        self.file = Some(file);
        written
    }

    fn file_offset(&self, slot: usize) -> u64 {
        (slot - self.buffered_max) as u64 * CHUNK_BYTES
    }

    /// Reads from one staged chunk. The range must not cross a chunk boundary.
    fn read_within(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let within = offset % CHUNK_BYTES;
        let missing = || io::Error::other(format!("byte {offset} of the memory was not staged"));
        let slot = *self.slots.get(&(offset / CHUNK_BYTES)).ok_or_else(missing)?;
        if slot >= self.buffered_max {
            let file = self.file.as_ref().ok_or_else(missing)?;
            return file.read_exact_at(buf, self.file_offset(slot) + within);
        }
        let segment = self.segments.get(slot / SEGMENT_SLOTS).ok_or_else(missing)?;
        buf.copy_from_slice(&segment[slot % SEGMENT_SLOTS * CHUNK + within as usize..][..buf.len()]);
        Ok(())
    }
}

impl RegionSource for Staging {
    fn bytes(&self) -> u64 {
        self.memory_bytes
    }

    /// Fails on chunks that were not staged, so that a reader never gets invented data.
    fn read_at(&self, mut offset: u64, mut buf: &mut [u8]) -> io::Result<()> {
        while !buf.is_empty() {
            let rest = CHUNK - (offset % CHUNK_BYTES) as usize;
            let (now, later) = buf.split_at_mut(rest.min(buf.len()));
            self.read_within(offset, now)?;
            (buf, offset) = (later, offset + now.len() as u64);
        }
        Ok(())
    }
}

#[cfg(test)]
#[expect(clippy::single_range_in_vec_init, reason = "the tests compare lists of ranges")]
mod tests {
    use super::*;
    use crate::sys::memory_file;

    const BYTES: u64 = 1 << 20;

    fn pages(ranges: &[std::ops::Range<u64>]) -> PageSet {
        let mut set = PageSet::empty(BYTES);
        ranges.iter().for_each(|range| set.insert(range.clone()));
        set
    }

    #[test]
    fn a_chunk_is_staged_in_full_once_and_then_page_by_page() {
        let memory = memory_file::create_sized("test", BYTES).unwrap();
        memory.write_all_at(&[1; 3 * CHUNK], 0).unwrap();
        let mut staging = Staging::new(BYTES, BYTES, Path::new("/nowhere"));
        staging.reserve(1).unwrap();
        staging
            .stage(&memory, &pages(&[CHUNK_BYTES + 5..CHUNK_BYTES + 6, 2 * CHUNK_BYTES..2 * CHUNK_BYTES + 1]))
            .unwrap();
        assert_eq!(staging.slots.len(), 2);
        let mut copy = vec![0; 2 * CHUNK];
        staging.read_at(CHUNK_BYTES, &mut copy).unwrap();
        assert!(copy.iter().all(|byte| *byte == 1));

        memory.write_all_at(&[2; CHUNK], CHUNK_BYTES).unwrap();
        staging.stage(&memory, &pages(&[CHUNK_BYTES + PAGE_BYTES..CHUNK_BYTES + 2 * PAGE_BYTES])).unwrap();
        staging.read_at(CHUNK_BYTES, &mut copy).unwrap();
        let twos: Vec<usize> = (0..copy.len()).filter(|at| copy[*at] == 2).collect();
        assert_eq!(twos, (PAGE_BYTES as usize..2 * PAGE_BYTES as usize).collect::<Vec<_>>());
        assert_eq!(staging.slots.len(), 2);
    }

    #[test]
    fn reading_an_unstaged_chunk_fails() {
        let memory = memory_file::create_sized("test", BYTES).unwrap();
        let mut staging = Staging::new(BYTES, BYTES, Path::new("/nowhere"));
        staging.stage(&memory, &pages(&[0..1])).unwrap();
        let mut two = [0; 2];
        staging.read_at(CHUNK_BYTES - 2, &mut two).unwrap();
        assert!(staging.read_at(CHUNK_BYTES - 1, &mut two).is_err());
        assert!(staging.read_at(BYTES, &mut two).is_err());
        staging.clear(CHUNK);
        assert!(staging.read_at(0, &mut two).is_err());
        assert_eq!((staging.slots.len(), staging.segments.len()), (0, 1));
    }

    #[test]
    fn the_buffer_is_kept_for_a_steady_load_but_not_after_a_burst() {
        let bytes = crate::limits::MEMORY_BYTES_MAX;
        let memory = memory_file::create_sized("test", bytes).unwrap();
        let mut staging = Staging::new(bytes, 1 << 30, Path::new("/nowhere"));
        let kept = [8, 8, 40, 1, 1].map(|mib| {
            let mut pages = PageSet::empty(bytes);
            pages.insert(bytes - (mib << 20)..bytes);
            staging.stage(&memory, &pages).unwrap();
            staging.clear(64 << 20);
            staging.segments.iter().map(|segment| segment.len() >> 20).sum::<usize>()
        });
        assert_eq!(kept, [2, 8, 10, 4, 4]);
    }

    #[test]
    fn chunks_beyond_the_buffer_spill_to_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let memory = memory_file::create_sized("test", BYTES).unwrap();
        let fill = |add: u64| {
            for page in 0..BYTES / PAGE_BYTES {
                memory.write_all_at(&(page * 7 + add).to_le_bytes(), page * PAGE_BYTES).unwrap();
            }
        };
        let compare = |staging: &Staging| {
            let (mut copy, mut all) = (vec![0; BYTES as usize], vec![0; BYTES as usize]);
            staging.read_at(0, &mut copy).unwrap();
            memory.read_exact_at(&mut all, 0).unwrap();
            assert!(copy == all);
        };
        let mut staging = Staging::new(BYTES, 3 * CHUNK_BYTES, dir.path());
        let mut all = PageSet::empty(BYTES);
        all.fill();
        for add in 0..2 {
            fill(add);
            staging.stage(&memory, &all).unwrap();
            staging.reserve(100).unwrap();
            compare(&staging);
        }
        // One page of a buffered chunk and one of a spilled chunk.
        for at in [CHUNK_BYTES + 2 * PAGE_BYTES, 9 * CHUNK_BYTES + 5 * PAGE_BYTES] {
            memory.write_all_at(b"changed", at).unwrap();
            staging.stage(&memory, &pages(&[at..at + 1])).unwrap();
            compare(&staging);
        }
        assert_eq!(staging.file.as_ref().unwrap().metadata().unwrap().len(), BYTES - 3 * CHUNK_BYTES);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "the file is unlinked");
    }
}
