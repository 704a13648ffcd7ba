//! Logic: finds the pages of other regions that a checkpoint contains at an offset that is no page boundary.
//!
//! A file that the guest sends passes through its socket buffers and the gateway's saved output, behind headers of any
//! length. In log format 2, a checkpoint leaves such an *excerpt* out and names its source.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use sustain_proto::{RegionName, bounded};

use super::copies::PAGES_MAX;
use super::page_index::{PageIndex, Place, hash_of_page};
use crate::limits::{EXCERPT_BYTES_MIN, EXCERPT_MISSES_MAX, EXCERPT_SKIP_PAGES_MAX, PAGE_BYTES};

/// How a region holds a stream of bytes: in blocks, each of which begins with a header that is no part of the stream.
#[derive(Debug, Clone, Copy)]
pub(super) struct Framing {
    header_bytes: usize,
    data_bytes: usize,
}

impl Framing {
    pub(super) fn of(region: &RegionName) -> Self {
        if region.as_str() == "network" {
            Self { header_bytes: 4, data_bytes: 508 }
        } else {
            Self { header_bytes: 0, data_bytes: PAGE_BYTES }
        }
    }

    /// The parts of a page that belong to the stream.
    pub(super) fn parts(self) -> impl Iterator<Item = Range<usize>> {
        let starts = (self.header_bytes..PAGE_BYTES).step_by(self.header_bytes + self.data_bytes);
        starts.map(move |start| start..start + self.data_bytes)
    }

    /// The offset in the stream at which a page begins.
    pub(super) const fn offset_of(self, page: u64) -> u64 {
        page * (PAGE_BYTES / (self.header_bytes + self.data_bytes) * self.data_bytes) as u64
    }
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Excerpt {
    /// The position of its region in the order of the regions' names, and its offset in that region's stream.
    pub(super) region: usize,
    pub(super) offset: u64,
    pub(super) piece: Piece,
}

/// A part of a page.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Piece {
    pub(super) source: Place,
    pub(super) start: usize,
    pub(super) bytes: usize,
}

impl Excerpt {
    const fn end(&self) -> u64 {
        self.offset.saturating_add(self.piece.bytes as u64)
    }

    const fn is_valid(&self) -> bool {
        let Piece { source, start, bytes } = self.piece;
        source.region != self.region
            && bytes >= EXCERPT_BYTES_MIN
            && start.saturating_add(bytes) <= PAGE_BYTES
    }
}

/// A part of a page that an excerpt covers.
pub(super) struct Covered {
    pub(super) range: Range<usize>,
    pub(super) source: Place,
    pub(super) source_offset: usize,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Excerpts(
    #[serde(deserialize_with = "bounded::list::<_, _, PAGES_MAX>")] pub(super) Vec<Excerpt>,
);

impl Excerpts {
    /// The bytes that valid excerpts supply.
    pub(super) fn bytes(&self) -> usize {
        self.0.iter().map(|excerpt| excerpt.piece.bytes).sum()
    }

    /// Whether the excerpts ascend without overlapping, and are parts of pages in other regions.
    pub(super) fn is_valid(&self) -> bool {
        self.0.is_sorted_by(|one, next| (one.region, one.end()) <= (next.region, next.offset))
            && self.0.iter().all(Excerpt::is_valid)
    }

    /// The ascending parts of a page that valid excerpts cover.
    pub(super) fn covering(&self, place: Place, framing: Framing) -> Vec<Covered> {
        let mut covered = Vec::new();
        let mut start = framing.offset_of(place.page);
        for part in framing.parts() {
            let end = start + part.len() as u64;
            let first = self.0.partition_point(|it| (it.region, it.end()) <= (place.region, start));
            for excerpt in
                self.0[first..].iter().take_while(|it| (it.region, it.offset) < (place.region, end))
            {
                let from = excerpt.offset.max(start);
                let to = excerpt.end().min(end);
                covered.push(Covered {
                    range: part.start + (from - start) as usize..part.start + (to - start) as usize,
                    source: excerpt.piece.source,
                    source_offset: excerpt.piece.start + (from - excerpt.offset) as usize,
                });
            }
            start = end;
        }
        covered
    }
}

/// The parts of a page that are not covered, which the checkpoint stores.
pub(super) fn uncovered(covered: &[Covered]) -> impl Iterator<Item = Range<usize>> {
    let starts = [0].into_iter().chain(covered.iter().map(|part| part.range.end));
    let ends = covered.iter().map(|part| part.range.start).chain([PAGE_BYTES]);
    starts.zip(ends).map(|(start, end)| start..end)
}

/// Finds indexed pages of other regions in a part of this region's stream, and returns their offsets in that part.
///
/// Most new data has none, so the search skips further ahead after each page of offsets in which it finds nothing.
pub(super) fn search(stream: &[u8], region: usize, index: &PageIndex) -> Vec<(usize, Place)> {
    let source_at = |at: usize| index.find_outside(&hash_of_page(stream.get(at..at + PAGE_BYTES)?), region);
    let mut found: Vec<(usize, Place)> = Vec::new();
    let mut next = 0;
    let mut misses = 0;
    while next + PAGE_BYTES <= stream.len() {
        let windows = (next..).zip(stream[next..].windows(PAGE_BYTES).take(PAGE_BYTES));
        let mut candidates = windows.filter(|(_, window)| index.may_have(window)).take(EXCERPT_MISSES_MAX);
        let Some((mut at, _)) = candidates.find(|(at, _)| source_at(*at).is_some()) else {
            misses += 1;
            next += PAGE_BYTES * misses.min(EXCERPT_SKIP_PAGES_MAX);
            continue;
        };
        let floor = found.last().map_or(0, |(last, _)| last + PAGE_BYTES);
        while at >= floor + PAGE_BYTES && source_at(at - PAGE_BYTES).is_some() {
            at -= PAGE_BYTES;
        }
        while let Some(source) = source_at(at) {
            found.push((at, source));
            at += PAGE_BYTES;
        }
        next = at;
        misses = 0;
    }
    found
}
