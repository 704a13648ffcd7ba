//! The pages that a replay has changed without loading their chunks. Scattered writes then cost a takeover only their
//! own size, and no read of the snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::{fmt, io};

use sustain_store::RegionSource;

use crate::limits::PAGE_BYTES;

const PAGE: u64 = PAGE_BYTES as u64;
const CHUNK_PAGES: u64 = sustain_proto::limits::CHUNK_BYTES as u64 / PAGE;

/// A region of the restored snapshot. It stays readable until a later snapshot has the pages.
pub type SharedRegion = Arc<dyn RegionSource + Send>;

#[derive(Clone)]
pub(super) struct LoosePages {
    snapshot: SharedRegion,
    pages: BTreeMap<u64, Vec<u8>>,
    /// The number of the checkpoint that last changed any.
    pub(super) changed: u64,
}

impl fmt::Debug for LoosePages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoosePages").field("count", &self.pages.len()).finish_non_exhaustive()
    }
}

impl LoosePages {
    pub(super) const fn new(snapshot: SharedRegion) -> Self {
        Self { snapshot, pages: BTreeMap::new(), changed: 0 }
    }

    /// Returns a page for a change by this checkpoint. Only with `is_read` does it have its present contents.
    pub(super) fn change(&mut self, page: u64, is_read: bool, checkpoint: u64) -> io::Result<&mut [u8]> {
        self.changed = checkpoint;
        let is_missing = is_read && !self.pages.contains_key(&page);
        let bytes = self.pages.entry(page).or_insert_with(|| vec![0; PAGE_BYTES]);
        let stored_bytes = self.snapshot.bytes().saturating_sub(page * PAGE).min(PAGE) as usize;
        if is_missing && stored_bytes > 0 {
            self.snapshot.read_at(page * PAGE, &mut bytes[..stored_bytes])?;
        }
        Ok(bytes)
    }

    /// Drops the pages of the chunk at this position.
    pub(super) fn forget(&mut self, position: u64) {
        let pages = position * CHUNK_PAGES..(position + 1) * CHUNK_PAGES;
        self.pages.extract_if(pages, |_, _| true).for_each(drop);
    }

    /// The positions of the chunks that have pages here, from this one on.
    pub(super) fn positions_from(&self, position: u64) -> impl Iterator<Item = u64> {
        let next = |position: u64| {
            let (page, _) = self.pages.range(position.saturating_mul(CHUNK_PAGES)..).next()?;
            Some(page / CHUNK_PAGES)
        };
        std::iter::successors(next(position), move |position| next(position + 1))
    }

    /// Copies the pages into the bytes that the snapshot has at this offset.
    pub(super) fn lay_over(&self, offset: u64, buffer: &mut [u8]) {
        let end = offset + buffer.len() as u64;
        for (page, bytes) in self.pages.range(offset / PAGE..end.div_ceil(PAGE)) {
            let from = offset.max(page * PAGE);
            let count = (end.min((page + 1) * PAGE) - from) as usize;
            buffer[(from - offset) as usize..][..count]
                .copy_from_slice(&bytes[(from % PAGE) as usize..][..count]);
        }
    }

    /// Reads the snapshot with the pages.
    pub(super) fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.snapshot.read_at(offset, buffer)?;
        self.lay_over(offset, buffer);
        Ok(())
    }
}
