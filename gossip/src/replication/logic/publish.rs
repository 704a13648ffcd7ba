//! Logic: on the primary, builds and publishes catalogs and chooses the encoders.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::{Held, NodeId, PackId, Signature, SnapshotId, Term, TermOrigin};

use super::Replicator;
use super::branch::Branch;
use super::catalog::{Catalog, Entry, Version, mentioned_packs};
use super::claims::mix;
use super::codec::{catalog_bytes_max, entry_bytes};
use super::durability::DurabilityTracker;
use super::event::Action;
use super::generation::Generations;
use crate::limits;

/// Nodes other than the primary that hold new packs in full and encode fragments, including warm standbys.
const ENCODERS: usize = 2;

/// The fields of [`Event::Retained`](super::Event::Retained).
pub(super) struct Retained {
    pub(super) branch: Branch,
    pub(super) tolerance: u8,
    pub(super) warm: Vec<NodeId>,
    pub(super) terms: BTreeMap<Term, Option<TermOrigin>>,
    pub(super) merged: BTreeSet<Held>,
    pub(super) entries: Vec<Entry>,
    pub(super) lacking: BTreeSet<PackId>,
}

impl Replicator {
    /// Publishes the snapshots that this node retains as a service's primary.
    pub(super) fn on_retained(&mut self, retained: Retained) {
        let Retained { branch, tolerance, warm, mut terms, mut merged, mut entries, lacking } = retained;
        if branch.term.node != self.me {
            return;
        }
        if let Some(tracker) = self.trackers.get_mut(&branch) {
            let is_lacking = |entry: &&Entry| entry.packs.iter().any(|pack| lacking.contains(&pack.id));
            let absent = entries.iter().filter(is_lacking).map(|entry| entry.id);
            tracker.abandoned = absent.filter(|id| tracker.abandoned.contains(id)).collect();
            entries.retain(|entry| !tracker.abandoned.contains(&entry.id));
        }
        let before = self.branches.get(&branch).or_else(|| self.closest_catalog(&branch, &entries)).cloned();
        // A branch can grow after it was covered, and the peers do not ask again for a number that was covered.
        let number = number_entries(before.as_deref(), self.branches.covered_number(&branch), &mut entries);
        let superseded = self.superseded(&branch, &entries);
        let superseded_ids = superseded.iter().map(|entry| entry.id).collect();
        let known = self.branches.of(&branch.service).flat_map(|catalog| &catalog.entries).chain(&entries);
        known.for_each(|entry| {
            terms.entry(entry.term).or_insert(entry.origin);
        });
        for (term, origin) in self.branches.of(&branch.service).flat_map(|catalog| &catalog.terms) {
            terms.entry(*term).or_insert(*origin);
        }
        // Merges recorded in the previous or inherited catalog remain in force.
        merged.extend(before.iter().flat_map(|before| &before.merged));
        while terms.len() > limits::TERMS_MAX {
            terms.pop_first();
        }
        while merged.len() > limits::MERGED_MAX {
            merged.pop_first();
        }
        for ((), pack) in mentioned_packs(&entries, |_| ()) {
            if lacking.contains(&pack.id) {
                if self.inventory.is_synced(&pack.whole()) {
                    self.on_lost(&pack.whole());
                }
            } else if self.inventory.put_synced(pack.whole(), pack.bytes) {
                self.end_rebuild(&pack.whole());
                self.jobs.end(&pack.whole());
                self.stale.packs.insert(pack.id);
            }
        }
        entries.extend(superseded);
        entries.sort_by_key(|entry| entry.added);
        let own = self.trackers.get(&branch).map(DurabilityTracker::spread_to);
        let spread_to = own.max(before.as_ref().map(|before| before.spread_to)).unwrap_or(0);
        let inherits = before.as_ref().and_then(|before| {
            if before.version.term == branch.term { before.inherits } else { Some(before.version) }
        });
        let warm: BTreeSet<NodeId> = warm.into_iter().filter(|node| *node != self.me).collect();
        let catalog = Catalog {
            service: branch.service.clone(),
            version: Version { term: branch.term, number },
            inherits,
            server: self.me,
            tolerance,
            warm: warm.into_iter().take(limits::WARM_MAX).collect(),
            encoders: before.as_ref().map(|before| before.encoders.clone()).unwrap_or_default(),
            spread_to,
            terms,
            merged,
            entries,
            signature: Signature::from_bytes(&[0; 64]),
        };
        let already = before.map_or(0, |before| before.version.number);
        let tracker = self.trackers.entry(branch).or_default();
        tracker.superseded = superseded_ids;
        tracker.begin(self.now_ms, already, &catalog);
        tracker.doubt(&self.doubted);
        self.publish(catalog);
    }

    /// The catalog of another branch that lists most of these snapshots; the greatest term breaks ties.
    fn closest_catalog(&self, branch: &Branch, entries: &[Entry]) -> Option<&Arc<Catalog>> {
        let ids: BTreeSet<SnapshotId> = entries.iter().map(|entry| entry.id).collect();
        let common =
            |catalog: &Catalog| catalog.entries.iter().filter(|entry| ids.contains(&entry.id)).count();
        self.branches.of(&branch.service).max_by_key(|catalog| (common(catalog), catalog.version.term))
    }

    /// Chooses live encoders, then signs and publishes the catalog.
    pub(super) fn publish(&mut self, mut catalog: Catalog) {
        // Remove deltas whose base was abandoned. They cannot be completed, and would keep all later entries from
        // becoming durable.
        let bases: BTreeSet<SnapshotId> =
            catalog.entries.iter().filter(|entry| entry.base.is_none()).map(|entry| entry.id).collect();
        catalog.entries.retain(|entry| entry.base.is_none_or(|base| bases.contains(&base)));
        catalog.encoders = self.pick_encoders(&catalog);
        let bytes: usize = catalog.entries.iter().map(entry_bytes).sum();
        let is_large =
            catalog.entries.len() > limits::ENTRIES_MAX || bytes > catalog_bytes_max(&catalog.entries) / 2;
        let mut hashes = self.entry_hashes.remove(&catalog.line()).unwrap_or_default();
        if is_large || !catalog.sign(&*self.signer, &mut hashes) {
            let Branch { service, term } = catalog.line();
            return self.out.push(Action::TooMuch { service, term, what: "snapshots in one catalog" });
        }
        self.adopt_hashed(catalog, hashes, None);
    }

    fn pick_encoders(&self, catalog: &Catalog) -> BTreeSet<NodeId> {
        if !catalog.is_cut() {
            return BTreeSet::new();
        }
        // A node at its storage limit needs the space for its own share.
        let capped = self.capped(&catalog.line());
        let is_eligible = |node: &NodeId| {
            !catalog.is_whole_holder(node) && self.membership.is_alive(node) && !capped.contains(node)
        };
        let warm = catalog.warm.iter().filter(|node| self.membership.is_alive(node)).count();
        let wanted = ENCODERS.saturating_sub(warm);
        let mut encoders: BTreeSet<NodeId> =
            catalog.encoders.iter().copied().filter(is_eligible).take(wanted).collect();
        let seed = mix(catalog.service.as_str().bytes().fold(0, |sum, byte| mix(sum ^ u64::from(byte))));
        let mut others: Vec<(u64, NodeId)> = self
            .membership
            .all_alive()
            .filter(|node| is_eligible(node) && !encoders.contains(node))
            .map(|node| {
                (node.as_bytes()[..8].iter().fold(seed, |sum, byte| mix(sum ^ u64::from(*byte))), node)
            })
            .collect();
        others.sort_unstable();
        let lacking = wanted.saturating_sub(encoders.len());
        encoders.extend(others.into_iter().take(lacking).map(|(_, node)| node));
        encoders
    }

    /// Replaces dead encoders.
    pub(super) fn replace_dead_encoders(&mut self) {
        let branches = self.trackers.iter().filter(|(_, tracker)| tracker.is_live());
        let branches: Vec<Branch> = branches.map(|(branch, _)| branch.clone()).collect();
        for branch in branches {
            let Some(catalog) = self.branches.get(&branch) else { continue };
            if self.pick_encoders(catalog) != catalog.encoders {
                let catalog = Catalog::clone(catalog);
                self.republish(catalog);
            }
        }
    }

    /// Publishes `now` plus the entries of `other`, from the same branch, that no rebase has replaced.
    pub(super) fn publish_merged(&mut self, now: &Catalog, other: &Catalog) {
        let (ours, theirs) = (Generations::of(&now.entries), Generations::of(&other.entries));
        let ids: BTreeSet<SnapshotId> = now.entries.iter().map(|entry| entry.id).collect();
        let lacking = other.snapshots().filter(|entry| !ids.contains(&entry.id));
        let mut entries = now.entries.clone();
        entries.extend(lacking.filter(|entry| !ours.replaced(entry, &theirs)).cloned());
        let number = number_entries(Some(other), 0, &mut entries);
        self.publish(Catalog { version: Version { number, ..now.version }, entries, ..now.clone() });
    }

    /// Publishes a catalog under the next number.
    pub(super) fn republish(&mut self, catalog: Catalog) {
        let number = catalog.version.number + 1;
        self.publish(Catalog { version: Version { number, ..catalog.version }, ..catalog });
    }
}

/// Numbers new entries and packs, continuing from `before`, whose entries keep their numbers. Returns the new
/// catalog's number. All new numbers are above `used`.
fn number_entries(before: Option<&Catalog>, used: u64, entries: &mut [Entry]) -> u64 {
    let listed = before.map_or(&[][..], |before| &before.entries);
    let known: BTreeMap<SnapshotId, &Entry> = listed.iter().map(|entry| (entry.id, entry)).collect();
    let mut packs_added: BTreeMap<PackId, u64> = BTreeMap::new();
    for ((), pack) in mentioned_packs(listed, |_| ()) {
        packs_added.entry(pack.id).or_insert(pack.added);
    }
    entries.sort_by_key(|entry| (known.get(&entry.id).map_or(u64::MAX, |known| known.added), entry.seq));
    let already = before.map_or(0, |before| before.version.number).max(used);
    let mut number = already;
    for entry in entries {
        let known = known.get(&entry.id);
        number += u64::from(known.is_none());
        entry.added = known.map_or(number, |known| known.added);
        for (at, pack) in entry.packs.iter_mut().enumerate() {
            pack.added = match known.and_then(|known| known.packs.get(at)) {
                Some(same) if same.id == pack.id => same.added,
                _ => *packs_added.entry(pack.id).or_insert(entry.added),
            };
        }
    }
    number.max(already + 1)
}
