//! Logic: finds a page of the logged state by its contents.
//!
//! A guest moves data between its disk and its page cache. The replicas have such data already, so a checkpoint of log
//! format 2 only names its place.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::entry::Hash;
use crate::limits::{INDEXED_PAGES_MAX, PAGE_BYTES, SAMPLE_SLOTS};

/// A page of a VM.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Place {
    /// The position of its region in the order of the regions' names.
    pub(super) region: usize,
    pub(super) page: u64,
}

#[derive(Debug, Clone, Copy)]
struct Indexed {
    hash: Hash,
    /// The number of pages that were added before this one.
    number: usize,
}

/// The hashes of recently changed or read pages. The caller must report every change of a page.
#[derive(Debug, Clone, Default)]
pub(super) struct PageIndex {
    pages: BTreeMap<Place, Indexed>,
    /// All places of each contents, by the start of its hash. One of them is often a buffer that is soon reused.
    places: BTreeSet<([u8; 8], Place)>,
    added: usize,
    /// The check value of the page that was last added in each slot. A search can try this at every offset.
    samples: Vec<u16>,
}

pub(super) fn hash_of_page(page: &[u8]) -> Hash {
    blake3::hash(page).into()
}

/// A summary of three words of a page.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    slot: usize,
    /// It is odd, so an unused slot matches nothing.
    check: u16,
}

impl Sample {
    pub(super) fn of(page: &[u8]) -> Self {
        let word = |at: usize| page[at..].first_chunk().map_or(0, |word| u64::from_le_bytes(*word));
        let words = word(0) ^ word(PAGE_BYTES / 2).rotate_left(21) ^ word(PAGE_BYTES - 8).rotate_left(43);
        let mixed = words.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Self { slot: (mixed >> (u64::BITS - SAMPLE_SLOTS.ilog2())) as usize, check: (mixed >> 28) as u16 | 1 }
    }
}

fn prefix(hash: &Hash) -> [u8; 8] {
    std::array::from_fn(|at| hash[at])
}

impl PageIndex {
    pub(super) fn find(&self, hash: &Hash) -> Option<Place> {
        self.find_from(hash, 0)
    }

    fn find_from(&self, hash: &Hash, region: usize) -> Option<Place> {
        let (_, place) = self.places.range((prefix(hash), Place { region, page: 0 })..).next()?;
        (self.pages.get(place)?.hash == *hash).then_some(*place)
    }

    /// Like [`PageIndex::find`], but ignores the pages of one region.
    pub(super) fn find_outside(&self, hash: &Hash, region: usize) -> Option<Place> {
        let first = self.find(hash)?;
        if first.region == region { self.find_from(hash, region + 1) } else { Some(first) }
    }

    /// Whether a page is worth hashing to look it up. The answer may be wrong either way.
    pub(super) fn may_have(&self, page: &[u8]) -> bool {
        let sample = Sample::of(page);
        self.samples.get(sample.slot) == Some(&sample.check)
    }

    pub(super) fn forget(&mut self, place: Place) {
        if let Some(indexed) = self.pages.remove(&place) {
            self.places.remove(&(prefix(&indexed.hash), place));
        }
    }

    /// Records the contents of a page. A full index first forgets the oldest quarter of its pages.
    pub(super) fn insert(&mut self, place: Place, hash: Hash, sample: Sample) {
        self.samples.resize(SAMPLE_SLOTS, 0);
        self.samples[sample.slot] = sample.check;
        self.forget(place);
        if self.pages.len() >= INDEXED_PAGES_MAX {
            // The numbers have gaps, because each change of a page gives it a new one.
            let mut numbers: Vec<usize> = self.pages.values().map(|indexed| indexed.number).collect();
            let oldest = *numbers.select_nth_unstable(INDEXED_PAGES_MAX / 4).1;
            self.pages.retain(|_, indexed| indexed.number >= oldest);
            self.places.retain(|(_, place)| self.pages.contains_key(place));
        }
        self.pages.insert(place, Indexed { hash, number: self.added });
        self.places.insert((prefix(&hash), place));
        self.added += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_index_keeps_its_newest_pages() {
        let mut index = PageIndex::default();
        let hash = |page: u64| hash_of_page(&page.to_le_bytes());
        let last = INDEXED_PAGES_MAX as u64;
        for page in 0..=last {
            index.insert(Place { region: 0, page }, hash(page), Sample::of(&[0; PAGE_BYTES]));
        }
        assert!(index.pages.len() <= INDEXED_PAGES_MAX && index.places.len() == index.pages.len());
        assert_eq!(index.find(&hash(0)), None);
        assert_eq!(index.find(&hash(last / 2)), Some(Place { region: 0, page: last / 2 }));
    }

    #[test]
    fn a_buffer_that_is_often_rewritten_does_not_displace_other_pages() {
        let mut index = PageIndex::default();
        let hash = |page: u64| hash_of_page(&page.to_le_bytes());
        let sample = Sample::of(&[0; PAGE_BYTES]);
        let last = INDEXED_PAGES_MAX as u64;
        for page in 0..=last {
            index.insert(Place { region: 1, page: 0 }, hash(page), sample);
            index.insert(Place { region: 0, page }, hash(page), sample);
        }
        assert_eq!(index.find(&hash(last / 3)), Some(Place { region: 0, page: last / 3 }));
    }
}
