//! Logic: the contents of pack lists, indexed by pack.
//!
//! A large snapshot names its packs through *lists*, which are replicated like packs. Successive bases share most of
//! their lists, so everything that is computed per list costs in proportion to the change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::PackId;

use super::part::Pack;

/// The lists whose contents are known.
#[derive(Debug, Clone, Default)]
pub(crate) struct Lists {
    slot_of: BTreeMap<PackId, u64>,
    slots: BTreeMap<u64, (PackId, Arc<[Pack]>)>,
    /// For each listed pack: the start of its id, its list's slot and its position there. The pack itself is in
    /// memory only once, in the list.
    members: BTreeSet<(u64, u64, u32)>,
    last_slot: u64,
}

fn prefix(id: &PackId) -> u64 {
    id.as_bytes().first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

impl Lists {
    /// Adds a list, unless it is known.
    pub(crate) fn insert(&mut self, id: PackId, packs: Arc<[Pack]>) {
        if self.slot_of.contains_key(&id) {
            return;
        }
        self.last_slot += 1;
        let slot = self.last_slot;
        self.members.extend(packs.iter().zip(0..).map(|(pack, at)| (prefix(&pack.id), slot, at)));
        self.slot_of.insert(id, slot);
        self.slots.insert(slot, (id, packs));
    }

    /// Removes a list and returns its contents.
    pub(crate) fn remove(&mut self, id: &PackId) -> Option<Arc<[Pack]>> {
        let slot = self.slot_of.remove(id)?;
        let (_, packs) = self.slots.remove(&slot)?;
        for (pack, at) in packs.iter().zip(0..) {
            self.members.remove(&(prefix(&pack.id), slot, at));
        }
        Some(packs)
    }

    /// The contents of a list.
    pub(crate) fn get(&self, id: &PackId) -> Option<&Arc<[Pack]>> {
        self.slots.get(self.slot_of.get(id)?).map(|(_, packs)| packs)
    }

    /// The lists that contain a pack, each with its description of the pack.
    pub(crate) fn containing(&self, id: PackId) -> impl Iterator<Item = (PackId, &Pack)> {
        let found = self.members.range((prefix(&id), 0, 0)..=(prefix(&id), u64::MAX, u32::MAX));
        found.filter_map(move |(_, slot, at)| {
            let (list, packs) = self.slots.get(slot)?;
            packs.get(*at as usize).filter(|pack| pack.id == id).map(|pack| (*list, pack))
        })
    }

    /// All lists and their contents.
    pub(crate) fn all(&self) -> impl Iterator<Item = (PackId, &Arc<[Pack]>)> {
        self.slots.values().map(|(id, packs)| (*id, packs))
    }
}
