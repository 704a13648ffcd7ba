//! Logic: the parts that this node stores, complete or partial.

use std::collections::BTreeMap;

use sustain_proto::PackId;

use super::part::{Part, Which, parts_of};
use super::ranges::Ranges;

/// The state of a stored part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Partial,
    Written,
    Syncing,
    Synced,
}

/// A stored part.
#[derive(Debug, Clone, Copy)]
struct Item {
    /// The stored bytes.
    bytes: u64,
    stage: Stage,
}

/// All stored parts.
#[derive(Debug, Clone, Default)]
pub(super) struct Inventory {
    items: BTreeMap<Part, Item>,
    /// The ranges of the incomplete parts.
    partial: BTreeMap<Part, Ranges>,
    /// The stored bytes of complete packs and of fragments.
    totals: [u64; 2],
    /// The parts that have become synced, or have stopped being so.
    changed: Vec<Part>,
}

impl Inventory {
    fn total_of(&mut self, part: &Part) -> &mut u64 {
        &mut self.totals[usize::from(part.which != Which::Whole)]
    }

    fn put(&mut self, part: Part, item: Item) {
        self.remove(&part);
        self.items.insert(part, item);
        *self.total_of(&part) += item.bytes;
    }

    /// Records a complete, synced part. Returns whether that is new.
    pub(super) fn put_synced(&mut self, part: Part, bytes: u64) -> bool {
        let is_new = !self.is_synced(&part);
        if is_new {
            self.put(part, Item { bytes, stage: Stage::Synced });
            self.changed.push(part);
        }
        is_new
    }

    /// Records a complete part that was not received and is not yet synced.
    pub(super) fn put_written(&mut self, part: Part, bytes: u64) {
        if !self.is_synced(&part) {
            self.put(part, Item { bytes, stage: Stage::Written });
        }
    }

    /// Records a received range. Returns whether it completes the part.
    pub(super) fn add(&mut self, part: Part, bytes: u64, range: (u64, u64)) -> bool {
        if self.is_whole(&part) {
            return false;
        }
        let mut have = self.have(&part);
        have.insert(range.0, range.1.min(bytes));
        let is_whole = have.is_whole(bytes);
        self.put(
            part,
            Item { bytes: have.bytes(), stage: if is_whole { Stage::Written } else { Stage::Partial } },
        );
        if !is_whole {
            self.partial.insert(part, have);
        }
        is_whole
    }

    /// Records that a complete part is being synced. Returns false if it already is, or has been.
    pub(super) fn begin_sync(&mut self, part: &Part) -> bool {
        let item = self.items.get_mut(part).filter(|item| item.stage == Stage::Written);
        item.map(|item| item.stage = Stage::Syncing).is_some()
    }

    /// Marks a part as synced, if it is complete.
    pub(super) fn synced(&mut self, part: &Part) {
        if let Some(item) = self.items.get_mut(part).filter(|item| item.stage != Stage::Partial) {
            item.stage = Stage::Synced;
            self.changed.push(*part);
        }
    }

    pub(super) fn remove(&mut self, part: &Part) -> bool {
        let Some(item) = self.items.remove(part) else { return false };
        self.partial.remove(part);
        *self.total_of(part) -= item.bytes;
        if item.stage == Stage::Synced {
            self.changed.push(*part);
        }
        true
    }

    /// The parts that have become synced, or have stopped being so, since the last call.
    pub(super) fn take_changed(&mut self) -> Vec<Part> {
        std::mem::take(&mut self.changed)
    }

    pub(super) fn contains(&self, part: &Part) -> bool {
        self.items.contains_key(part)
    }

    pub(super) fn is_whole(&self, part: &Part) -> bool {
        self.items.get(part).is_some_and(|item| item.stage != Stage::Partial)
    }

    pub(super) fn is_synced(&self, part: &Part) -> bool {
        self.items.get(part).is_some_and(|item| item.stage == Stage::Synced)
    }

    /// The ranges of a part that can be uploaded. A fragment is fully available if its complete pack is stored.
    pub(super) fn available(&self, part: &Part, bytes: u64) -> Ranges {
        let whole = Part { pack: part.pack, which: Which::Whole };
        if self.is_whole(part) || self.is_whole(&whole) { Ranges::whole(bytes) } else { self.have(part) }
    }

    /// The stored ranges of a part.
    pub(super) fn have(&self, part: &Part) -> Ranges {
        self.partial.get(part).cloned().unwrap_or_else(|| Ranges::whole(self.bytes_of(part)))
    }

    /// The stored parts of a pack, complete or partial.
    pub(super) fn of(&self, pack: PackId) -> impl Iterator<Item = Part> + '_ {
        self.items.range(parts_of(pack)).map(|(part, _)| *part)
    }

    pub(super) fn parts(&self) -> impl Iterator<Item = &Part> {
        self.items.keys()
    }

    pub(super) fn len(&self) -> usize {
        self.items.len()
    }

    /// The stored bytes of a part.
    pub(super) fn bytes_of(&self, part: &Part) -> u64 {
        self.items.get(part).map_or(0, |item| item.bytes)
    }

    /// The stored bytes of complete packs and of fragments.
    pub(super) fn totals(&self) -> [u64; 2] {
        self.totals
    }
}
