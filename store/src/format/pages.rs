//! Page maps, which record for each page of a chunk whether it is stored, zero, equal to the reference, or stored
//! with another chunk.
//!
//! Guests write 4 KiB pages, so a chunk usually differs from the base in few of its sixteen pages, and from its
//! previous version in fewer still.

use std::ops::Range;

use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{ChunkId, is_zero};

/// The page size, which is the default of processors and file systems.
pub(crate) const PAGE_BYTES: usize = 4_096;

/// The maximum pages per chunk.
pub(crate) const PAGES_MAX: usize = CHUNK_BYTES / PAGE_BYTES;

/// How a page of a chunk is represented.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Page {
    /// Zeros.
    Zero,
    /// Stored bytes.
    Data,
    /// The same bytes as in the reference.
    Same,
    /// A page that is stored with another chunk.
    Shared,
}

/// The location of a page that is stored with another chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SharedPage {
    pub(crate) chunk: ChunkId,
    /// The page's number within that chunk.
    pub(crate) page: u8,
}

/// The pages of a chunk at two bits each, first page lowest: 0 zero, 1 data, 2 same, 3 shared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PageMap(u32);

fn page_count(chunk_bytes: usize) -> usize {
    chunk_bytes.div_ceil(PAGE_BYTES)
}

/// A page's bytes, if the chunk is long enough.
fn page(chunk: &[u8], start: usize, bytes: usize) -> Option<&[u8]> {
    chunk.get(start..start + bytes)
}

/// A page of a chunk. The last page may be short.
pub(crate) fn page_at(chunk: &[u8], number: usize) -> &[u8] {
    let start = (number * PAGE_BYTES).min(chunk.len());
    &chunk[start..chunk.len().min(start + PAGE_BYTES)]
}

/// The number, offset and size of each page of a chunk.
fn spans(chunk_bytes: usize) -> impl Iterator<Item = (usize, usize, usize)> {
    (0..page_count(chunk_bytes)).map(move |number| {
        let start = number * PAGE_BYTES;
        (number, start, PAGE_BYTES.min(chunk_bytes - start))
    })
}

impl PageMap {
    /// A map in which every page is stored.
    pub(crate) fn all_data(chunk_bytes: usize) -> Self {
        Self((0..page_count(chunk_bytes)).fold(0, |map, number| map | 1 << (2 * number)))
    }

    /// Wraps stored bits. Validate them with [`PageMap::check`].
    pub(crate) fn from_bits(bits: u32) -> Self {
        Self(bits)
    }

    pub(crate) fn bits(self) -> u32 {
        self.0
    }

    /// Classifies the pages of a chunk against its optional reference. For each changed, non-zero page, `stored` is
    /// asked whether it is already stored elsewhere; such locations are appended to `shared`.
    pub(crate) fn compare(
        plain: &[u8],
        reference: Option<&[u8]>,
        mut stored: impl FnMut(usize, &[u8]) -> Option<SharedPage>,
        shared: &mut Vec<SharedPage>,
    ) -> Self {
        let mut bits = 0;
        for (number, start, bytes) in spans(plain.len()) {
            let new = &plain[start..start + bytes];
            let old = reference.and_then(|reference| page(reference, start, bytes));
            let what = if old == Some(new) {
                2
            } else if is_zero(new) {
                0
            } else if let Some(page) = stored(number, new) {
                shared.push(page);
                3
            } else {
                1
            };
            bits |= what << (2 * number);
        }
        Self(bits)
    }

    /// The kind of a page.
    pub(crate) fn get(self, number: usize) -> Page {
        match self.0 >> (2 * number) & 3 {
            0 => Page::Zero,
            1 => Page::Data,
            2 => Page::Same,
            _ => Page::Shared,
        }
    }

    /// The number of pages of a kind.
    pub(crate) fn count(self, kind: Page) -> usize {
        (0..PAGES_MAX).filter(|number| self.get(*number) == kind).count()
    }

    /// Checks that the map is valid for a chunk of this size.
    pub(crate) fn check(self, chunk_bytes: usize, refers: bool) -> Result<(), &'static str> {
        let pages = page_count(chunk_bytes);
        if pages < PAGES_MAX && self.0 >> (2 * pages) != 0 {
            return Err("a chunk has pages beyond its end");
        }
        if self.count(Page::Same) > 0 && !refers {
            Err("a chunk has unchanged pages but no reference")
        } else {
            Ok(())
        }
    }

    /// Stored bytes.
    pub(crate) fn data_bytes(self, chunk_bytes: usize) -> usize {
        let data = spans(chunk_bytes).filter(|(number, ..)| self.get(*number) == Page::Data);
        data.map(|(_, _, bytes)| bytes).sum()
    }

    /// Appends the pages that must be stored.
    pub(crate) fn append_data(self, plain: &[u8], data: &mut Vec<u8>) {
        for (number, start, bytes) in spans(plain.len()) {
            if self.get(number) == Page::Data {
                data.extend_from_slice(&plain[start..start + bytes]);
            }
        }
    }

    /// Appends the reference's counterparts of the stored pages, which are likely to be similar.
    pub(crate) fn append_prefix(self, chunk_bytes: usize, reference: &[u8], prefix: &mut Vec<u8>) {
        for (number, start, bytes) in spans(chunk_bytes) {
            if self.get(number) == Page::Data {
                prefix.extend(page(reference, start, bytes).filter(|old| !is_zero(old)).unwrap_or_default());
            }
        }
    }

    /// A page's range within the chunk's stored bytes; `None` if the page is not stored.
    pub(crate) fn data_range(self, chunk_bytes: usize, page: usize) -> Option<Range<usize>> {
        let (_, _, bytes) = spans(chunk_bytes).nth(page).filter(|_| self.get(page) == Page::Data)?;
        let before = spans(chunk_bytes).take(page).filter(|(number, ..)| self.get(*number) == Page::Data);
        let start = before.map(|(_, _, bytes)| bytes).sum();
        Some(start..start + bytes)
    }

    /// Assembles a chunk from its stored bytes, its reference, and its concatenated shared pages.
    pub(crate) fn assemble(
        self,
        data: &[u8],
        reference: &[u8],
        shared: &[u8],
        plain: &mut [u8],
    ) -> Result<(), &'static str> {
        let (mut rest, mut shared) = (data, shared);
        for (number, start, bytes) in spans(plain.len()) {
            let to = &mut plain[start..start + bytes];
            match self.get(number) {
                Page::Data => {
                    let (now, later) =
                        rest.split_at_checked(bytes).ok_or("a chunk has too few stored bytes")?;
                    to.copy_from_slice(now);
                    rest = later;
                }
                Page::Shared => {
                    let (now, later) =
                        shared.split_at_checked(bytes).ok_or("a chunk has too few shared pages")?;
                    to.copy_from_slice(now);
                    shared = later;
                }
                Page::Same => {
                    to.copy_from_slice(
                        page(reference, start, bytes).ok_or("a chunk refers to a shorter one")?,
                    );
                }
                Page::Zero => to.fill(0),
            }
        }
        if rest.is_empty() && shared.is_empty() { Ok(()) } else { Err("a chunk has too many stored bytes") }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn chunk(pages: &[u8], bytes: usize) -> Vec<u8> {
        let mut chunk: Vec<u8> = pages.iter().flat_map(|fill| [*fill; PAGE_BYTES]).collect();
        chunk.truncate(bytes);
        chunk
    }

    fn chunks() -> impl Strategy<Value = Vec<u8>> {
        (prop::collection::vec(0_u8..3, 16), 1..=CHUNK_BYTES).prop_map(|(pages, bytes)| chunk(&pages, bytes))
    }

    fn nowhere(_: usize, _: &[u8]) -> Option<SharedPage> {
        None
    }

    fn shared(page: usize) -> SharedPage {
        SharedPage { chunk: ChunkId::from_bytes([9; 32]), page: u8::try_from(page).unwrap() }
    }

    /// Locates pages in the previous version of a chunk, which stores the given pages.
    fn stored_of<'a>(
        before: &'a [u8],
        pages: &'a [usize],
    ) -> impl FnMut(usize, &[u8]) -> Option<SharedPage> + 'a {
        |page, new| (pages.contains(&page) && page_at(before, page) == new).then(|| shared(page))
    }

    proptest! {
        #[test]
        fn chunks_round_trip(
            plain in chunks(),
            old in prop::option::of(chunks()),
            before in chunks(),
            stored in prop::collection::vec(0..PAGES_MAX, 0..PAGES_MAX),
        ) {
            let mut pages = Vec::new();
            let map = PageMap::compare(&plain, old.as_deref(), stored_of(&before, &stored), &mut pages);
            prop_assert_eq!(map.check(plain.len(), old.is_some()), Ok(()));
            prop_assert_eq!(map.count(Page::Shared), pages.len());
            let (mut data, mut prefix) = (Vec::new(), Vec::new());
            map.append_data(&plain, &mut data);
            map.append_prefix(plain.len(), old.as_deref().unwrap_or_default(), &mut prefix);
            prop_assert_eq!(data.len(), map.data_bytes(plain.len()));
            prop_assert!(prefix.len() <= data.len());
            for page in 0..PAGES_MAX {
                let start = page * PAGE_BYTES;
                if let Some(range) = map.data_range(plain.len(), page) {
                    prop_assert_eq!(&data[range.clone()], &plain[start..start + range.len()]);
                }
            }
            let shared: Vec<u8> = pages
                .iter()
                .flat_map(|page| page_at(&before, page.page.into()).to_vec())
                .collect();
            let mut again = vec![9; plain.len()];
            map.assemble(&data, old.as_deref().unwrap_or_default(), &shared, &mut again).unwrap();
            prop_assert_eq!(again, plain);
        }

        #[test]
        fn arbitrary_page_maps_are_safe(
            bits: u32, bytes in 1..=CHUNK_BYTES, refers: bool, data in 0..CHUNK_BYTES, old in chunks(),
        ) {
            let map = PageMap::from_bits(bits);
            let checked = map.check(bytes, refers);
            let assembled = map.assemble(&vec![1; data], &old, &[], &mut vec![0; bytes]);
            if checked.is_ok() && !refers && map.count(Page::Shared) == 0 {
                prop_assert_eq!(assembled.is_ok(), map.data_bytes(bytes) == data);
            }
        }
    }

    #[test]
    fn only_changed_pages_are_stored() {
        let (old, new) = (chunk(&[1, 2, 3, 0], CHUNK_BYTES), chunk(&[1, 7, 0, 8], CHUNK_BYTES));
        let map = PageMap::compare(&new, Some(&old), nowhere, &mut Vec::new());
        assert_eq!(map.bits(), 0b01_00_01_10);
        let (mut data, mut prefix) = (Vec::new(), Vec::new());
        map.append_data(&new, &mut data);
        map.append_prefix(new.len(), &old, &mut prefix);
        assert_eq!((data, prefix), ([[7; PAGE_BYTES], [8; PAGE_BYTES]].concat(), vec![2; PAGE_BYTES]));
        assert_eq!(
            PageMap::compare(&old, None, nowhere, &mut Vec::new()).data_bytes(old.len()),
            3 * PAGE_BYTES
        );
        assert_eq!(PageMap::all_data(CHUNK_BYTES).data_bytes(CHUNK_BYTES), CHUNK_BYTES);
        assert_eq!(PageMap::all_data(5_000).data_bytes(5_000), 5_000);
    }

    /// Regression test: a page that changed once was stored again whenever another page of its chunk changed.
    #[test]
    fn unchanged_pages_of_the_parent_are_not_stored_again() {
        let (base, before) = (chunk(&[1, 2, 3, 4], CHUNK_BYTES), chunk(&[1, 7, 3, 4], CHUNK_BYTES));
        let now = chunk(&[1, 7, 3, 8], CHUNK_BYTES);
        let mut found = Vec::new();
        let map = PageMap::compare(&now, Some(&base), stored_of(&before, &[1]), &mut found);
        assert_eq!((map.bits(), map.data_bytes(now.len())), (0b01_10_11_10, PAGE_BYTES));
        assert_eq!(found, [shared(1)]);
    }

    #[test]
    fn impossible_maps_are_refused() {
        assert!(PageMap::from_bits(2).check(CHUNK_BYTES, false).is_err());
        assert!(PageMap::from_bits(1 << 2).check(PAGE_BYTES, true).is_err());
        assert!(PageMap::from_bits(1 << 2).check(PAGE_BYTES + 1, true).is_ok());
    }
}
