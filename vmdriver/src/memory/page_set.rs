//! Logic: a sparse bitmap of guest memory pages. Its cost depends on the pages in it, not on the size of the memory.

use std::collections::BTreeMap;
use std::ops::Range;

/// The page size, which is the granularity of write tracking.
pub(crate) const PAGE_BYTES: u64 = 4_096;

/// The chunk size, which is the granularity of the store.
pub(crate) const CHUNK_BYTES: u64 = sustain_proto::limits::CHUNK_BYTES as u64;

/// Pages per chunk, one bit each in a mask.
const CHUNK_PAGES: u64 = CHUNK_BYTES / PAGE_BYTES;

/// Chunks per block of the bitmap: 16 MiB of memory in 512 bytes.
const BLOCK_CHUNKS: u64 = 256;

/// A set of pages. The memory size is a multiple of the chunk size.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PageSet {
    /// The page mask of each chunk, in the blocks that have any page.
    blocks: BTreeMap<u64, [u16; BLOCK_CHUNKS as usize]>,
    pages: u64,
}

impl PageSet {
    /// An empty set for a memory of this size.
    pub(crate) fn empty(bytes: u64) -> Self {
        assert!(
            bytes.is_multiple_of(CHUNK_BYTES),
            "a memory size of {bytes} bytes is not a multiple of the chunk size"
        );
        Self { blocks: BTreeMap::new(), pages: bytes / PAGE_BYTES }
    }

    /// The size of the memory.
    pub(crate) fn bytes(&self) -> u64 {
        self.pages * PAGE_BYTES
    }

    /// Removes all pages.
    pub(crate) fn clear(&mut self) {
        self.blocks.clear();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// Adds all pages.
    pub(crate) fn fill(&mut self) {
        self.insert(0..self.bytes());
    }

    fn block(&mut self, number: u64) -> &mut [u16; BLOCK_CHUNKS as usize] {
        self.blocks.entry(number).or_insert_with(|| [0; BLOCK_CHUNKS as usize])
    }

    /// Adds every page that overlaps this byte range.
    pub(crate) fn insert(&mut self, bytes: Range<u64>) {
        let end = bytes.end.div_ceil(PAGE_BYTES);
        assert!(end <= self.pages, "page {end} of {}", self.pages);
        let mut page = bytes.start / PAGE_BYTES;
        while page < end {
            let first = page / CHUNK_PAGES;
            let masks = &mut self.block(first / BLOCK_CHUNKS)[(first % BLOCK_CHUNKS) as usize..];
            for mask in masks.iter_mut().take((end.div_ceil(CHUNK_PAGES) - first) as usize) {
                let bit = page % CHUNK_PAGES;
                let count = (CHUNK_PAGES - bit).min(end - page);
                *mask |= u16::MAX >> (CHUNK_PAGES - count) << bit;
                page += count;
            }
        }
    }

    /// Removes all pages of the chunk with this number.
    pub(crate) fn remove_chunk(&mut self, chunk: u64) {
        let masks = self.block(chunk / BLOCK_CHUNKS);
        masks[(chunk % BLOCK_CHUNKS) as usize] = 0;
        if masks.iter().all(|mask| *mask == 0) {
            self.blocks.remove(&(chunk / BLOCK_CHUNKS));
        }
    }

    /// Adds all pages of another set of the same size.
    pub(crate) fn join(&mut self, other: &Self) {
        assert_eq!(self.pages, other.pages, "the sets have different sizes");
        for (number, masks) in &other.blocks {
            self.block(*number).iter_mut().zip(masks).for_each(|(mask, more)| *mask |= more);
        }
    }

    /// The number of pages in the set.
    pub(crate) fn pages(&self) -> u64 {
        self.blocks.values().flatten().map(|mask| u64::from(mask.count_ones())).sum()
    }

    /// The chunks that contain pages of the set, ascending, each with a mask of those pages.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = (u64, u16)> + '_ {
        let all = self.blocks.iter().flat_map(|(number, masks)| (number * BLOCK_CHUNKS..).zip(masks));
        all.filter(|(_, mask)| **mask != 0).map(|(chunk, mask)| (chunk, *mask))
    }

    /// The number of chunks that contain pages of the set.
    pub(crate) fn chunk_count(&self) -> u64 {
        self.chunks().count() as u64
    }

    /// The byte ranges of the pages, with adjacent pages merged.
    pub(crate) fn ranges(&self) -> Vec<Range<u64>> {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        for (chunk, mask) in self.chunks() {
            for run in runs(mask) {
                let (start, end) = (chunk * CHUNK_BYTES + run.start, chunk * CHUNK_BYTES + run.end);
                match ranges.last_mut() {
                    Some(last) if last.end == start => last.end = end,
                    _ => ranges.push(start..end),
                }
            }
        }
        ranges
    }
}

/// The runs of pages in a chunk's mask, in bytes from the chunk's start.
pub(crate) fn runs(mask: u16) -> impl Iterator<Item = Range<u64>> {
    let mut rest = u32::from(mask);
    let mut at = 0_u64;
    std::iter::from_fn(move || {
        if rest == 0 {
            return None;
        }
        let skip = rest.trailing_zeros();
        rest >>= skip;
        let count = rest.trailing_ones();
        rest >>= count;
        let start = at + u64::from(skip);
        at = start + u64::from(count);
        Some(start * PAGE_BYTES..at * PAGE_BYTES)
    })
}

#[cfg(test)]
#[expect(clippy::single_range_in_vec_init, reason = "the tests compare lists of ranges")]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const BYTES: u64 = 3 << 20;

    #[test]
    fn a_set_contains_the_inserted_pages() {
        let mut set = PageSet::empty(BYTES);
        assert_eq!((set.pages(), set.ranges()), (0, vec![]));
        set.insert(1..2);
        set.insert(CHUNK_BYTES - 1..CHUNK_BYTES + 1);
        set.insert(5 * CHUNK_BYTES..5 * CHUNK_BYTES);
        set.insert(BYTES - PAGE_BYTES..BYTES);
        assert_eq!(set.pages(), 4);
        assert_eq!(
            set.chunks().collect::<Vec<_>>(),
            [(0, 0x8001), (1, 1), (BYTES / CHUNK_BYTES - 1, 0x8000)]
        );
        assert_eq!(
            set.ranges(),
            [0..PAGE_BYTES, CHUNK_BYTES - PAGE_BYTES..CHUNK_BYTES + PAGE_BYTES, BYTES - PAGE_BYTES..BYTES]
        );
        assert_eq!(set.chunk_count(), 3);
        set.clear();
        assert_eq!(set, PageSet::empty(BYTES));
        set.fill();
        assert_eq!((set.pages(), set.ranges()), (BYTES / PAGE_BYTES, vec![0..BYTES]));
    }

    /// Compares with a `BTreeSet`, over many ranges that cross word boundaries.
    #[test]
    fn ranges_and_unions_agree_with_a_plain_set() {
        let (mut set, mut plain) = (PageSet::empty(BYTES), std::collections::BTreeSet::new());
        let mut rng = StdRng::seed_from_u64(7);
        for _ in 0..200 {
            let start = rng.random_range(0..BYTES);
            let end = (start + rng.random_range(0..200 << 10)).min(BYTES);
            let mut one = PageSet::empty(BYTES);
            one.insert(start..end);
            set.join(&one);
            plain.extend(start / PAGE_BYTES..end.div_ceil(PAGE_BYTES));
            assert_eq!(set.pages(), plain.len() as u64);
            if plain.len() as u64 * 2 > BYTES / PAGE_BYTES {
                set.clear();
                plain.clear();
            }
        }
        let chunks: std::collections::BTreeSet<u64> = plain.iter().map(|page| page / CHUNK_PAGES).collect();
        assert!(set.chunks().map(|(chunk, _)| chunk).eq(chunks));
    }

    #[test]
    fn a_set_of_the_largest_memory_holds_only_the_blocks_of_its_pages() {
        let (bytes, edge) = (crate::limits::MEMORY_BYTES_MAX, 7 * BLOCK_CHUNKS * CHUNK_BYTES);
        let mut set = PageSet::empty(bytes);
        set.insert(edge - 1..edge + CHUNK_BYTES + 1);
        set.insert(bytes - 1..bytes);
        assert_eq!((set.pages(), set.blocks.len()), (19, 3));
        assert_eq!(
            set.ranges(),
            [edge - PAGE_BYTES..edge + CHUNK_BYTES + PAGE_BYTES, bytes - PAGE_BYTES..bytes]
        );
    }

    #[test]
    fn the_runs_of_a_mask_are_its_pages() {
        for mask in 0..=u16::MAX {
            let mut found = 0_u32;
            for run in runs(mask) {
                assert!(run.start < run.end && run.end <= CHUNK_BYTES, "{mask:x}");
                for page in run.start / PAGE_BYTES..run.end / PAGE_BYTES {
                    found |= 1 << page;
                }
            }
            assert_eq!(found, u32::from(mask));
        }
        assert_eq!(runs(0b1110_0000_0000_0110).count(), 2);
    }
}
