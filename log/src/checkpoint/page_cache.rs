//! The pages that a stream of writes has changed recently, as of the last checkpoint.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::limits::{CACHED_PAGES_MAX, PAGE_BYTES};

/// Two generations of pages, of which the older one is dropped as a whole.
#[derive(Debug, Clone, Default)]
pub(super) struct PageCache {
    recent: BTreeMap<u64, Vec<u8>>,
    older: BTreeMap<u64, Vec<u8>>,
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
