//! Logic: computes the parts that this node must hold, and drops the others.
//!
//! A part whose pack is no longer retained is dropped at once. A part that this node has replaced with another is
//! dropped only after the primary confirms that it no longer relies on it.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::PackId;

use super::Replicator;
use super::branch::Branch;
use super::catalog::Catalog;
use super::event::Action;
use super::part::{Pack, Part, Which};

/// A pack that a catalog lists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Listed {
    pub(super) pack: Pack,
    /// The branches that list it, greatest term first.
    pub(super) branches: Vec<Branch>,
}

/// A part to drop once the primary of each branch that lists its pack has confirmed the given report.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct PendingDrop {
    pub(super) reports: BTreeMap<Branch, u64>,
}

impl Replicator {
    /// The parts that this node must hold for a catalog, in order of addition.
    fn wants_of(&self, catalog: &Catalog) -> Vec<(Part, Pack)> {
        let mut wants = Vec::new();
        let is_whole = catalog.is_whole_holder(&self.me);
        let is_encoder = catalog.encoders.contains(&self.me);
        let spread_to = self.spread_to(&catalog.line());
        let superseded = self.superseded_packs(catalog);
        for listed in catalog.packs().into_iter().filter(|pack| !superseded.contains(&pack.id)) {
            // If branches encode a pack differently, the greatest term decides.
            let pack =
                self.packs.get(&listed.id).map_or(listed, |known| Pack { added: listed.added, ..known.pack });
            if is_whole || (is_encoder && pack.added > spread_to) {
                wants.push((pack.whole(), pack));
            }
            if !is_whole {
                let indices = [self.claim.index, self.claim.moving];
                wants.extend(indices.into_iter().filter_map(|index| Some((pack.held(false, index)?, pack))));
            }
        }
        wants
    }

    /// Recomputes the wanted parts, and starts and ends jobs accordingly.
    pub(super) fn update_wants(&mut self) {
        self.are_wants_stale = false;
        self.downloads.wake();
        self.packs = self.listed();
        let mut all: Vec<(Part, Pack)> =
            self.branches.catalogs().flat_map(|catalog| self.wants_of(catalog)).collect();
        // This node's own packs come first, since it may have the only copy. The rest are ordered by age across all
        // services, so that a storage limit excludes the newest.
        let own = self.branches.catalogs().filter(|catalog| catalog.server == self.me);
        let own: BTreeSet<PackId> = own.flat_map(|catalog| catalog.packs()).map(|pack| pack.id).collect();
        all.sort_by_key(|(part, pack)| (!own.contains(&part.pack), pack.added, *part));
        // For an unencoded pack, a move wants the same part twice. Count it once against the limit.
        all.dedup_by_key(|(part, _)| *part);
        let (mut wants, mut bytes, mut short) = (BTreeMap::new(), 0_u64, 0_u64);
        for (part, pack) in all {
            let part_bytes = pack.part_bytes(part.which);
            if wants.contains_key(&part) {
                continue;
            }
            let is_over_limit = bytes.saturating_add(part_bytes) > self.config.storage_bytes_max;
            if is_over_limit && !own.contains(&part.pack) {
                short = short.saturating_add(part_bytes);
                continue;
            }
            bytes = bytes.saturating_add(part_bytes);
            wants.insert(part, pack);
        }
        // A rebuild input was not synced when it arrived. If it is now wanted for itself, sync it.
        let is_written = |part: &&Part| self.inventory.is_whole(part) && !self.inventory.is_synced(part);
        let unsynced: Vec<Part> =
            wants.keys().filter(|part| !self.wants.contains_key(*part)).filter(is_written).copied().collect();
        unsynced.into_iter().for_each(|part| self.sync(part));
        self.wants = wants;
        self.short_bytes = short;
        let (packs, now_ms) = (&self.packs, self.now_ms);
        self.uploads.forget_unknown(now_ms, |pack| packs.contains_key(pack));
        self.drop_unwanted();
        self.start_jobs();
    }

    /// All listed packs.
    fn listed(&self) -> BTreeMap<PackId, Listed> {
        let mut packs: BTreeMap<PackId, Listed> = BTreeMap::new();
        for (branch, catalog) in self.branches.all().rev() {
            for pack in catalog.packs() {
                let listed = packs.entry(pack.id).or_insert_with(|| Listed { pack, branches: Vec::new() });
                listed.branches.push(branch.clone());
            }
        }
        packs
    }

    /// Ends the jobs and drops the parts that are no longer wanted.
    fn drop_unwanted(&mut self) {
        let jobs: Vec<Part> = self.jobs.all().map(|job| job.part).collect();
        for part in jobs {
            let input_of = self.jobs.get(&part).and_then(|job| job.input_of);
            let is_wanted = input_of.map_or(self.is_wanted(&part), |into| self.is_wanted(&into));
            if !is_wanted {
                self.jobs.end(&part);
                self.forget_waiters(&part);
                if !self.inventory.contains(&part) {
                    // No bytes have arrived yet, but some may be about to.
                    self.out.push(Action::Drop { part });
                }
            }
        }
        let stored: Vec<Part> = self.inventory.parts().copied().collect();
        for part in stored {
            let is_for_another = self.jobs.get(&part).is_some() || self.is_rebuild_input(&part);
            if self.is_wanted(&part) {
                self.pending_drops.remove(&part);
            } else if self.confirming_branches(&part).is_empty() {
                self.drop_part(&part);
            } else if !self.inventory.is_synced(&part) {
                if !is_for_another {
                    self.drop_part(&part);
                }
            } else {
                self.drop_when_released(part);
            }
        }
        self.drop_released();
    }

    /// Whether `part` is an input of a rebuild.
    pub(super) fn is_rebuild_input(&self, part: &Part) -> bool {
        let Which::Fragment(index) = part.which else { return false };
        let mut of_pack = self.jobs.all().filter(|job| job.part.pack == part.pack);
        of_pack.any(|job| job.rebuild.as_ref().is_some_and(|chosen| chosen.contains(&index)))
    }

    fn start_jobs(&mut self) {
        let missing = self.wants.iter().filter(|(part, _)| !self.inventory.is_whole(part));
        let missing: Vec<(Part, Pack)> = missing.map(|(part, pack)| (*part, *pack)).collect();
        for (part, pack) in missing {
            let whole = pack.whole();
            if part.which != Which::Whole && self.inventory.is_whole(&whole) {
                self.encode_from_pack(part, pack);
            } else if part.which == Which::Whole || !self.wants.contains_key(&whole) {
                self.jobs.begin(self.now_ms, pack, part, None);
            } else {
                // The fragment will be encoded from the complete pack, which is also wanted.
                self.jobs.end(&part);
            }
        }
    }

    fn encode_from_pack(&mut self, part: Part, pack: Pack) {
        self.jobs.begin(self.now_ms, pack, part, None);
        if let Some(job) = self.jobs.get_mut(&part).filter(|job| !job.is_building) {
            job.is_building = true;
            self.out.push(Action::Make { part, from: vec![pack.whole()] });
        }
    }

    /// Handles a completed part, and syncs it if it is wanted.
    pub(super) fn on_complete(&mut self, part: Part) {
        self.end_rebuild(&part);
        let Some(job) = self.jobs.end(&part) else { return self.sync(part) };
        if let Some(into) = job.input_of {
            self.make_if_ready(into);
        }
        if self.is_wanted(&part) {
            self.sync(part);
        }
        if part.which == Which::Whole && job.pack.cut.is_some() {
            self.start_jobs();
        }
    }

    /// Forgets a damaged or missing part, so that it is downloaded again if it is wanted.
    pub(super) fn on_lost(&mut self, part: &Part) {
        self.pending_drops.remove(part);
        if self.inventory.remove(part) {
            self.are_wants_stale = true;
        }
    }

    fn sync(&mut self, part: Part) {
        self.out.push(Action::Sync { part });
    }

    pub(super) fn is_wanted(&self, part: &Part) -> bool {
        self.wants.contains_key(part)
    }

    pub(super) fn drop_part(&mut self, part: &Part) {
        self.pending_drops.remove(part);
        self.forget_waiters(part);
        self.inventory.remove(part);
        self.out.push(Action::Drop { part: *part });
    }

    /// A listed pack.
    #[must_use]
    pub fn pack(&self, id: &PackId) -> Option<Pack> {
        self.packs.get(id).map(|listed| listed.pack)
    }

    /// The catalogs that list a pack, greatest term first.
    pub(super) fn catalogs_of(&self, pack: &Pack) -> impl Iterator<Item = &Catalog> {
        let branches = self.packs.get(&pack.id).into_iter().flat_map(|listed| &listed.branches);
        branches.filter_map(|branch| self.branches.get(branch)).map(|catalog| &**catalog)
    }

    /// A catalog that lists the pack and has this node as its primary.
    pub(super) fn own_catalog_of(&self, pack: &Pack) -> Option<&Catalog> {
        self.catalogs_of(pack).find(|catalog| catalog.server == self.me)
    }

    /// The branches whose primaries must confirm before a part of a listed pack is dropped.
    pub(super) fn confirming_branches(&self, part: &Part) -> Vec<Branch> {
        let listed = self.packs.get(&part.pack).into_iter().flat_map(|listed| &listed.branches);
        listed.filter(|branch| branch.term.node != self.me).cloned().collect()
    }
}
