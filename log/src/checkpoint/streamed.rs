//! Logic: counts the unsaved changes that a primary has taken from a disk's stream, by what they cost the voters.
//!
//! A voter behind a narrow link reproduces the snapshot, for which it holds each changed chunk. On a wide link it
//! downloads the snapshot, and a takeover holds only the changed pages.

use std::collections::BTreeMap;

use sustain_proto::limits::CHUNK_BYTES;

use crate::limits::{PAGE_BYTES, STREAMED_PAGE_WEIGHT};

const CHUNK_PAGES: usize = CHUNK_BYTES / PAGE_BYTES;

#[derive(Debug, Clone, Copy, Default)]
struct Change {
    /// The number of the checkpoint that last changed the chunk.
    checkpoint: u64,
    /// One bit for each changed page.
    pages: u16,
}

impl Change {
    /// Its cost, in pages.
    fn weight(self) -> usize {
        CHUNK_PAGES.min(self.pages.count_ones() as usize * STREAMED_PAGE_WEIGHT)
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Streamed {
    chunks: BTreeMap<u64, Change>,
    /// The sum of their weights.
    weight: usize,
}

impl Streamed {
    fn add(&mut self, position: u64, pages: u16, checkpoint: u64) {
        let change = self.chunks.entry(position).or_default();
        self.weight -= change.weight();
        *change = Change { checkpoint, pages: change.pages | pages };
        self.weight += change.weight();
    }

    pub(super) fn add_page(&mut self, page: u64, checkpoint: u64) {
        self.add(page / CHUNK_PAGES as u64, 1 << (page % CHUNK_PAGES as u64), checkpoint);
    }

    pub(super) fn add_chunk(&mut self, position: u64, checkpoint: u64) {
        self.add(position, u16::MAX, checkpoint);
    }

    pub(super) fn has(&self, position: u64) -> bool {
        self.chunks.contains_key(&position)
    }

    /// The cost of the changes, in chunks.
    pub(super) const fn weight(&self) -> usize {
        self.weight.div_ceil(CHUNK_PAGES)
    }

    /// Forgets the changes up to a checkpoint.
    pub(super) fn saved_up_to(&mut self, checkpoint: u64) {
        self.chunks.retain(|_, change| change.checkpoint > checkpoint);
        self.weight = self.chunks.values().map(|change| change.weight()).sum();
    }
}
