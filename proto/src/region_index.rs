//! The map from grid positions to chunks for one region.

use std::ops::{Range, RangeBounds};

use serde::{Serialize, Serializer};

use crate::ChunkId;

/// A grid position and its chunk; `None` for a zero chunk.
type Entry = (u64, Option<ChunkId>);

/// The chunks of one region, by ascending grid position. Stored as a sorted vector, since a region may have millions.
///
/// In a base, an absent position is a zero chunk. In a delta, an absent position has the base's contents, and `None`
/// means that the chunk is now zero.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RegionIndex {
    entries: Vec<Entry>,
}

impl RegionIndex {
    /// Creates an empty index.
    #[must_use]
    pub const fn new() -> Self {
        Self { entries: Vec::new() }
    }

    /// The number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether the index has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The entry at `position`; `None` if it is absent.
    #[must_use]
    pub fn get(&self, position: u64) -> Option<Option<ChunkId>> {
        let found = self.entries.binary_search_by_key(&position, |(position, _)| *position);
        found.ok().map(|found| self.entries[found].1)
    }

    /// The last position.
    #[must_use]
    pub fn last_position(&self) -> Option<u64> {
        self.entries.last().map(|(position, _)| *position)
    }

    /// All entries in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = Entry> + '_ {
        self.entries.iter().copied()
    }

    /// The entries within a range of positions, in ascending order.
    #[must_use]
    pub fn within(&self, range: Range<u64>) -> &[(u64, Option<ChunkId>)] {
        let from = &self.entries[self.entries.partition_point(|(position, _)| *position < range.start)..];
        &from[..from.partition_point(|(position, _)| *position < range.end)]
    }

    /// The non-zero chunks in ascending order.
    pub fn chunks(&self) -> impl Iterator<Item = (u64, ChunkId)> + '_ {
        self.iter().filter_map(|(position, chunk)| Some((position, chunk?)))
    }

    /// Sets the entry at `position`. Appending takes constant time; inserting elsewhere takes linear time.
    pub fn insert(&mut self, position: u64, chunk: Option<ChunkId>) {
        if self.last_position().is_none_or(|last| last < position) {
            self.entries.push((position, chunk));
            return;
        }
        match self.entries.binary_search_by_key(&position, |(position, _)| *position) {
            Ok(found) => self.entries[found].1 = chunk,
            Err(place) => self.entries.insert(place, (position, chunk)),
        }
    }

    /// Keeps only the entries for which `wanted` returns true.
    pub fn retain(&mut self, mut wanted: impl FnMut(u64, Option<ChunkId>) -> bool) {
        self.entries.retain(|(position, chunk)| wanted(*position, *chunk));
    }

    /// Removes the entries outside `range`.
    pub fn cut(&mut self, range: impl RangeBounds<u64>) {
        self.retain(|position, _| range.contains(&position));
    }

    /// Removes the entries from `end` on, in logarithmic time.
    pub fn truncate(&mut self, end: u64) {
        self.entries.truncate(self.entries.partition_point(|(position, _)| *position < end));
    }

    /// Merges two indexes; entries of `newer` take precedence.
    #[must_use]
    pub fn overlaid_by(&self, newer: &Self) -> Self {
        let mut entries = Vec::with_capacity(self.len().max(newer.len()));
        let (mut old, mut new) = (self.entries.as_slice(), newer.entries.as_slice());
        while let (Some((first_old, _)), Some((first_new, _))) = (old.first(), new.first()) {
            let (from, skipped) =
                if first_old < first_new { (&mut old, false) } else { (&mut new, first_old == first_new) };
            entries.push(from[0]);
            *from = &from[1..];
            if skipped {
                old = &old[1..];
            }
        }
        entries.extend_from_slice(old);
        entries.extend_from_slice(new);
        Self { entries }
    }
}

impl FromIterator<Entry> for RegionIndex {
    /// Accepts entries in any order. For a duplicate position, the last entry wins.
    fn from_iter<T: IntoIterator<Item = Entry>>(entries: T) -> Self {
        let mut entries: Vec<Entry> = entries.into_iter().collect();
        if !entries.is_sorted_by(|one, next| one.0 < next.0) {
            entries.reverse();
            entries.sort_by_key(|(position, _)| *position);
            entries.dedup_by_key(|(position, _)| *position);
        }
        Self { entries }
    }
}

impl<const N: usize> From<[Entry; N]> for RegionIndex {
    fn from(entries: [Entry; N]) -> Self {
        entries.into_iter().collect()
    }
}

impl Serialize for RegionIndex {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn entries() -> impl Strategy<Value = Vec<Entry>> {
        let chunk = |number: u8| (number > 0).then(|| ChunkId::from_bytes([number; 32]));
        prop::collection::vec((0_u64..30, 0_u8..9), 0..40)
            .prop_map(move |entries| entries.into_iter().map(|(at, number)| (at, chunk(number))).collect())
    }

    proptest! {
        #[test]
        fn behaves_like_btree_map(old in entries(), new in entries(), end in 0_u64..30) {
            let mut map: BTreeMap<u64, Option<ChunkId>> = old.iter().copied().collect();
            let index: RegionIndex = old.iter().copied().collect();
            prop_assert!(index.iter().eq(map.iter().map(|(position, chunk)| (*position, *chunk))));
            let newer: RegionIndex = new.iter().copied().collect();
            let mut inserted = index.clone();
            for (position, chunk) in &new {
                map.insert(*position, *chunk);
                inserted.insert(*position, *chunk);
            }
            let mut overlaid = index.overlaid_by(&newer);
            prop_assert_eq!(&overlaid, &inserted);
            prop_assert!(overlaid.iter().eq(map.iter().map(|(position, chunk)| (*position, *chunk))));
            for position in 0..31 {
                prop_assert_eq!(overlaid.get(position), map.get(&position).copied());
            }
            overlaid.cut(..end);
            prop_assert!(overlaid.last_position().is_none_or(|last| last < end));
            prop_assert_eq!(overlaid.len(), map.range(..end).count());
        }
    }
}
