//! Splits a snapshot index into parts that consecutive snapshots share.
//!
//! A delta's index lists everything that differs from the base, which is a lot after a few hundred snapshots, whereas
//! little changes from one snapshot to the next. Each snapshot therefore adds one part with its changes, and merges
//! into it the preceding parts that are less than twice as large. As in a log-structured merge tree (O'Neil et al.,
//! 1996), an entry is rewritten only when its part doubles, and the number of parts is logarithmic.

use std::sync::Arc;

use sustain_proto::limits::INDEX_PARTS_MAX;
use sustain_proto::{IndexRoot, RegionIndex, SnapshotIndex};

/// A stored part of an index.
#[derive(Debug, Clone)]
pub(crate) struct IndexPart {
    pub(crate) root: IndexRoot,
    pub(crate) index: Arc<SnapshotIndex>,
}

pub(crate) fn entries(index: &SnapshotIndex) -> usize {
    index.regions.values().map(RegionIndex::len).sum()
}

/// Adds an older part's entries for the positions that the newer part does not mention.
fn merge_older(newer: &mut SnapshotIndex, older: &SnapshotIndex) {
    for (name, chunks) in &older.regions {
        let newer = newer.regions.entry(name.clone()).or_default();
        *newer = chunks.overlaid_by(newer);
    }
}

/// Merges parts, which are given oldest first.
pub(crate) fn merged<'a>(parts: impl DoubleEndedIterator<Item = &'a SnapshotIndex>) -> SnapshotIndex {
    let mut all = SnapshotIndex::default();
    parts.rev().for_each(|part| merge_older(&mut all, part));
    all
}

/// Appends a change to these parts. Returns the parts that remain, and the new part to store unless the change is
/// empty.
pub(crate) fn extend(
    mut parts: Vec<IndexPart>,
    change: SnapshotIndex,
) -> (Vec<IndexPart>, Option<SnapshotIndex>) {
    if entries(&change) == 0 {
        return (parts, None);
    }
    let mut new = change;
    while let Some(last) = parts.pop() {
        if entries(&last.index) >= 2 * entries(&new) && parts.len() + 1 < INDEX_PARTS_MAX {
            parts.push(last);
            break;
        }
        merge_older(&mut new, &last.index);
    }
    (parts, Some(new))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use sustain_proto::{ChunkId, RegionName};

    use super::*;

    fn changes() -> impl Strategy<Value = Vec<Vec<(u64, u8)>>> {
        let change = prop::collection::vec((0_u64..200, 0_u8..9), 0..40);
        prop::collection::vec(change, 0..60)
    }

    fn index(change: &[(u64, u8)]) -> SnapshotIndex {
        let chunks = change.iter().map(|(at, id)| (*at, (*id > 0).then(|| ChunkId::from_bytes([*id; 32]))));
        SnapshotIndex { regions: [(RegionName::new("ram".to_owned()).unwrap(), chunks.collect())].into() }
    }

    proptest! {
        #[test]
        fn merged_parts_equal_all_changes(changes in changes()) {
            let mut parts = Vec::new();
            let mut all = SnapshotIndex::default();
            let (mut written, mut changed) = (0, 0);
            for change in &changes {
                let change = index(change);
                let mut newest = change.clone();
                merge_older(&mut newest, &all);
                all = newest;
                changed += entries(&change);
                let (mut kept, new) = extend(parts, change);
                if let Some(new) = new {
                    written += entries(&new);
                    let root = new.encode().unwrap().0;
                    kept.push(IndexPart { root, index: Arc::new(new) });
                }
                parts = kept;
                let together = merged(parts.iter().map(|part| part.index.as_ref()));
                prop_assert_eq!(entries(&together), entries(&all));
                prop_assert!(entries(&all) == 0 || together == all);
                let sizes: Vec<usize> = parts.iter().map(|part| entries(&part.index)).collect();
                prop_assert!(sizes.windows(2).all(|pair| pair[0] >= 2 * pair[1]), "{:?}", sizes);
            }
            // An index of 200 positions doubles fewer than eight times.
            prop_assert!(written <= 9 * changed);
        }
    }
}
