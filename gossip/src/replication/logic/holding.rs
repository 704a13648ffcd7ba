//! Logic: determines which of a catalog's packs and lists this node has synced, without visiting the lists whose
//! packs have not changed.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::{PackId, SnapshotId};

use super::Replicator;
use super::branch::Branch;
use super::catalog::{Catalog, Entry};
use super::listing::Listing;
use super::part::{Pack, Part};

/// The size of some parts, and how much of that has not arrived.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Tally {
    pub(super) bytes: u64,
    pub(super) missing_bytes: u64,
}

impl Tally {
    fn plus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_add(other.bytes),
            missing_bytes: self.missing_bytes.saturating_add(other.missing_bytes),
        }
    }
}

/// What is known about the packs of a list. Each array is indexed by `is_whole`.
#[derive(Debug, Clone, Copy, Default)]
struct OfList {
    /// The number of leading packs that are synced.
    synced: [usize; 2],
    tallies: [Option<Tally>; 2],
}

/// What is known from earlier checks.
#[derive(Debug, Clone, Default)]
pub(super) struct Holding {
    lists: BTreeMap<PackId, OfList>,
    /// The packs and lists of each branch that may have gaps, indexed by `is_whole`.
    unsure: BTreeMap<Branch, [BTreeSet<PackId>; 2]>,
}

impl Holding {
    /// Forgets what is known of a pack, and of the lists that contain it, because it has changed or lost a part.
    pub(super) fn doubt(&mut self, listing: &Listing, id: &PackId) {
        self.lists.remove(id);
        for (mention, _) in listing.mentions(id) {
            self.lists.remove(&mention.pack.id);
            self.doubt_in(&mention.branch, mention.pack.id);
        }
    }

    /// Records that a branch has started naming a pack or list.
    pub(super) fn doubt_in(&mut self, branch: &Branch, id: PackId) {
        if !self.unsure.contains_key(branch) {
            self.unsure.insert(branch.clone(), Default::default());
        }
        self.unsure.get_mut(branch).into_iter().flatten().for_each(|unsure| _ = unsure.insert(id));
    }

    /// Forgets a pack or list that a branch no longer names.
    pub(super) fn forget_in(&mut self, branch: &Branch, id: &PackId) {
        let Some(unsure) = self.unsure.get_mut(branch) else { return };
        unsure.iter_mut().for_each(|unsure| _ = unsure.remove(id));
        if unsure.iter().all(BTreeSet::is_empty) {
            self.unsure.remove(branch);
        }
    }

    /// Records that a list has one more synced part.
    pub(super) fn gained(&mut self, list: &PackId) {
        if let Some(known) = self.lists.get_mut(list) {
            known.tallies = [None; 2];
        }
    }
}

/// A pack or list that is not completely synced.
#[derive(Debug, Clone, Copy)]
pub(super) struct Gap {
    pub(super) pack: Pack,
    /// A missing part, unless this node has no fragment index yet.
    pub(super) part: Option<Part>,
}

/// The gaps of a branch.
pub(super) type Gaps = BTreeMap<PackId, Gap>;

/// The entries of a catalog that have no gaps and are not `unimported`, and of whose bases the same is true.
pub(super) fn complete_entries(
    catalog: &Catalog,
    gaps: &Gaps,
    unimported: &BTreeSet<SnapshotId>,
) -> BTreeSet<u64> {
    let first = gaps.values().map(|gap| gap.pack.added).min().unwrap_or(u64::MAX);
    let has_gap = |entry: &Entry| {
        let is_gap = |pack: &Pack| pack.added >= first && gaps.contains_key(&pack.id);
        unimported.contains(&entry.id) || (entry.added >= first && entry.packs.iter().any(is_gap))
    };
    let bases = catalog.entries.iter().filter(|entry| entry.base.is_none() && !has_gap(entry));
    let bases: BTreeSet<_> = bases.map(|base| base.id).collect();
    let is_complete = |entry: &&Entry| match entry.base {
        Some(base) => bases.contains(&base) && !has_gap(entry),
        None => bases.contains(&entry.id),
    };
    catalog.entries.iter().filter(is_complete).map(|entry| entry.added).collect()
}

impl Replicator {
    /// The packs and lists of a branch that this node has not synced, as complete packs or as its fragment.
    pub(super) fn gaps(&mut self, branch: &Branch, is_whole: bool) -> Gaps {
        let shape = usize::from(is_whole);
        let unsure = self.holding.unsure.get(branch).into_iter().flat_map(|unsure| &unsure[shape]);
        let unsure: Vec<Pack> = unsure.filter_map(|id| self.listing.named_in(branch, id)).collect();
        let gaps: Gaps =
            unsure.into_iter().filter_map(|pack| Some((pack.id, self.gap(pack, is_whole)?))).collect();
        if let Some(unsure) = self.holding.unsure.get_mut(branch) {
            unsure[shape].retain(|id| gaps.contains_key(id));
        }
        gaps
    }

    /// The gap in a pack, or in a list or its contents.
    fn gap(&mut self, pack: Pack, is_whole: bool) -> Option<Gap> {
        let gap = |missing: &Pack, index| Some(Gap { pack, part: missing.held(is_whole, index) });
        if !self.holds(&pack, is_whole) {
            return gap(&pack, self.claim.index);
        }
        if !pack.is_list() {
            return None;
        }
        let Some(packs) = self.listing.lists().get(&pack.id) else { return gap(&pack, self.claim.index) };
        let mut known = self.holding.lists.get(&pack.id).copied().unwrap_or_default();
        let synced = &mut known.synced[usize::from(is_whole)];
        *synced += packs.iter().skip(*synced).take_while(|pack| self.holds(pack, is_whole)).count();
        let found = packs.get(*synced).and_then(|missing| gap(missing, self.claim.index));
        self.holding.lists.insert(pack.id, known);
        found
    }

    fn holds(&self, pack: &Pack, is_whole: bool) -> bool {
        self.count_visit();
        // If another branch encodes the pack differently, the stored parts do not count for this one.
        let is_same = |known: Pack| (known.cut, known.sheet) == (pack.cut, pack.sheet);
        pack.held(is_whole, self.claim.index).is_some_and(|part| self.inventory.is_synced(&part))
            && self.pack(&pack.id).is_some_and(is_same)
    }

    /// This node's share of a snapshot and its base.
    pub(super) fn tally(&mut self, catalog: &Catalog, entry: &Entry) -> Tally {
        let is_whole = catalog.is_whole_holder(&self.me);
        let mut sum = Tally::default();
        for pack in catalog.needed_by(entry).values() {
            sum = sum.plus(self.tally_pack(pack, is_whole));
            if pack.is_list() {
                sum = sum.plus(self.tally_contents(pack, is_whole));
            }
        }
        sum
    }

    fn tally_pack(&self, pack: &Pack, is_whole: bool) -> Tally {
        self.count_visit();
        let part = if is_whole { pack.whole() } else { pack.share(self.claim.index.unwrap_or_default()) };
        let bytes = pack.part_bytes(part.which);
        Tally { bytes, missing_bytes: bytes.saturating_sub(self.inventory.bytes_of(&part)) }
    }

    fn tally_contents(&mut self, list: &Pack, is_whole: bool) -> Tally {
        let Some(packs) = self.listing.lists().get(&list.id) else {
            let bytes = list.content_bytes(is_whole);
            return Tally { bytes, missing_bytes: bytes };
        };
        let mut known = self.holding.lists.get(&list.id).copied().unwrap_or_default();
        let tally = *known.tallies[usize::from(is_whole)].get_or_insert_with(|| {
            packs.iter().map(|pack| self.tally_pack(pack, is_whole)).fold(Tally::default(), Tally::plus)
        });
        self.holding.lists.insert(list.id, known);
        tally
    }
}
