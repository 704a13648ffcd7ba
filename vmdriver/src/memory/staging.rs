//! Copies of guest memory chunks, which the sink can read while the guest runs.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use sustain_store::RegionSource;

use super::page_set::{CHUNK_BYTES, PageSet, runs};
use crate::sys::temp_file::nameless_file;

const CHUNK: usize = CHUNK_BYTES as usize;

/// Marks a chunk that is not staged.
const ABSENT: u32 = u32::MAX;

/// Complete copies of some chunks. Beyond a limit they spill to an unlinked file, which is slower but bounds memory
/// use.
///
/// Pages are read with `pread`, at 1.4 to 2 µs each (13 µs per chunk). A copy from a mapping takes 0.8 µs (9) for a
/// page that was mapped before and 4 to 5 µs (17) otherwise, and would allocate the holes in a chunk. For the few
/// pages of a pause, it would gain only about 0.1 ms.
#[derive(Debug)]
pub(crate) struct Staging {
    /// The slot of each chunk of memory, or [`ABSENT`].
    slots: Vec<u32>,
    buffer: Vec<u8>,
    used: usize,
    /// Number of slots in the buffer. Higher slots are in the file.
    buffered_max: usize,
    dir: PathBuf,
    file: Option<File>,
    memory_bytes: u64,
}

impl Staging {
    /// Creates an empty staging area. Data beyond `buffer_bytes_max` spills to a file in `dir`.
    pub(crate) fn new(memory_bytes: u64, buffer_bytes_max: u64, dir: &Path) -> Self {
        let chunks = |bytes: u64| usize::try_from(bytes / CHUNK_BYTES).unwrap_or(usize::MAX);
        Self {
            slots: vec![ABSENT; chunks(memory_bytes)],
            buffer: Vec::new(),
            used: 0,
            buffered_max: chunks(buffer_bytes_max),
            dir: dir.to_owned(),
            file: None,
            memory_bytes,
        }
    }

    /// Discards all chunks, and keeps up to `keep_bytes` of the buffer allocated.
    pub(crate) fn clear(&mut self, keep_bytes: usize) {
        self.slots.fill(ABSENT);
        self.used = 0;
        self.file = None;
        if self.buffer.len() > keep_bytes {
            self.buffer.truncate(keep_bytes / CHUNK * CHUNK);
            self.buffer.shrink_to_fit();
        }
    }

    /// Allocates and touches space for this many more chunks, so that copies during the pause cause no page faults.
    pub(crate) fn reserve(&mut self, chunks: u64) {
        let slots = self.used.saturating_add(usize::try_from(chunks).unwrap_or(usize::MAX));
        let bytes = slots.min(self.buffered_max) * CHUNK;
        if bytes > self.buffer.len() {
            // Fill with a non-zero value, because the allocator provides zeros lazily.
            self.buffer.resize(bytes, 0xff);
        }
    }

    /// Copies these pages. A chunk that is not staged yet is copied in full.
    pub(crate) fn stage(&mut self, memory: &File, pages: &PageSet) -> io::Result<()> {
        for (chunk, mask) in pages.chunks() {
            let position = usize::try_from(chunk).unwrap_or(usize::MAX);
            let Some(slot) = self.slots.get_mut(position) else {
                return Err(io::Error::other(format!("the memory has no chunk {chunk}")));
            };
            let (is_new, at) = (*slot == ABSENT, chunk * CHUNK_BYTES);
            if is_new {
                *slot = u32::try_from(self.used).map_err(io::Error::other)?;
                self.used += 1;
            }
            let slot = *slot as usize;
            let full = std::iter::once(0..CHUNK_BYTES).filter(|_| is_new);
            let pages = runs(mask).filter(|_| !is_new);
            for run in full.chain(pages) {
                self.copy(memory, at, slot, run)?;
            }
        }
        Ok(())
    }

    /// Copies part of the chunk at offset `at` to its slot.
    fn copy(&mut self, memory: &File, at: u64, slot: usize, part: Range<u64>) -> io::Result<()> {
        let (from, to) = (part.start as usize, part.end as usize);
        if slot < self.buffered_max {
            let start = slot * CHUNK;
            if self.buffer.len() < start + CHUNK {
                self.buffer.resize(start + CHUNK, 0xff);
            }
            return memory.read_exact_at(&mut self.buffer[start + from..start + to], at + part.start);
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
        let position = usize::try_from(offset / CHUNK_BYTES).unwrap_or(usize::MAX);
        let within = offset % CHUNK_BYTES;
        let missing = || io::Error::other(format!("byte {offset} of the memory was not staged"));
        let slot = self.slots.get(position).filter(|slot| **slot != ABSENT).ok_or_else(missing)?;
        let slot = *slot as usize;
        if slot >= self.buffered_max {
            let file = self.file.as_ref().ok_or_else(missing)?;
            return file.read_exact_at(buf, self.file_offset(slot) + within);
        }
        let start = slot * CHUNK + within as usize;
        buf.copy_from_slice(self.buffer.get(start..start + buf.len()).ok_or_else(missing)?);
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
    use crate::memory::page_set::PAGE_BYTES;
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
        staging.reserve(1);
        staging
            .stage(&memory, &pages(&[CHUNK_BYTES + 5..CHUNK_BYTES + 6, 2 * CHUNK_BYTES..2 * CHUNK_BYTES + 1]))
            .unwrap();
        assert_eq!(staging.used, 2);
        let mut copy = vec![0; 2 * CHUNK];
        staging.read_at(CHUNK_BYTES, &mut copy).unwrap();
        assert!(copy.iter().all(|byte| *byte == 1));

        memory.write_all_at(&[2; CHUNK], CHUNK_BYTES).unwrap();
        staging.stage(&memory, &pages(&[CHUNK_BYTES + PAGE_BYTES..CHUNK_BYTES + 2 * PAGE_BYTES])).unwrap();
        staging.read_at(CHUNK_BYTES, &mut copy).unwrap();
        let twos: Vec<usize> = (0..copy.len()).filter(|at| copy[*at] == 2).collect();
        assert_eq!(twos, (PAGE_BYTES as usize..2 * PAGE_BYTES as usize).collect::<Vec<_>>());
        assert_eq!(staging.used, 2);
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
        assert_eq!((staging.used, staging.buffer.len()), (0, CHUNK));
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
            staging.reserve(100);
            compare(&staging);
        }
        // One page of a buffered chunk and one of a spilled chunk.
        for at in [CHUNK_BYTES + 2 * PAGE_BYTES, 9 * CHUNK_BYTES + 5 * PAGE_BYTES] {
            memory.write_all_at(b"changed", at).unwrap();
            staging.stage(&memory, &pages(&[at..at + 1])).unwrap();
            compare(&staging);
        }
        assert_eq!(staging.buffer.len(), 3 * CHUNK);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "the file is unlinked");
    }
}
