//! The nodes of a format 2 base's index, a Merkle tree of fixed height, and the content hash that it defines.
//!
//! ```text
//! level 4   the root: one slot per region, in the order of the manifest
//! level 3   one region: 2^28 positions
//! level 2   2^21 positions
//! level 1   2^14 positions
//! level 0   a leaf: one slot for each of 2^7 positions
//! ```
//!
//! A slot whose positions are all zero is omitted, so equal contents have trees of equal shape. A node is stored as a
//! chunk. Its id covers the locations of everything below it, whereas its [`Summary`] covers only chunk ids.

use serde::{Deserialize, Serialize};
use sustain_proto::limits::{CHUNK_BYTES, REGION_BYTES_MAX};
use sustain_proto::{
    ChunkId, ContentHash, Format, PlacedChunk, Region, bounded, chunk_count, decode, encode,
};

const FORMAT: Format = Format { name: "index node", magic: *b"SUSt", version: 1, bytes_max: CHUNK_BYTES };

const WIDTH_BITS: u32 = 7;
/// The slots of a node.
pub(crate) const WIDTH: u64 = 1 << WIDTH_BITS;
/// The level of the node that covers an entire region.
pub(crate) const REGION_LEVEL: u8 = 3;
/// The level of the root.
pub(crate) const ROOT_LEVEL: u8 = REGION_LEVEL + 1;

const _: () = assert!(span(REGION_LEVEL) == chunk_count(REGION_BYTES_MAX));

/// The positions that a node of this level covers.
pub(crate) const fn span(level: u8) -> u64 {
    1 << (WIDTH_BITS * (level as u32 + 1))
}

/// The slot in its parent of the node or position with this number.
pub(crate) const fn slot_of(number: u64) -> u8 {
    (number % WIDTH) as u8
}

/// The ids in the slots of a leaf; `None` stands for zeros.
pub(crate) type LeafIds = [Option<ChunkId>; WIDTH as usize];

/// The contents below a node, regardless of where they are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Summary {
    hash: [u8; 32],
    /// The number of non-zero positions.
    pub(crate) chunks: u64,
}

impl Summary {
    /// Summarises a node's slots, which are given in ascending order. Returns `None` if there are none.
    pub(crate) fn of(level: u8, slots: impl Iterator<Item = (u8, Self)>) -> Option<Self> {
        let (mut bytes, mut chunks) = (vec![level], 0_u64);
        for (slot, summary) in slots {
            bytes.push(slot);
            bytes.extend_from_slice(&summary.hash);
            chunks = chunks.saturating_add(summary.chunks);
        }
        (chunks > 0).then(|| Self { hash: blake3::derive_key("sustain 2026 index node v2", &bytes), chunks })
    }

    /// Summarises the slots of a leaf.
    pub(crate) fn of_leaf(slots: impl Iterator<Item = (u8, ChunkId)>) -> Option<Self> {
        Self::of(0, slots.map(|(slot, id)| (slot, Self { hash: *id.as_bytes(), chunks: 1 })))
    }
}

/// The content hash of a format 2 snapshot, given the summary of each of its regions.
pub(crate) fn content_hash(regions: &[Region], summaries: &[Option<Summary>]) -> ContentHash {
    let mut bytes = Vec::new();
    for (region, summary) in regions.iter().zip(summaries) {
        let name = region.name.as_str().as_bytes();
        bytes.extend_from_slice(&(name.len() as u64).to_le_bytes());
        bytes.extend_from_slice(name);
        bytes.extend_from_slice(&region.bytes.to_le_bytes());
        bytes.extend_from_slice(&summary.map_or([0; 32], |summary| summary.hash));
    }
    ContentHash::from_bytes(blake3::derive_key("sustain 2026 snapshot contents v2", &bytes))
}

/// A node as its parent describes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Child {
    pub(crate) node: PlacedChunk,
    pub(crate) summary: Summary,
}

/// A node of the tree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Node {
    pub(crate) level: u8,
    /// The occupied slots in ascending order: chunks of a region in a leaf, and nodes otherwise.
    #[serde(deserialize_with = "bounded::list::<_, _, { WIDTH as usize }>")]
    pub(crate) slots: Vec<(u8, PlacedChunk)>,
    /// The summary of the node in each occupied slot; empty in a leaf.
    #[serde(deserialize_with = "bounded::list::<_, _, { WIDTH as usize }>")]
    summaries: Vec<Summary>,
}

impl Node {
    pub(crate) fn leaf(slots: Vec<(u8, PlacedChunk)>) -> Self {
        Self { level: 0, slots, summaries: Vec::new() }
    }

    pub(crate) fn branch(level: u8, children: Vec<(u8, Child)>) -> Self {
        let (slots, summaries) =
            children.into_iter().map(|(slot, child)| ((slot, child.node), child.summary)).unzip();
        Self { level, slots, summaries }
    }

    fn find(&self, slot: u8) -> Result<usize, usize> {
        self.slots.binary_search_by_key(&slot, |(slot, _)| *slot)
    }

    /// The chunk in a slot.
    pub(crate) fn get(&self, slot: u8) -> Option<PlacedChunk> {
        self.find(slot).ok().map(|found| self.slots[found].1)
    }

    /// Fills or empties a slot of a leaf, and returns what it held.
    pub(crate) fn set(&mut self, slot: u8, chunk: Option<PlacedChunk>) -> Option<PlacedChunk> {
        match (self.find(slot), chunk) {
            (Ok(found), Some(chunk)) => Some(std::mem::replace(&mut self.slots[found].1, chunk)),
            (Ok(found), None) => Some(self.slots.remove(found).1),
            (Err(place), Some(chunk)) => {
                self.slots.insert(place, (slot, chunk));
                None
            }
            (Err(_), None) => None,
        }
    }

    /// The node in a slot; always `None` in a leaf.
    pub(crate) fn child(&self, slot: u8) -> Option<Child> {
        let found = self.find(slot).ok()?;
        Some(Child { node: self.slots[found].1, summary: *self.summaries.get(found)? })
    }

    /// The nodes in all slots; none in a leaf.
    pub(crate) fn children(&self) -> impl Iterator<Item = (u8, Child)> + '_ {
        let both = self.slots.iter().zip(&self.summaries);
        both.map(|(&(slot, node), &summary)| (slot, Child { node, summary }))
    }

    /// The ids in all slots.
    pub(crate) fn ids(&self) -> LeafIds {
        let mut ids = [None; WIDTH as usize];
        self.slots.iter().for_each(|(slot, chunk)| ids[usize::from(*slot)] = Some(chunk.id));
        ids
    }

    /// Its summary; `None` if it is empty.
    pub(crate) fn summary(&self) -> Option<Summary> {
        match self.level {
            0 => Summary::of_leaf(self.slots.iter().map(|(slot, chunk)| (*slot, chunk.id))),
            level => Summary::of(level, self.children().map(|(slot, child)| (slot, child.summary))),
        }
    }

    /// The memory that it occupies.
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + size_of_val(self.slots.as_slice()) + size_of_val(self.summaries.as_slice())
    }

    pub(crate) fn encode(&self) -> Result<Vec<u8>, String> {
        self.check()?;
        encode(FORMAT, self).map_err(|error| error.to_string())
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let node: Self = decode(FORMAT, bytes).map_err(|error| error.to_string())?;
        node.check()?;
        Ok(node)
    }

    fn check(&self) -> Result<(), String> {
        let summaries = if self.level == 0 { 0 } else { self.slots.len() };
        let is_valid = self.level <= ROOT_LEVEL
            && self.summaries.len() == summaries
            && self.slots.last().is_some_and(|(slot, _)| u64::from(*slot) < WIDTH)
            && self.slots.is_sorted_by(|one, next| one.0 < next.0)
            && self.slots.iter().all(|(_, chunk)| chunk.weight > 0)
            && self.summaries.iter().all(|summary| (1..=span(self.level - 1)).contains(&summary.chunks));
        if is_valid { Ok(()) } else { Err("an index node has invalid slots".to_owned()) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn placed(id: u8, pack: u64) -> PlacedChunk {
        PlacedChunk { id: ChunkId::from_bytes([id; 32]), pack, record: u32::MAX, weight: u32::MAX }
    }

    fn nodes() -> impl Strategy<Value = Node> {
        let slots = prop::collection::btree_map(0..WIDTH as u8, (any::<u8>(), any::<u64>()), 1..=128);
        (0..=ROOT_LEVEL, slots).prop_map(|(level, slots)| {
            let slots = slots.into_iter().map(|(slot, (id, pack))| (slot, placed(id, pack)));
            let child = |node| Child { node, summary: Summary { hash: [level; 32], chunks: 1 } };
            match level {
                0 => Node::leaf(slots.collect()),
                _ => Node::branch(level, slots.map(|(slot, node)| (slot, child(node))).collect()),
            }
        })
    }

    #[test]
    fn a_summary_covers_ids_and_slots_but_not_locations() {
        let summary = |slot, id, pack| Node::leaf(vec![(slot, placed(id, pack))]).summary();
        assert_eq!(summary(1, 2, 3), summary(1, 2, 4));
        assert_ne!(summary(1, 2, 3), summary(0, 2, 3));
        assert_ne!(summary(1, 2, 3), summary(1, 5, 3));
        assert_eq!(Node::leaf(Vec::new()).summary(), None);
    }

    #[test]
    fn impossible_nodes_are_refused() {
        let chunk = placed(1, 1);
        let leaves = [
            vec![],
            vec![(128, chunk)],
            vec![(2, chunk), (2, chunk)],
            vec![(0, PlacedChunk { weight: 0, ..chunk })],
        ];
        let branch = Node { level: 1, slots: vec![(0, chunk)], summaries: Vec::new() };
        for node in leaves.into_iter().map(Node::leaf).chain([branch]) {
            assert!(node.encode().is_err(), "{node:?}");
            assert!(Node::decode(&encode(FORMAT, &node).unwrap()).is_err(), "{node:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn nodes_round_trip_and_damaged_ones_are_safe(node in nodes(), at: usize, byte: u8) {
            let mut bytes = node.encode().unwrap();
            prop_assert_eq!(Node::decode(&bytes), Ok(node));
            let at = at % bytes.len();
            prop_assert!(Node::decode(&bytes[..at]).is_err());
            bytes[at] = byte;
            if let Ok(node) = Node::decode(&bytes) {
                prop_assert_eq!(node.ids().iter().flatten().count(), node.slots.len());
                prop_assert!(node.summary().is_some());
            }
        }
    }
}
