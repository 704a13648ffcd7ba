//! Logic: computes the parts that this node must hold, and drops the others. Only packs for which something has
//! changed are visited.
//!
//! A part whose pack is no longer retained is dropped at once, unless a list that has yet to arrive may name it. A part
//! that this node has replaced with another is dropped only after the primary confirms that it no longer relies on it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::PackId;

use super::Replicator;
use super::branch::Branch;
use super::catalog::{Catalog, Entry, mentioned_packs};
use super::event::Action;
use super::jobs::Priority;
use super::listing::{Listed, Role};
use super::part::{Pack, Part, Which, parts_of};
use super::share::Want;

/// How long unlisted parts are kept for a list that does not arrive.
const UNREAD_PATIENCE_MS: u64 = 600_000;

/// A part to drop once the primary of each branch that lists its pack has confirmed the given report.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct PendingDrop {
    pub(super) reports: Vec<(Branch, u64)>,
}

/// The inputs that have changed since the wanted parts were computed.
#[derive(Debug, Clone, Default)]
pub(super) struct Stale {
    pub(super) branches: BTreeSet<Branch>,
    pub(super) packs: BTreeSet<PackId>,
    /// Packs that no entry needs, and whose parts are kept until all lists are known.
    spared: BTreeSet<PackId>,
    /// Parts that were found on the disk when their list was read.
    found: Vec<Part>,
}

impl Replicator {
    /// Supplies the contents of a list, and those of their parts that are on the disk already. The actions are
    /// returned with those of the next event.
    pub(crate) fn add_list(&mut self, id: PackId, packs: Arc<[Pack]>, found: Vec<Part>) {
        self.update_listing();
        if self.listing.read(id, packs) {
            self.stale.packs.insert(id);
            self.stale.found.extend(found);
        }
    }

    /// The lists whose contents the driver must supply once it has them.
    pub(crate) fn unread_lists(&self) -> impl Iterator<Item = PackId> {
        self.listing.unread().keys().copied()
    }

    /// Whether a list is expected whose contents are still unknown.
    pub(super) fn awaits_list(&self) -> bool {
        self.listing.unread().values().any(|since_ms| self.now_ms < since_ms + UNREAD_PATIENCE_MS)
    }

    /// The distinct packs and lists of a catalog, each with this node's role.
    fn roles(&self, catalog: &Catalog) -> BTreeMap<PackId, (Pack, Role)> {
        let whole = catalog.is_whole_holder(&self.me);
        let is_encoder = catalog.encoders.contains(&self.me);
        let is_exempt = catalog.server == self.me && self.share.is_limited();
        let spread_to = self.spread_to(&catalog.line());
        let mut roles: BTreeMap<PackId, (Pack, Role)> = BTreeMap::new();
        for (is_staged, pack) in mentioned_packs(&catalog.entries, Entry::is_staged) {
            let encodes = is_encoder && pack.added > spread_to;
            let role = Role { whole, share: !whole, encodes, is_exempt, is_staged };
            roles.entry(pack.id).or_insert((*pack, role)).1.is_staged &= is_staged;
        }
        for id in self.superseded_packs(catalog) {
            roles.entry(id).and_modify(|(_, role)| *role = Role::default());
        }
        roles
    }

    fn update_listing(&mut self) {
        let mut branches: Vec<Branch> = std::mem::take(&mut self.stale.branches).into_iter().collect();
        // A new branch comes before the one that it replaces, so that their common packs do not change.
        branches.sort_by_key(|branch| self.branches.get(branch).is_none());
        for branch in branches {
            let roles = self.branches.get(&branch).map(|catalog| self.roles(catalog)).unwrap_or_default();
            for id in self.listing.set(self.now_ms, &branch, roles) {
                match self.listing.named_in(&branch, &id) {
                    Some(_) => self.holding.doubt_in(&branch, id),
                    None => self.holding.forget_in(&branch, &id),
                }
            }
            self.reporter.invalidate(&branch);
        }
    }

    /// Recomputes the wanted parts of the packs for which something has changed, and starts and ends jobs accordingly.
    pub(super) fn update_wants(&mut self) {
        if !self.stale.spared.is_empty() && !self.awaits_list() {
            self.stale.packs.append(&mut self.stale.spared);
        }
        let is_fresh =
            self.stale.branches.is_empty() && self.stale.packs.is_empty() && !self.listing.has_changed();
        if is_fresh && !self.are_wants_stale {
            return;
        }
        self.downloads.wake();
        self.update_listing();
        let mut packs = self.listing.take_changed();
        if std::mem::take(&mut self.are_wants_stale) {
            packs.extend(self.listing.all().chain(self.inventory.parts().map(|part| part.pack)));
        }
        packs.iter().for_each(|pack| self.holding.doubt(&self.listing, pack));
        packs.extend(std::mem::take(&mut self.stale.packs));
        if !self.awaits_list() {
            packs.append(&mut self.stale.spared);
        }
        for pack in &packs {
            let wants = self.listing.get(pack).map(|listed| self.wants_of(&listed)).unwrap_or_default();
            self.share.set(*pack, &wants);
        }
        let was_short = self.share.short_bytes() > 0;
        packs.extend(self.share.apply_limit());
        if was_short != (self.share.short_bytes() > 0) {
            self.reporter.invalidate_all();
        }
        self.adopt_found();
        packs.into_iter().for_each(|pack| self.settle(pack));
        let (listing, now_ms) = (&self.listing, self.now_ms);
        self.uploads.forget_unknown(now_ms, |pack| listing.mentions(pack).next().is_some());
        self.drop_released();
    }

    /// The parts of a pack that this node must hold.
    fn wants_of(&self, Listed { pack, role, is_in_list }: &Listed) -> Vec<(Part, Want)> {
        let shares = [self.claim.index, self.claim.moving].map(|index| pack.held(false, index));
        // A rewritten list is new, but most of its packs are not.
        let is_old = *is_in_list
            && !self.inventory.contains(&pack.whole())
            && shares[0].is_some_and(|share| self.inventory.is_synced(&share));
        let whole = (role.whole || (role.encodes && !is_old)).then(|| pack.whole());
        let parts: BTreeSet<Part> =
            shares.into_iter().flatten().filter(|_| role.share).chain(whole).collect();
        // Without its lists, a node could not even tell what it lacks.
        let is_exempt = role.is_exempt || pack.is_list();
        let want = |part: Part| Want { added: pack.added, bytes: pack.part_bytes(part.which), is_exempt };
        parts.into_iter().map(|part| (part, want(part))).collect()
    }

    /// Treats the wanted parts that were found on the disk as just received. Syncing them confirms that no earlier
    /// action has removed them since.
    fn adopt_found(&mut self) {
        for part in std::mem::take(&mut self.stale.found) {
            let Some(pack) = self.pack(&part.pack).filter(|_| self.is_wanted(&part)) else { continue };
            if !self.inventory.is_whole(&part) {
                self.inventory.put_written(part, pack.part_bytes(part.which));
                self.end_rebuild(&part);
                self.jobs.end(&part);
            }
            self.notify_waiters(part);
        }
    }

    /// Brings the jobs and the stored parts of a pack in line with the share.
    fn settle(&mut self, id: PackId) {
        self.count_visit();
        let listed = self.listing.get(&id);
        self.backlog.remove(id);
        self.end_unwanted_jobs(id);
        if listed.is_none() {
            self.uploads.forget_sent_pack(&id);
        }
        let is_released = listed.is_none_or(|listed| !listed.role.whole && !listed.role.share);
        if is_released && self.awaits_list() && self.inventory.of(id).next().is_some() {
            self.stale.spared.insert(id);
        } else {
            self.drop_unwanted(id);
        }
        while let Some(&part) = self.missing.range(parts_of(id)).next() {
            self.missing.remove(&part);
        }
        let Some(listed) = listed else { return };
        self.listing.mentions(&id).for_each(|(mention, _)| self.reporter.invalidate(&mention.branch));
        let class = self.class_of(&listed);
        self.jobs.classify(id, class);
        // An encoder that has just received a pack does not wait for its turn again.
        let is_encoding = listed.role.encodes && self.inventory.is_whole(&listed.pack.whole());
        let missing: Vec<Part> = self.share.of(id).filter(|part| !self.inventory.is_synced(part)).collect();
        for part in missing {
            self.missing.insert(part);
            if self.inventory.is_whole(&part) {
                // For example a rebuild input, which was not synced when it arrived.
                self.sync(part);
            } else if !listed.is_in_list || self.jobs.of_pack(id).next().is_some() || is_encoding {
                self.start(part, listed.pack, Priority { class, is_one_of_many: false });
            } else if let Some((mention, _)) = self.listing.mentions(&id).next() {
                self.backlog.push(&mention.branch.service, class, listed.pack.added, part);
            }
        }
    }

    /// Starts the jobs for which there is room.
    pub(super) fn admit_backlog(&mut self) {
        let jobs = &self.jobs;
        for admitted in self.backlog.admit(|part| jobs.get(part).is_some_and(|job| job.penalty == 0)) {
            let Some(listed) = self.listing.get(&admitted.part.pack) else { continue };
            if !self.inventory.is_whole(&admitted.part) {
                let priority =
                    Priority { class: self.class_of(&listed), is_one_of_many: admitted.is_one_of_many };
                self.start(admitted.part, listed.pack, priority);
            }
        }
    }

    fn start(&mut self, part: Part, pack: Pack, priority: Priority) {
        let whole = pack.whole();
        if part != whole && self.inventory.is_whole(&whole) {
            self.jobs.begin(self.now_ms, pack, part, (priority, None));
            if let Some(job) = self.jobs.get_mut(&part).filter(|job| !job.is_building) {
                job.is_building = true;
                self.out.push(Action::Make { part, from: vec![whole] });
            }
        } else if part == whole || !self.is_wanted(&whole) {
            self.jobs.begin(self.now_ms, pack, part, (priority, None));
        } else {
            // The fragment will be encoded from the complete pack, which is also wanted.
            self.jobs.end(&part);
        }
    }

    fn end_unwanted_jobs(&mut self, pack: PackId) {
        let unwanted =
            self.jobs.of_pack(pack).filter(|job| !self.is_wanted(&job.input_of.unwrap_or(job.part)));
        let unwanted: Vec<Part> = unwanted.map(|job| job.part).collect();
        for part in unwanted {
            self.jobs.end(&part);
            self.forget_waiters(&part);
            if !self.inventory.contains(&part) {
                // No bytes have arrived yet, but some may be about to.
                self.out.push(Action::Drop { part });
            }
        }
    }

    fn drop_unwanted(&mut self, pack: PackId) {
        let stored: Vec<Part> = self.inventory.of(pack).collect();
        for part in stored {
            if self.is_wanted(&part) {
                self.pending_drops.remove(&part);
            } else if self.confirming_branches(&part).is_empty() {
                self.drop_part(&part);
            } else if self.inventory.is_synced(&part) {
                self.drop_when_released(part);
            } else if self.jobs.get(&part).is_none() && !self.is_rebuild_input(&part) {
                self.drop_part(&part);
            }
        }
    }

    /// Updates what depends on the parts that have become synced or have stopped being so.
    pub(super) fn follow_inventory(&mut self) {
        for part in self.inventory.take_changed() {
            if self.inventory.is_synced(&part) {
                self.missing.remove(&part);
                self.listing.lists().containing(part.pack).for_each(|(list, _)| self.holding.gained(&list));
            } else {
                self.holding.doubt(&self.listing, &part.pack);
            }
            self.listing
                .mentions(&part.pack)
                .for_each(|(mention, _)| self.reporter.invalidate(&mention.branch));
        }
    }

    /// Whether `part` is an input of a rebuild.
    pub(super) fn is_rebuild_input(&self, part: &Part) -> bool {
        let Which::Fragment(index) = part.which else { return false };
        self.jobs
            .of_pack(part.pack)
            .any(|job| job.rebuild.as_ref().is_some_and(|chosen| chosen.contains(&index)))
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
            self.stale.packs.insert(part.pack);
        }
    }

    /// Forgets a damaged or missing part, so that it is downloaded again if it is wanted.
    pub(super) fn on_lost(&mut self, part: &Part) {
        self.pending_drops.remove(part);
        if self.inventory.remove(part) {
            self.stale.packs.insert(part.pack);
        }
    }

    fn sync(&mut self, part: Part) {
        if self.inventory.begin_sync(&part) {
            self.out.push(Action::Sync { part });
        }
    }

    pub(super) fn is_wanted(&self, part: &Part) -> bool {
        self.share.contains(part)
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
        self.listing.get(id).map(|listed| listed.pack)
    }

    /// Whether only a staged rebase needs a pack.
    pub(crate) fn is_staged(&self, id: &PackId) -> bool {
        self.listing.get(id).is_some_and(|listed| listed.role.is_staged)
    }

    /// The catalogs that list a pack, greatest term first.
    pub(crate) fn catalogs_of(&self, pack: &Pack) -> impl Iterator<Item = &Catalog> {
        let branches = self.listing.branches(&pack.id).into_iter();
        branches.filter_map(|branch| self.branches.get(branch)).map(|catalog| &**catalog)
    }

    /// A catalog that lists the pack and has this node as its primary.
    pub(super) fn own_catalog_of(&self, pack: &Pack) -> Option<&Catalog> {
        self.catalogs_of(pack).find(|catalog| catalog.server == self.me)
    }

    /// The branches whose primaries must confirm before a part of a listed pack is dropped.
    pub(super) fn confirming_branches(&self, part: &Part) -> Vec<Branch> {
        let branches = self.listing.branches(&part.pack).into_iter();
        branches.filter(|branch| branch.term.node != self.me).cloned().collect()
    }
}
