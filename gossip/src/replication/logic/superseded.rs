//! Logic: keeps replaced snapshots listed until their replacements are durable.
//!
//! A rebase rewrites the retained snapshots into new packs and prunes the old ones. Replicas must keep the old packs
//! until they have the new, so the catalog keeps listing a replaced snapshot that had been reported durable.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::{NodeId, PackId, SnapshotId};

use super::Replicator;
use super::branch::Branch;
use super::catalog::{Catalog, Entry};
use super::codec::{catalog_bytes_max, entry_bytes};
use super::durability::DurabilityTracker;
use super::generation::Generations;
use super::holding::Gaps;
use super::part::Pack;
use crate::limits;

impl Replicator {
    /// The entries of the branch's previous catalog that must stay listed, although the store has only `retained`.
    pub(super) fn superseded(&self, branch: &Branch, retained: &[Entry]) -> Vec<Entry> {
        let (Some(before), Some(tracker)) = (self.branches.get(branch), self.trackers.get(branch)) else {
            return Vec::new();
        };
        let ids: BTreeSet<SnapshotId> = retained.iter().map(|entry| entry.id).collect();
        let removed: Vec<&Entry> = before.snapshots().filter(|entry| !ids.contains(&entry.id)).collect();
        let needed = still_needed(before, tracker, &removed, retained);
        removed.into_iter().filter(|entry| needed.contains(&entry.id)).cloned().collect()
    }

    /// Unlists superseded entries whose replacements are now durable.
    pub(super) fn release_superseded(&mut self) {
        let due = self.trackers.iter_mut().filter(|(_, tracker)| !tracker.superseded.is_empty());
        let due = due.filter_map(|(branch, tracker)| {
            std::mem::take(&mut tracker.levels_changed).then(|| branch.clone())
        });
        for branch in due.collect::<Vec<Branch>>() {
            let (Some(tracker), Some(catalog)) = (self.trackers.get(&branch), self.branches.get(&branch))
            else {
                continue;
            };
            let is_removed = |entry: &&Entry| tracker.superseded.contains(&entry.id);
            let (removed, retained): (Vec<&Entry>, Vec<&Entry>) =
                catalog.entries.iter().partition(is_removed);
            let retained: Vec<Entry> = retained.into_iter().cloned().collect();
            let needed = still_needed(catalog, tracker, &removed, &retained);
            if needed.len() < removed.len() {
                let mut catalog = Catalog::clone(catalog);
                catalog
                    .entries
                    .retain(|entry| needed.contains(&entry.id) || !tracker.superseded.contains(&entry.id));
                if let Some(tracker) = self.trackers.get_mut(&branch) {
                    tracker.superseded = needed;
                }
                self.republish(catalog);
            }
        }
    }

    /// Unlists entries that were replaced, rewritten or skipped, and that no node can supply. A new primary may have
    /// listed snapshots that the replicas had dropped or never had, and these would keep later entries from becoming
    /// durable or spread. Returns whether such an entry was found, so that the check should be repeated soon.
    pub(super) fn abandon_superseded(&mut self, branch: &Branch) -> bool {
        let others: Vec<NodeId> = self.membership.all_alive().filter(|node| *node != self.me).collect();
        let Some(catalog) = self.branches.get(branch).cloned() else { return false };
        let only = self.superseded_packs(&catalog);
        let gaps = self.gaps(branch, true);
        let tracker = self.trackers.get_mut(branch).filter(|tracker| tracker.is_live() && !others.is_empty());
        let Some(tracker) = tracker else { return false };
        let Some((to, is_stable)) = tracker.stalled_at(others.into_iter()) else { return false };
        let is_complete = only.is_empty() && gaps.is_empty();
        let lost =
            if is_complete { BTreeSet::new() } else { lost_entries(&catalog, tracker, to, (&only, &gaps)) };
        if lost.is_empty() {
            let is_pending = tracker.has_just_abandoned(to);
            if !is_pending {
                tracker.set_abandoned_at(None);
            }
            return is_pending;
        }
        if is_stable {
            tracker.superseded.retain(|id| !lost.contains(id));
            tracker.abandoned.extend(&lost);
            tracker.set_abandoned_at(Some(to));
            let mut catalog = Catalog::clone(&catalog);
            catalog.entries.retain(|entry| !lost.contains(&entry.id));
            self.republish(catalog);
        }
        true
    }

    /// The packs that only superseded entries list, which the primary no longer has.
    pub(super) fn superseded_packs(&self, catalog: &Catalog) -> BTreeSet<PackId> {
        let tracker = self.trackers.get(&catalog.line()).filter(|_| catalog.server == self.me);
        let Some(tracker) = tracker.filter(|tracker| !tracker.superseded.is_empty()) else {
            return BTreeSet::new();
        };
        let mut only: BTreeMap<PackId, bool> = BTreeMap::new();
        for entry in &catalog.entries {
            let is_superseded = tracker.superseded.contains(&entry.id);
            for pack in &entry.packs {
                *only.entry(pack.id).or_insert(true) &= is_superseded;
            }
        }
        only.into_iter().filter(|(_, only)| *only).map(|(id, _)| id).collect()
    }
}

/// The entries that neither the primary nor the replicas have, and that are no longer needed. The slowest replica has
/// the entries up to `to`. The primary lacks the packs in `only` and `gaps`.
fn lost_entries(
    catalog: &Catalog,
    tracker: &DurabilityTracker,
    to: u64,
    (only, gaps): (&BTreeSet<PackId>, &Gaps),
) -> BTreeSet<SnapshotId> {
    let is_lacking = |pack: &Pack| only.contains(&pack.id) || gaps.contains_key(&pack.id);
    let was_rewritten = |entry: &Entry| {
        let is_same = |other: &Entry| (other.term, other.seq) == (entry.term, entry.seq);
        catalog.snapshots().any(|other| other.id != entry.id && is_same(other))
    };
    // This node may not have seen another node's rebase.
    let generations = Generations::of(&catalog.entries);
    // The replicas may have skipped deltas that only the previous primary had.
    let has_gap = |entry: &&Entry| entry.packs.iter().any(|pack| gaps.contains_key(&pack.id));
    let newest_here = catalog.snapshots().filter(|entry| !has_gap(entry)).map(Entry::held).max();
    let was_skipped = |entry: &Entry| {
        entry.base.is_some()
            && entry.term != catalog.version.term
            && entry.added > tracker.spread_to()
            && Some(entry.held()) < newest_here
            && has_gap(&entry)
    };
    let is_lost = |entry: &Entry| {
        let is_next = entry.packs.iter().any(|pack| pack.added == to + 1 && is_lacking(pack));
        let is_replaced = || {
            tracker.superseded.contains(&entry.id)
                || was_rewritten(entry)
                || generations.is_obsolete(entry, &catalog.entries)
        };
        !entry.is_staged()
            && tracker.is_unrecoverable(entry.added)
            && (was_skipped(entry) || (is_next && is_replaced()))
    };
    catalog.entries.iter().filter(|entry| is_lost(entry)).map(|entry| entry.id).collect()
}

/// The `removed` entries that must stay listed until they are durably replaced, and their bases.
fn still_needed(
    before: &Catalog,
    tracker: &DurabilityTracker,
    removed: &[&Entry],
    retained: &[Entry],
) -> BTreeSet<SnapshotId> {
    let is_durable = |entry: &Entry| tracker.is_durable(entry.added, before.tolerance);
    let is_replaced = |old: &Entry| {
        let mut snapshots = retained.iter().filter(|new| !new.is_staged());
        if snapshots.clone().any(|new| new.held() == old.held()) {
            snapshots.any(|new| new.held() == old.held() && is_durable(new))
        } else {
            // The snapshot was pruned in favour of a later one.
            snapshots.any(|new| new.seq > old.seq && is_durable(new))
        }
    };
    let mut needed = BTreeSet::new();
    let mut count = retained.len();
    let mut bytes: usize = retained.iter().map(entry_bytes).sum();
    // Newest first, as far as they fit in a catalog.
    for old in removed.iter().rev().filter(|old| tracker.was_promised(old.added) && !is_replaced(old)) {
        let base = removed.iter().find(|base| Some(base.id) == old.base);
        let more: Vec<&Entry> =
            base.into_iter().chain([old]).copied().filter(|entry| !needed.contains(&entry.id)).collect();
        count += more.len();
        bytes += more.iter().map(|entry| entry_bytes(entry)).sum::<usize>();
        if count > limits::ENTRIES_MAX || bytes > catalog_bytes_max(retained) / 2 {
            break;
        }
        needed.extend(more.iter().map(|entry| entry.id));
    }
    needed
}
