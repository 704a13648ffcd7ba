//! Logic: finds a page of the logged state by its contents.
//!
//! A guest moves data between its disk and its page cache. The replicas have such data already, so a checkpoint of log
//! format 2 only names its place.

use std::collections::{BTreeMap, BTreeSet};

use crate::entry::Hash;
use crate::limits::INDEXED_PAGES_MAX;

/// A page of a VM.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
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
}

pub(super) fn hash_of_page(page: &[u8]) -> Hash {
    blake3::hash(page).into()
}

fn prefix(hash: &Hash) -> [u8; 8] {
    std::array::from_fn(|at| hash[at])
}

impl PageIndex {
    pub(super) fn find(&self, hash: &Hash) -> Option<Place> {
        let (_, place) = self.places.range((prefix(hash), Place::default())..).next()?;
        (self.pages.get(place)?.hash == *hash).then_some(*place)
    }

    pub(super) fn forget(&mut self, place: Place) {
        if let Some(indexed) = self.pages.remove(&place) {
            self.places.remove(&(prefix(&indexed.hash), place));
        }
    }

    /// Records the contents of a page. A full index first forgets its older pages.
    pub(super) fn insert(&mut self, place: Place, hash: Hash) {
        self.forget(place);
        if self.pages.len() >= INDEXED_PAGES_MAX {
            let oldest = self.added - INDEXED_PAGES_MAX * 3 / 4;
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
            index.insert(Place { region: 0, page }, hash(page));
        }
        assert!(index.pages.len() <= INDEXED_PAGES_MAX && index.places.len() == index.pages.len());
        assert_eq!(index.find(&hash(0)), None);
        assert_eq!(index.find(&hash(last / 2)), Some(Place { region: 0, page: last / 2 }));
    }
}
