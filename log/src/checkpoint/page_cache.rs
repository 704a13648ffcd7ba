//! The pages that a stream of writes has changed recently, as of the last checkpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use sustain_proto::limits::CHUNK_BYTES;

use crate::limits::{CACHED_PAGES_MAX, PAGE_BYTES, SEALED_CHUNKS_REMEMBERED};

/// Two generations of pages, of which the older one is dropped as a whole.
#[derive(Debug, Clone, Default)]
pub(super) struct PageCache {
    recent: BTreeMap<u64, Vec<u8>>,
    older: BTreeMap<u64, Vec<u8>>,
    /// Two such generations of the positions of sealed chunks, whose pages are not cached.
    sealed: [BTreeSet<u64>; 2],
}

impl PageCache {
    pub(super) fn get(&self, page: u64) -> Option<&[u8]> {
        self.recent.get(&page).or_else(|| self.older.get(&page)).map(Vec::as_slice)
    }

    /// Returns a page for a change. One that the cache lacks is added with zeros.
    pub(super) fn change(&mut self, page: u64) -> &mut [u8] {
        self.recent
            .entry(page)
            .or_insert_with(|| self.older.remove(&page).unwrap_or_else(|| vec![0; PAGE_BYTES]))
    }

    /// Whether a page of the chunk at this position is cached, or the chunk was sealed recently.
    pub(super) fn knows_chunk(&self, position: u64) -> bool {
        let count = (CHUNK_BYTES / PAGE_BYTES) as u64;
        let pages = position * count..(position + 1) * count;
        [&self.recent, &self.older].iter().any(|generation| generation.range(pages.clone()).next().is_some())
            || self.sealed.iter().any(|generation| generation.contains(&position))
    }

    pub(super) fn note_sealed(&mut self, position: u64) {
        if self.sealed[0].len() >= SEALED_CHUNKS_REMEMBERED {
            self.sealed[1] = std::mem::take(&mut self.sealed[0]);
        }
        self.sealed[0].insert(position);
    }

    pub(super) fn forget(&mut self, pages: &Range<u64>) {
        for generation in [&mut self.recent, &mut self.older] {
            while let Some(page) = generation.range(pages.clone()).next().map(|(page, _)| *page) {
                generation.remove(&page);
            }
        }
    }

    /// Drops old pages. It must not be called while a checkpoint is encoded, which reads its pages here.
    pub(super) fn evict(&mut self) {
        if self.recent.len() >= CACHED_PAGES_MAX {
            self.older = std::mem::take(&mut self.recent);
        }
    }
}
