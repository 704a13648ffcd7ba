//! Chooses what a disk evicts. A cursor sweeps the disk, so that each search continues the one before.

use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use sustain_proto::limits::CHUNK_BYTES;

use super::ranges::union;
use super::storage::layer::paths;
use super::storage::lazy::CACHE;
use super::storage::stack::LOWER;
use crate::limits::{
    BULK_LAYER_BYTES_MIN, BULK_RUN_BYTES_MIN, EVICTED_RANGES_MAX, EVICTION_WINDOW_BYTES, EVICTION_WINDOWS_MAX,
};

const CHUNK: u64 = CHUNK_BYTES as u64;

/// The space that the lowest layer and the cache in this directory occupy, and an image that the node may free.
pub(super) fn occupied_bytes(dir: &Path, image: Option<&Path>) -> u64 {
    let files = [paths(dir, LOWER).1, paths(dir, CACHE).1];
    let all = files.iter().map(|file| file.as_path()).chain(image);
    all.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.blocks() * 512).sum()
}

/// The bulk data of a frozen layer. It is evicted instead of being folded, if its snapshot is stored in time.
#[derive(Debug)]
pub(super) struct Bulk {
    pub(super) layer: u64,
    /// Ascending ranges of whole chunks.
    pub(super) ranges: Vec<Range<u64>>,
    pub(super) is_stored: bool,
}

impl Bulk {
    /// Finds the bulk data among the ranges in which a layer has data.
    pub(super) fn of(layer: u64, data: &[Range<u64>]) -> Option<Self> {
        let mut ranges = union(data, &[]);
        for range in &mut ranges {
            *range = range.start.next_multiple_of(CHUNK)..range.end / CHUNK * CHUNK;
        }
        ranges.retain(|range| range.end >= range.start + BULK_RUN_BYTES_MIN);
        ranges.truncate(EVICTED_RANGES_MAX);
        if ranges.iter().map(|range| range.end - range.start).sum::<u64>() < BULK_LAYER_BYTES_MIN {
            return None;
        }
        Some(Self { layer, ranges, is_stored: false })
    }
}

/// Ranges of whole chunks, and the space that they occupy.
pub(super) struct Choice {
    pub(super) ranges: Vec<Range<u64>>,
    pub(super) data_bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// The offset at which the next search begins. It is a multiple of the size of a chunk.
    cursor: u64,
}

impl Sweep {
    /// Returns ranges of whole chunks with about `wanted_bytes` of data, as far as one search finds them. `occupied`
    /// lists the data in a range. No chunk that overlaps one of the `unsaved` ranges is chosen.
    pub(super) fn choose(
        &mut self,
        disk_bytes: u64,
        unsaved: &[Range<u64>],
        wanted_bytes: u64,
        occupied: impl Fn(Range<u64>) -> io::Result<Vec<Range<u64>>>,
    ) -> io::Result<Choice> {
        let unsaved = union(unsaved, &[]);
        let is_saved = |chunk: &Range<u64>| {
            let next = unsaved.get(unsaved.partition_point(|range| range.end <= chunk.start));
            next.is_none_or(|range| range.start >= chunk.end)
        };
        let mut chosen: Vec<Range<u64>> = Vec::new();
        let mut found_bytes = 0;
        for _ in 0..disk_bytes.div_ceil(EVICTION_WINDOW_BYTES).min(EVICTION_WINDOWS_MAX) {
            let window =
                self.cursor..disk_bytes.min((self.cursor + 1).next_multiple_of(EVICTION_WINDOW_BYTES));
            for run in occupied(window.clone())? {
                for start in (run.start - run.start % CHUNK..run.end).step_by(CHUNK_BYTES) {
                    let chunk = start..disk_bytes.min(start + CHUNK);
                    if !is_saved(&chunk) {
                        continue;
                    }
                    if found_bytes >= wanted_bytes || chosen.len() >= EVICTED_RANGES_MAX {
                        self.cursor = start;
                        return Ok(Choice { ranges: chosen, data_bytes: found_bytes });
                    }
                    found_bytes += run.end.min(chunk.end) - run.start.max(chunk.start);
                    match chosen.last_mut() {
                        Some(last) if last.contains(&start) || last.end == start => last.end = chunk.end,
                        _ => chosen.push(chunk),
                    }
                }
            }
            self.cursor = if window.end < disk_bytes { window.end } else { 0 };
        }
        Ok(Choice { ranges: chosen, data_bytes: found_bytes })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const DISK_BYTES: u64 = 2 * EVICTION_WINDOW_BYTES + 5 * CHUNK + 512;

    fn ranges() -> impl Strategy<Value = Vec<Range<u64>>> {
        let range =
            (0..DISK_BYTES, 1..20 * CHUNK).prop_map(|(start, bytes)| start..DISK_BYTES.min(start + bytes));
        prop::collection::vec(range, 0..40).prop_map(|ranges| union(&ranges, &[]))
    }

    fn chunks(ranges: &[Range<u64>]) -> std::collections::BTreeSet<u64> {
        ranges.iter().flat_map(|range| range.start / CHUNK..range.end.div_ceil(CHUNK)).collect()
    }

    #[test]
    fn bulk_data_consists_of_the_whole_chunks_of_long_runs() {
        let data = [0..4_096, 8_192..100 * CHUNK, 100 * CHUNK..200 * CHUNK + 4_096, 300 * CHUNK..315 * CHUNK];
        assert_eq!(Bulk::of(1, &data).unwrap().ranges, Vec::from_iter(Some(CHUNK..200 * CHUNK)));
        assert!(Bulk::of(1, &data[..2]).is_none());
    }

    proptest! {
        #[test]
        fn searches_find_every_saved_chunk_with_data_and_no_other(
            data in ranges(),
            unsaved in ranges(),
            wanted_bytes in 4 * CHUNK..DISK_BYTES,
        ) {
            let occupied = |window: Range<u64>| {
                let parts = data.iter().map(|range| range.start.max(window.start)..range.end.min(window.end));
                Ok(parts.filter(|part| !part.is_empty()).collect())
            };
            let mut sweep = Sweep::default();
            let mut chosen = Vec::new();
            for _ in 0..=800 * CHUNK / wanted_bytes + 1 {
                chosen.extend(sweep.choose(DISK_BYTES, &unsaved, wanted_bytes, occupied).unwrap().ranges);
            }
            prop_assert_eq!(chunks(&chosen), &chunks(&data) - &chunks(&unsaved));
            let is_boundary = |offset: u64| offset.is_multiple_of(CHUNK) || offset == DISK_BYTES;
            prop_assert!(chosen.iter().all(|range| is_boundary(range.start) && is_boundary(range.end)));
        }
    }
}
