//! Collects the pages that a VM reports as changed. The overlay is untouched until the capture is complete.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use sustain_proto::RegionName;
use sustain_proto::limits::CHUNK_BYTES;
use sustain_store::RegionSource;

use super::overlay::{CHUNK, Overlay};
use super::page_index::{Sample, hash_of_page};
use super::zeroed::{Zeroed, ZeroedRange};
use crate::entry::Hash;
use crate::limits::{
    CHECKPOINT_2_BYTES_MAX, CHECKPOINT_BYTES_MAX, PAGE_BYTES, SMALL_REGION_BYTES_MAX, UNSAVED_CHUNKS_MAX,
};

pub(super) const PAGE: u64 = PAGE_BYTES as u64;
pub(super) const CHUNK_PAGES: u64 = CHUNK / PAGE;

/// Why a change is not logged.
#[derive(Debug, thiserror::Error)]
pub enum CaptureError {
    /// It is too large, or changes the set of regions. It must be committed as a snapshot.
    #[error("the change does not fit into a checkpoint")]
    NeedsSnapshot,
    /// A region cannot be read, or the checkpoint cannot be compressed.
    #[error("cannot capture the change")]
    Io(#[from] io::Error),
}

#[derive(Debug, Default)]
pub(super) struct CapturedRegion {
    pub(super) bytes: u64,
    /// Each page's offset in the capture's buffer.
    pub(super) pages: BTreeMap<u64, usize>,
    /// The chunks that the overlay lacks. Their captured pages may be newer.
    pub(super) fresh: BTreeMap<u64, Vec<u8>>,
    /// The overlay's chunks that have captured pages. It may evict them before the capture is complete.
    pub(super) cached: BTreeMap<u64, Arc<Vec<u8>>>,
    /// The hashes of pages that the guest has read.
    pub(super) read: BTreeMap<u64, (Hash, Sample)>,
    /// The pages come from a stream of writes, without their chunks.
    pub(super) is_streamed: bool,
}

/// A checkpoint that is being taken.
#[derive(Debug, Default)]
pub struct Capture {
    pub(super) regions: BTreeMap<RegionName, CapturedRegion>,
    pub(super) buffer: Vec<u8>,
    pub(super) zeroed: Zeroed,
    /// The chunks that this capture adds to the overlay's unsaved ones, at most.
    added: usize,
    /// How many it may add, once that is known.
    room: Option<usize>,
}

/// Reads as much of the buffer as the region has, and fills the rest with zeros.
fn read_padded(source: &dyn RegionSource, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
    let bytes = source.bytes().saturating_sub(offset).min(buffer.len() as u64);
    let (inside, beyond) = buffer.split_at_mut(bytes as usize);
    beyond.fill(0);
    if inside.is_empty() { Ok(()) } else { source.read_at(offset, inside) }
}

/// Divides a range of pages into its parts in each chunk.
pub(super) fn split_at_chunks(pages: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let chunks = pages.start / CHUNK_PAGES..pages.end.div_ceil(CHUNK_PAGES);
    chunks
        .map(move |chunk| pages.start.max(chunk * CHUNK_PAGES)..pages.end.min((chunk + 1) * CHUNK_PAGES))
        .filter(|run| !run.is_empty())
}

impl Capture {
    /// Copies the pages that overlap these byte ranges, or without them all of a small region. If a page is passed
    /// more than once, the last version wins. The chunks that overlap the ranges must be readable.
    ///
    /// # Errors
    /// If the change is too large, or cannot be read.
    pub fn add(
        &mut self,
        overlay: &Overlay,
        name: &RegionName,
        source: &dyn RegionSource,
        changed: Option<&[Range<u64>]>,
    ) -> Result<(), CaptureError> {
        let (known, bytes) = (overlay.regions.get(name).ok_or(CaptureError::NeedsSnapshot)?, source.bytes());
        let all = 0..bytes.next_multiple_of(CHUNK);
        let ranges = match changed {
            Some(ranges) if bytes == known.bytes => ranges,
            None if bytes.max(known.bytes) <= SMALL_REGION_BYTES_MAX => std::slice::from_ref(&all),
            _ => return Err(CaptureError::NeedsSnapshot),
        };
        let pages = |range: &Range<u64>| range.start / PAGE..range.end.min(all.end).div_ceil(PAGE);
        let ranges = || ranges.iter().filter(|range| !range.is_empty()).map(pages);
        let count: u64 = ranges().map(|pages| pages.end.saturating_sub(pages.start)).sum();
        let bytes_max = if overlay.index.is_some() { CHECKPOINT_2_BYTES_MAX } else { CHECKPOINT_BYTES_MAX };
        if count.saturating_mul(PAGE) > bytes_max.saturating_sub(self.buffer.len()) as u64 {
            return Err(CaptureError::NeedsSnapshot);
        }
        self.buffer.reserve(count as usize * PAGE_BYTES);
        let room =
            *self.room.get_or_insert_with(|| UNSAVED_CHUNKS_MAX.saturating_sub(overlay.unsaved_chunks()));
        let region = self.regions.entry(name.clone()).or_default();
        match changed {
            None => *region = CapturedRegion::default(),
            Some(_) if region.bytes != bytes && !region.pages.is_empty() => {
                return Err(CaptureError::NeedsSnapshot);
            }
            Some(_) => {}
        }
        region.bytes = bytes;
        let mut previous = None;
        for run in ranges().flat_map(split_at_chunks) {
            let position = run.start / CHUNK_PAGES;
            let cached = known.chunks.get(&position);
            if previous.replace(position) != Some(position)
                && !cached.is_some_and(|it| overlay.is_unsaved(it))
            {
                self.added += 1;
            }
            if self.added > room {
                return Err(CaptureError::NeedsSnapshot);
            }
            if let Some(chunk) = cached {
                region.cached.entry(position).or_insert_with(|| chunk.bytes.clone());
            } else if let Entry::Vacant(place) = region.fresh.entry(position) {
                let mut chunk = vec![0; CHUNK_BYTES];
                read_padded(source, position * CHUNK, &mut chunk)?;
                place.insert(chunk);
            }
            let at = self.buffer.len();
            self.buffer.resize(at + (run.end - run.start) as usize * PAGE_BYTES, 0);
            read_padded(source, run.start * PAGE, &mut self.buffer[at..])?;
            region.pages.extend(run.zip((at..).step_by(PAGE_BYTES)));
        }
        Ok(())
    }

    /// A capture in which no region has changed.
    #[must_use]
    pub fn unchanged(overlay: &Overlay) -> Self {
        let mut capture = Self::default();
        for (name, region) in &overlay.regions {
            capture
                .regions
                .insert(name.clone(), CapturedRegion { bytes: region.bytes, ..Default::default() });
        }
        capture
    }

    /// The chunks that it changes for the first time since the last snapshot.
    #[must_use]
    pub const fn added_chunks(&self) -> usize {
        self.added
    }

    /// Takes a region's changes from a stream of writes: first the `zeroed` ranges of pages, and then `pages`. If the
    /// overlay allows copies, each zeroed page counts like a written one.
    pub fn add_writes(
        &mut self,
        overlay: &Overlay,
        name: &RegionName,
        pages: &BTreeMap<u64, Vec<u8>>,
        zeroed: &[Range<u64>],
    ) -> Result<(), CaptureError> {
        let known = overlay.regions.get(name).ok_or(CaptureError::NeedsSnapshot)?;
        let page_count = known.bytes.div_ceil(PAGE);
        let is_valid = pages.iter().all(|(page, bytes)| *page < page_count && bytes.len() == PAGE_BYTES)
            && zeroed.iter().all(|range| range.start < range.end && range.end <= page_count);
        if !is_valid {
            return Err(CaptureError::NeedsSnapshot);
        }
        // A plaintext cannot have both zeroed ranges and copies.
        let (ranges, zero_pages) =
            if overlay.index.is_none() { (zeroed, &[][..]) } else { (&[][..], zeroed) };
        let number = overlay.regions.range(..name).count();
        for range in ranges {
            let page_count = range.end - range.start;
            self.zeroed.0.push(ZeroedRange { region: number, first_page: range.start, page_count });
        }
        let count = pages.len() as u64 + zero_pages.iter().map(|range| range.end - range.start).sum::<u64>();
        if !self.zeroed.fits() || count > CHECKPOINT_BYTES_MAX.saturating_sub(self.buffer.len()) as u64 / PAGE
        {
            return Err(CaptureError::NeedsSnapshot);
        }
        self.buffer.reserve(count as usize * PAGE_BYTES);
        let mut region =
            CapturedRegion { bytes: known.bytes, is_streamed: true, ..CapturedRegion::default() };
        for page in zero_pages.iter().cloned().flatten().chain(pages.keys().copied()) {
            let Entry::Vacant(place) = region.pages.entry(page) else { continue };
            let at = *place.insert(self.buffer.len());
            if let Some(bytes) = pages.get(&page) {
                self.buffer.extend_from_slice(&bytes[..(known.bytes - page * PAGE).min(PAGE) as usize]);
            }
            self.buffer.resize(at + PAGE_BYTES, 0);
        }
        // A replay also loads the chunks that a range covers in part.
        let edges =
            ranges.iter().flat_map(|range| [range.start, range.end]).filter(|page| page % CHUNK_PAGES != 0);
        let mut chunks: Vec<u64> =
            region.pages.keys().copied().chain(edges).map(|page| page / CHUNK_PAGES).collect();
        chunks.sort_unstable();
        chunks.dedup();
        self.added += chunks.iter().filter(|position| !known.streamed.has(**position)).count();
        if self.added + overlay.unsaved_chunks() > UNSAVED_CHUNKS_MAX {
            return Err(CaptureError::NeedsSnapshot);
        }
        self.regions.insert(name.clone(), region);
        Ok(())
    }

    /// Hashes the pages of a captured region that the guest has read, so that their copies in its memory are found.
    /// Pages that cannot be read are left out, which only makes the checkpoint larger.
    pub fn add_reads(&mut self, name: &RegionName, source: &dyn RegionSource, ranges: &[Range<u64>]) {
        let Some(region) = self.regions.get_mut(name) else { return };
        let mut buffer = vec![0; CHUNK_BYTES];
        for range in ranges {
            let end = range.end.min(source.bytes()) / PAGE;
            for first in (range.start.div_ceil(PAGE)..end).step_by(CHUNK_PAGES as usize) {
                let pages = &mut buffer[..(end - first).min(CHUNK_PAGES) as usize * PAGE_BYTES];
                if source.read_at(first * PAGE, pages).is_err() {
                    return;
                }
                let hashes = pages
                    .as_chunks::<PAGE_BYTES>()
                    .0
                    .iter()
                    .map(|page| (hash_of_page(page), Sample::of(page)));
                region.read.extend((first..).zip(hashes));
            }
        }
    }
}
