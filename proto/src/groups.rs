//! Hash groups: ranges of a piece that can be verified independently, whichever peer sends them.
//!
//! BLAKE3 is a tree over 1 KiB chunks. Each subtree of 64 chunks covers one *group* of [`limits::GROUP_BYTES`] and
//! has a 32-byte chaining value; the last group may be shorter. The chaining values determine the root hash, which is
//! the piece's id. A list of values that yields the id is therefore authentic, and each group can be verified against
//! its entry in the list.

use std::ops::Range;

use blake3::hazmat::{HasherExt, Mode, left_subtree_len, merge_subtrees_non_root, merge_subtrees_root};

use serde::{Deserialize, Serialize};

use crate::{Piece, limits};

/// Size of a group's chaining value.
pub const GROUP_VALUE_BYTES: usize = 32;

/// The chaining value of a group.
pub type GroupValue = [u8; GROUP_VALUE_BYTES];

/// A byte range of a piece.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PieceRange {
    /// The piece.
    pub piece: Piece,
    /// Offset of the first byte.
    pub offset: u64,
    /// Length in bytes; the range must lie within the piece.
    pub bytes: u64,
}

/// An invalid group list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum GroupListError {
    /// The number of values differs from the piece's group count.
    #[error("group list has {found} entries instead of {expected}")]
    Count {
        /// The piece's group count.
        expected: usize,
        /// Values in the list.
        found: usize,
    },
    /// The values do not yield the piece's id.
    #[error("group list does not match the hash")]
    Root,
}

/// The number of groups in a piece of `bytes`. An empty piece has none.
#[must_use]
pub const fn group_count(bytes: u64) -> usize {
    bytes.div_ceil(limits::GROUP_BYTES) as usize
}

/// The chaining value of the group at `offset`, which must be a multiple of [`limits::GROUP_BYTES`]. Meaningless for
/// a single-group piece.
#[must_use]
pub fn group_value(offset: u64, bytes: &[u8]) -> GroupValue {
    let mut hasher = blake3::Hasher::new();
    hasher.set_input_offset(offset);
    hasher.update(bytes);
    hasher.finalize_non_root()
}

/// The verified chaining values of a piece.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupList {
    root: [u8; 32],
    bytes: u64,
    /// Empty if the piece has at most one group, which is verified against the root.
    values: Vec<GroupValue>,
}

impl GroupList {
    /// The list for a piece with at most one group; `None` for a larger piece.
    #[must_use]
    pub fn single(root: [u8; 32], bytes: u64) -> Option<Self> {
        (group_count(bytes) <= 1).then_some(Self { root, bytes, values: Vec::new() })
    }

    /// Verifies `values` against the piece's hash and size.
    ///
    /// # Errors
    /// If they do not match.
    pub fn check(root: [u8; 32], bytes: u64, values: Vec<GroupValue>) -> Result<Self, GroupListError> {
        if let Some(single) = Self::single(root, bytes) {
            return Ok(single);
        }
        let expected = group_count(bytes);
        if values.len() != expected {
            return Err(GroupListError::Count { expected, found: values.len() });
        }
        let found =
            merge(bytes, &values, &|left, right| *merge_subtrees_root(left, right, Mode::Hash).as_bytes());
        if found == root { Ok(Self { root, bytes, values }) } else { Err(GroupListError::Root) }
    }

    /// Creates a list without verification; the caller computed `root` from `values`.
    pub(crate) const fn computed(root: [u8; 32], bytes: u64, values: Vec<GroupValue>) -> Self {
        Self { root, bytes, values }
    }

    /// The chaining values; empty if the piece has at most one group.
    #[must_use]
    pub fn values(&self) -> &[GroupValue] {
        &self.values
    }

    /// The BLAKE3 hash of the piece, which is its id.
    #[must_use]
    pub const fn root(&self) -> &[u8; 32] {
        &self.root
    }

    /// The size of the piece.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The number of groups.
    #[must_use]
    pub fn count(&self) -> usize {
        group_count(self.bytes)
    }

    /// The byte range of `group`; empty past the last group.
    #[must_use]
    pub fn range(&self, group: usize) -> Range<u64> {
        let start = (group as u64).saturating_mul(limits::GROUP_BYTES).min(self.bytes);
        start..start.saturating_add(limits::GROUP_BYTES).min(self.bytes)
    }

    /// Whether `bytes` are the contents of `group`.
    #[must_use]
    pub fn verify(&self, group: usize, bytes: &[u8]) -> bool {
        let range = self.range(group);
        if group >= self.count() || bytes.len() as u64 != range.end - range.start {
            return false;
        }
        match self.values.get(group) {
            Some(value) => group_value(range.start, bytes) == *value,
            None => *blake3::hash(bytes).as_bytes() == self.root,
        }
    }
}

/// Merges the chaining values of a subtree; `top` performs the final merge.
pub(crate) fn merge(
    bytes: u64,
    values: &[GroupValue],
    top: &dyn Fn(&GroupValue, &GroupValue) -> GroupValue,
) -> GroupValue {
    if let [value] = values {
        return *value;
    }
    // The left subtree has a power-of-two number of groups, so no group is split.
    let left_bytes = left_subtree_len(bytes);
    let (left, right) = values.split_at(group_count(left_bytes).min(values.len()));
    let inner = |left: &GroupValue, right: &GroupValue| merge_subtrees_non_root(left, right, Mode::Hash);
    top(&merge(left_bytes, left, &inner), &merge(bytes - left_bytes, right, &inner))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const GROUP: usize = limits::GROUP_BYTES as usize;

    fn noise(bytes: usize) -> Vec<u8> {
        let mut noise = vec![0; bytes];
        blake3::Hasher::new().update(b"groups").finalize_xof().fill(&mut noise);
        noise
    }

    fn values(bytes: &[u8]) -> Vec<GroupValue> {
        let groups = bytes.chunks(GROUP).enumerate();
        groups.map(|(number, group)| group_value((number * GROUP) as u64, group)).collect()
    }

    fn list(bytes: &[u8]) -> Result<GroupList, GroupListError> {
        GroupList::check(*blake3::hash(bytes).as_bytes(), bytes.len() as u64, values(bytes))
    }

    fn group_of(bytes: &[u8], group: usize) -> &[u8] {
        &bytes[group * GROUP..bytes.len().min((group + 1) * GROUP)]
    }

    #[test]
    fn sizes_around_every_boundary_yield_the_hash() {
        let noise = noise(20 * GROUP);
        let mut sizes: Vec<usize> =
            (0..=19).flat_map(|groups| [groups * GROUP, groups * GROUP + 1]).collect();
        sizes.extend((1..=19).map(|groups| groups * GROUP - 1));
        sizes.extend([
            1,
            1_023,
            1_024,
            1_025,
            GROUP + 1_023,
            GROUP + 1_024,
            GROUP + 1_025,
            3 * GROUP + 1_024,
        ]);
        for size in sizes {
            let bytes = &noise[..size];
            let list = list(bytes).unwrap_or_else(|error| panic!("{size} bytes: {error}"));
            assert_eq!(list.count(), size.div_ceil(GROUP));
            for group in 0..list.count() {
                assert!(list.verify(group, group_of(bytes, group)), "{size} bytes, group {group}");
            }
            assert!(!list.verify(list.count(), &[]), "no group follows the last");
        }
    }

    #[test]
    fn misplaced_group_is_detected() {
        let bytes = vec![7; 3 * GROUP];
        let list = list(&bytes).unwrap();
        assert!(list.verify(1, &bytes[..GROUP]));
        let noise = noise(3 * GROUP);
        let other = super::tests::list(&noise).unwrap();
        assert!(!other.verify(1, group_of(&noise, 0)));
        assert!(!other.verify(0, &noise[..GROUP - 1]), "a truncated group is invalid");
    }

    #[test]
    fn group_list_of_largest_pack_fits_in_message() {
        assert!(group_count(limits::PACK_BYTES_MAX) <= limits::MESSAGE_GROUPS_MAX);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn any_size_yields_the_hash(size in 0_usize..9 * GROUP) {
            let noise = noise(size);
            prop_assert!(list(&noise).is_ok());
        }

        #[test]
        fn flipped_bit_fails_only_its_group(
            size in 1_usize..5 * GROUP,
            at in any::<prop::sample::Index>(),
            bit in 0_u8..8,
        ) {
            let mut bad = noise(size);
            let list = list(&bad).unwrap();
            let at = at.index(size);
            bad[at] ^= 1 << bit;
            for group in 0..list.count() {
                prop_assert_eq!(list.verify(group, group_of(&bad, group)), group != at / GROUP);
            }
        }

        #[test]
        fn corrupt_list_is_rejected(
            groups in 2_usize..9,
            at in any::<prop::sample::Index>(),
            bit in 0_u8..8,
        ) {
            let bytes = noise(groups * GROUP - 5);
            let root = *blake3::hash(&bytes).as_bytes();
            let mut list = values(&bytes);
            let at = at.index(groups * GROUP_VALUE_BYTES);
            list[at / GROUP_VALUE_BYTES][at % GROUP_VALUE_BYTES] ^= 1 << bit;
            let refused = GroupList::check(root, bytes.len() as u64, list.clone());
            prop_assert_eq!(refused, Err(GroupListError::Root));
            list.pop();
            let short = GroupList::check(root, bytes.len() as u64, list);
            prop_assert_eq!(short, Err(GroupListError::Count { expected: groups, found: groups - 1 }));
        }
    }
}
