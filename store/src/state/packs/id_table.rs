//! A hash table from chunk ids to numbers. It does not store the ids; the caller supplies them on demand.

use std::hash::{BuildHasher, RandomState};

use sustain_proto::ChunkId;

/// The bits of a slot that hold part of the id's hash, which avoids most needless id comparisons.
const TAG_BITS: u32 = 4;
const NUMBER_BITS: u32 = u32::BITS - TAG_BITS;
const EMPTY: u32 = u32::MAX;
/// The largest number, which corresponds to 16 TiB of chunks. Larger numbers are not inserted.
const NUMBER_MAX: u32 = (1 << NUMBER_BITS) - 2;
/// The initial number of slots.
const SLOTS_MIN: usize = 16;

/// An open-addressing table with linear probing, which takes about five bytes per entry.
#[derive(Debug)]
pub(crate) struct IdTable {
    slots: Vec<u32>,
    used: usize,
    /// Random, so that the ids of a forged directory cannot be chosen to collide.
    seeds: [u64; 4],
}

impl Default for IdTable {
    fn default() -> Self {
        let random = RandomState::new();
        Self { slots: Vec::new(), used: 0, seeds: std::array::from_fn(|number| random.hash_one(number)) }
    }
}

/// Multiplies, and folds the halves of the product.
fn mix(one: u64, other: u64) -> u64 {
    let product = u128::from(one) * u128::from(other);
    product as u64 ^ (product >> 64) as u64
}

fn number_in(slot: u32) -> u32 {
    slot & ((1 << NUMBER_BITS) - 1)
}

impl IdTable {
    /// Whether `more` entries fit without a resize.
    fn has_space(&self, more: usize) -> bool {
        (self.used + more) * 7 <= self.slots.len() * 6
    }

    /// The number of distinct ids.
    pub(crate) fn len(&self) -> usize {
        self.used
    }

    /// Reserves space for `more` entries.
    pub(crate) fn reserve(&mut self, more: usize, id_of: impl Fn(u32) -> ChunkId) {
        if self.has_space(more) {
            return;
        }
        // A table that grows is likely to grow again.
        let quarters = if self.used == 0 { 5 } else { 7 };
        let slots = ((self.used + more) * quarters / 4).max(SLOTS_MIN);
        let old = std::mem::replace(&mut self.slots, vec![EMPTY; slots]);
        for slot in old.into_iter().filter(|slot| *slot != EMPTY) {
            // The ids are distinct, so no comparison is needed.
            let (at, _) = self.find(&id_of(number_in(slot)), |_| false);
            self.slots[at] = slot;
        }
    }

    /// Returns the slot where an id is or would be, and its tag. The table always has an empty slot.
    fn find(&self, id: &ChunkId, is_it: impl Fn(u32) -> bool) -> (usize, u32) {
        // An id is a hash already.
        let word = |at: usize| {
            u64::from_le_bytes(std::array::from_fn(|byte| id.as_bytes()[8 * at + byte])) ^ self.seeds[at]
        };
        let hash = mix(word(0), word(1)) ^ mix(word(2), word(3));
        let tag = (hash as u32) << NUMBER_BITS;
        let mut at = ((u128::from(hash) * self.slots.len() as u128) >> 64) as usize;
        loop {
            let slot = self.slots[at];
            let is_alike = slot >> NUMBER_BITS == tag >> NUMBER_BITS;
            if slot == EMPTY || is_alike && is_it(number_in(slot)) {
                return (at, tag);
            }
            at = if at + 1 == self.slots.len() { 0 } else { at + 1 };
        }
    }

    /// Looks up an id's number.
    pub(crate) fn get(&self, id: &ChunkId, id_of: impl Fn(u32) -> ChunkId) -> Option<u32> {
        if self.slots.is_empty() {
            return None;
        }
        let (at, _) = self.find(id, |number| id_of(number) == *id);
        let slot = self.slots[at];
        (slot != EMPTY).then(|| number_in(slot))
    }

    /// Inserts an id. An existing number is kept unless `replaces` returns true for it.
    pub(crate) fn insert(
        &mut self,
        id: &ChunkId,
        number: u32,
        id_of: impl Fn(u32) -> ChunkId,
        replaces: impl Fn(u32) -> bool,
    ) {
        if number > NUMBER_MAX {
            return;
        }
        self.reserve(1, &id_of);
        let (at, tag) = self.find(id, |number| id_of(number) == *id);
        let old = self.slots[at];
        if old == EMPTY {
            self.used += 1;
        }
        if old == EMPTY || replaces(number_in(old)) {
            self.slots[at] = tag | number;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::*;

    fn id(number: u16) -> ChunkId {
        let mut bytes = [0; 32];
        bytes[..2].copy_from_slice(&number.to_le_bytes());
        ChunkId::from_bytes(bytes)
    }

    proptest! {
        #[test]
        fn the_table_behaves_like_a_map(ids in prop::collection::vec(0_u16..300, 0..400), reserved in 0_usize..200) {
            let (mut table, mut map) = (IdTable::default(), HashMap::new());
            let id_of = |number: u32| id(ids[number as usize]);
            table.reserve(reserved, id_of);
            for (number, is_of) in (0_u32..).zip(&ids) {
                // Every second insertion replaces the existing number.
                let replaces = number % 2 == 0;
                table.insert(&id(*is_of), number, id_of, |_| replaces);
                if replaces || !map.contains_key(is_of) {
                    map.insert(*is_of, number);
                }
            }
            for number in 0..300 {
                prop_assert_eq!(table.get(&id(number), id_of), map.get(&number).copied());
            }
        }
    }
}
