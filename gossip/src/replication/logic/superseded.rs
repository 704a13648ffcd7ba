//! Logic: snapshots that a server's store has replaced by others, while these are not durable yet.
//!
//! A rebase describes what it keeps anew, in new packs, and drops the old ones. The others are to hold on to what they
//! have until they have the new: so the catalog goes on listing what was replaced, if it was said to be durable.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::{NodeId, PackId, SnapshotId};

use super::Replicator;
use super::branch::Branch;
use super::catalog::{Catalog, Entry};
use super::codec::entry_bytes;
use super::durability_tracker::DurabilityTracker;
use super::generation::Generations;
use super::part::Pack;
use crate::limits;

impl Replicator {
    /// Of a line's catalog of before: what is still to be kept, though the store retains only these now.
    pub(super) fn superseded(&self, line: &Branch, retained: &[Entry]) -> Vec<Entry> {
        let (Some(before), Some(steward)) = (self.lines.get(line), self.stewards.get(line)) else {
            return Vec::new();
        };
        let ids: BTreeSet<SnapshotId> = retained.iter().map(|entry| entry.id).collect();
        let gone: Vec<&Entry> = before.entries.iter().filter(|entry| !ids.contains(&entry.id)).collect();
        let needed = still_needed(before, steward, &gone, retained);
        gone.into_iter().filter(|entry| needed.contains(&entry.id)).cloned().collect()
    }

    /// Lists no longer what was replaced and whose successors are durable by now.
    pub(super) fn let_superseded_go(&mut self) {
        let lines: Vec<Branch> = self.stewards.keys().cloned().collect();
        for line in lines {
            let Some(steward) = self.stewards.get_mut(&line) else { continue };
            if steward.superseded.is_empty() || !std::mem::take(&mut steward.has_news) {
                continue;
            }
            let (Some(steward), Some(catalog)) = (self.stewards.get(&line), self.lines.get(&line)) else {
                continue;
            };
            let is_gone = |entry: &&Entry| steward.superseded.contains(&entry.id);
            let (gone, retained): (Vec<&Entry>, Vec<&Entry>) = catalog.entries.iter().partition(is_gone);
            let retained: Vec<Entry> = retained.into_iter().cloned().collect();
            let needed = still_needed(catalog, steward, &gone, &retained);
            if needed.len() < gone.len() {
                let mut catalog = Catalog::clone(catalog);
                catalog
                    .entries
                    .retain(|entry| needed.contains(&entry.id) || !steward.superseded.contains(&entry.id));
                if let Some(steward) = self.stewards.get_mut(&line) {
                    steward.superseded = needed;
                }
                self.publish_anew(catalog, 0);
            }
        }
    }

    /// Lists no longer what was replaced and can't be had: what the store has replaced, and other forms of what it has.
    /// A node that has just become the server may have listed what the others had dropped, or were about to; nothing
    /// that comes after it would ever be durable. True if there is such a thing, and it is to be looked at again soon.
    pub(super) fn give_superseded_up(&mut self, line: &Branch) -> bool {
        let others: Vec<NodeId> = self.attendance.all_alive().filter(|node| *node != self.me).collect();
        let Some(catalog) = self.lines.get(line).cloned() else { return false };
        let only = self.superseded_packs(&catalog);
        let steward = self.stewards.get_mut(line).filter(|steward| steward.is_live() && !others.is_empty());
        let Some(steward) = steward else { return false };
        let Some((to, is_certain)) = steward.stuck_at(others.into_iter()) else { return false };
        let is_lacking = |pack: &Pack| only.contains(&pack.id) || !self.shelf.is_synced(&pack.whole());
        let has_another_form = |entry: &Entry| {
            let is_one = |other: &Entry| (other.term, other.seq) == (entry.term, entry.seq);
            catalog.entries.iter().any(|other| other.id != entry.id && is_one(other))
        };
        // Of another node's rebase this one need not have taken note.
        let generations = Generations::of(&catalog.entries);
        let is_lost = |entry: &Entry| {
            let is_next = entry.packs.iter().any(|pack| pack.added == to + 1 && is_lacking(pack));
            is_next
                && steward.is_beyond_others(entry.added)
                && (steward.superseded.contains(&entry.id)
                    || has_another_form(entry)
                    || generations.did_away_with(entry, &catalog.entries))
        };
        let (lost, left): (Vec<Entry>, Vec<Entry>) = catalog.entries.iter().cloned().partition(is_lost);
        if lost.is_empty() {
            let awaits = steward.has_just_given_up(to);
            if !awaits {
                steward.gave_up_at(None);
            }
            return awaits;
        }
        if is_certain {
            lost.iter().for_each(|entry| _ = steward.superseded.remove(&entry.id));
            steward.gave_up_at(Some(to));
            self.publish_anew(Catalog { entries: left, ..Catalog::clone(&catalog) }, 0);
        }
        true
    }

    /// Packs that only what was replaced lists: this line's server does not have them any more.
    pub(super) fn superseded_packs(&self, catalog: &Catalog) -> BTreeSet<PackId> {
        let steward = self.stewards.get(&catalog.line()).filter(|_| catalog.server == self.me);
        let Some(steward) = steward.filter(|steward| !steward.superseded.is_empty()) else {
            return BTreeSet::new();
        };
        let mut only: BTreeMap<PackId, bool> = BTreeMap::new();
        for entry in &catalog.entries {
            let is_superseded = steward.superseded.contains(&entry.id);
            for pack in &entry.packs {
                *only.entry(pack.id).or_insert(true) &= is_superseded;
            }
        }
        only.into_iter().filter(|(_, only)| *only).map(|(id, _)| id).collect()
    }
}

/// Which of these must stay until others take their place, with their bases.
fn still_needed(
    before: &Catalog,
    steward: &DurabilityTracker,
    gone: &[&Entry],
    retained: &[Entry],
) -> BTreeSet<SnapshotId> {
    let is_durable = |entry: &Entry| steward.is_durable(entry.added, before.tolerance);
    let is_replaced = |old: &Entry| {
        let is_same = |new: &Entry| (new.term, new.seq) == (old.term, old.seq);
        if retained.iter().any(is_same) {
            retained.iter().any(|new| is_same(new) && is_durable(new))
        } else {
            // It was dropped for good, in favour of what came after it.
            retained.iter().any(|new| new.seq > old.seq && is_durable(new))
        }
    };
    let mut needed = BTreeSet::new();
    let mut count = retained.len();
    let mut bytes: usize = retained.iter().map(entry_bytes).sum();
    // The newest first, as far as a catalog has room.
    for old in gone.iter().rev().filter(|old| steward.was_promised(old.added) && !is_replaced(old)) {
        let base = gone.iter().find(|base| Some(base.id) == old.base);
        let more: Vec<&Entry> =
            base.into_iter().chain([old]).copied().filter(|entry| !needed.contains(&entry.id)).collect();
        count += more.len();
        bytes += more.iter().map(|entry| entry_bytes(entry)).sum::<usize>();
        if count > limits::ENTRIES_MAX || bytes > limits::CATALOG_BYTES_MAX / 2 {
            break;
        }
        needed.extend(more.iter().map(|entry| entry.id));
    }
    needed
}
