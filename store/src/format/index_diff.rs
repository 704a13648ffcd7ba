//! Compares the indexes of deltas.

use sustain_proto::ChunkId;

type Entry = (u64, Option<ChunkId>);

/// The positions that only one of two ascending lists mentions, or at which they disagree.
pub(crate) fn differing_entries<'a>(
    mut one: &'a [Entry],
    mut other: &'a [Entry],
) -> impl Iterator<Item = u64> + 'a {
    std::iter::from_fn(move || {
        let same = one.iter().zip(other).take_while(|(one, other)| one == other).count();
        (one, other) = (&one[same..], &other[same..]);
        let position = one.first().into_iter().chain(other.first()).map(|(position, _)| *position).min()?;
        for list in [&mut one, &mut other] {
            if list.first().is_some_and(|(first, _)| *first == position) {
                *list = &list[1..];
            }
        }
        Some(position)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn entries() -> impl Strategy<Value = BTreeMap<u64, Option<ChunkId>>> {
        let chunk = prop::option::of((0_u8..2).prop_map(|id| ChunkId::from_bytes([id; 32])));
        prop::collection::btree_map(0_u64..14, chunk, 0..14)
    }

    proptest! {
        #[test]
        fn differences_are_those_of_maps(one in entries(), other in entries()) {
            let expected = (0..14).filter(|position| one.get(position) != other.get(position));
            let [left, right] = [&one, &other].map(|map| map.clone().into_iter().collect::<Vec<_>>());
            prop_assert!(differing_entries(&left, &right).eq(expected));
        }
    }
}
