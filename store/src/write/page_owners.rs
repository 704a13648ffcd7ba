//! Finds recently stored pages by their contents, so that a delta stores a page once if two regions have it.
//!
//! A guest has what it writes to a file both in its page cache and on its disk, at different offsets within the chunks.

use std::collections::HashMap;

use super::page_marks::PageMark;
use crate::format::pages::SharedPage;
use crate::limits::OWNED_PAGES_MAX;

/// Where a delta has stored a page.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Owner {
    pub(crate) page: SharedPage,
    /// The position of the page's region among those of the base.
    pub(crate) region: u8,
    /// The number that [`PageOwners::begin_delta`] gave the delta. That delta may have failed or been removed since.
    pub(crate) delta: u64,
}

/// The owners of the pages that were stored last. The older half is forgotten when the newer one is full.
#[derive(Debug, Default)]
pub(crate) struct PageOwners {
    newer: HashMap<PageMark, Owner>,
    older: HashMap<PageMark, Owner>,
    deltas: u64,
}

impl PageOwners {
    /// Returns a number that no other delta has.
    pub(crate) const fn begin_delta(&mut self) -> u64 {
        self.deltas += 1;
        self.deltas
    }

    pub(crate) fn find(&self, mark: PageMark) -> Option<Owner> {
        self.newer.get(&mark).or_else(|| self.older.get(&mark)).copied()
    }

    pub(crate) fn insert(&mut self, mark: PageMark, owner: Owner) {
        if self.newer.len() >= OWNED_PAGES_MAX / 2 {
            std::mem::swap(&mut self.newer, &mut self.older);
            self.newer.clear();
        }
        self.newer.insert(mark, owner);
    }
}
