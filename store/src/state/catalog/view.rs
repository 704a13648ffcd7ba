//! The visible state in memory. Every operation reads it, and it changes only together with the journal.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::{
    Held, Lineage, PackId, PackRef, PageSummary, ServiceName, SnapshotId, SnapshotKind, Term,
    VersionedManifest,
};

use super::inventory::{Inventory, Turnover};
use crate::state::journal::contents::{Changes, Contents, update};

/// What the cluster knows of a service's branches.
#[derive(Debug, Clone, Default)]
pub struct KnownBranches {
    /// Where terms branched off.
    pub lineage: Lineage,
    /// The heads that were merged into durable snapshots. The snapshot that names such a head as its parent may be
    /// gone or may never arrive, and a rebase changes the head's id.
    pub merged: BTreeSet<Held>,
}

/// A visible snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Snapshot {
    pub(crate) id: SnapshotId,
    pub(crate) manifest: VersionedManifest,
    pub(crate) encoded: Vec<u8>,
    pub(crate) level: Option<u32>,
}

impl Snapshot {
    /// The base of its generation, which may be the snapshot itself.
    pub(crate) fn generation(&self) -> SnapshotId {
        self.manifest.base().unwrap_or(self.id)
    }

    /// The snapshots that its rebase kept although they do not descend from it.
    pub(crate) fn held(&self) -> &[Held] {
        match &self.manifest.kind {
            SnapshotKind::Base { held, .. } => held,
            SnapshotKind::Delta { .. } => &[],
        }
    }

    /// The pages of its pack list, each with its summary.
    pub(crate) fn page_summaries(&self) -> impl Iterator<Item = (&PackRef, &PageSummary)> {
        self.manifest.pages().iter().zip(self.manifest.tree().into_iter().flat_map(|tree| &tree.pages))
    }

    pub(crate) fn came_from(&self) -> &[SnapshotId] {
        match &self.manifest.kind {
            SnapshotKind::Base { came_from, .. } => came_from,
            SnapshotKind::Delta { .. } => &[],
        }
    }
}

/// All visible snapshots and packs. The cost of a clone does not depend on the number of packs.
#[derive(Debug, Clone, Default)]
pub(crate) struct State {
    pub(crate) snapshots: BTreeMap<SnapshotId, Arc<Snapshot>>,
    by_service: BTreeMap<ServiceName, BTreeSet<SnapshotId>>,
    /// How often manifests name each pack or page.
    listings: Arc<BTreeMap<PackId, u32>>,
    /// The snapshots that lack a pack of their own list.
    incomplete: BTreeSet<SnapshotId>,
    /// Pack files that are present and have the expected size.
    pub(crate) packs: Inventory,
    /// The packs that no manifest lists yet, with their order of arrival.
    pub(crate) received: Arc<BTreeMap<PackId, u64>>,
    /// The highest order of arrival so far.
    received_last: u64,
    pub(crate) aliases: BTreeMap<SnapshotId, SnapshotId>,
    /// Incremented on every change that allows files to be removed.
    pub(crate) drops: u64,
    /// Each service's branches, as supplied by the caller. Not persisted.
    pub(crate) branches: BTreeMap<ServiceName, KnownBranches>,
    /// The empty value, for services without one.
    pub(crate) no_branches: KnownBranches,
}

/// The sort key of a snapshot: term, then sequence number, then generation. A base is newer than the snapshot it was
/// made from, and of two bases with the same contents, the one with the longer history is newer.
type Order = (Term, u64, (Term, u64, usize), bool, SnapshotId);

impl State {
    /// Creates a state without snapshots.
    pub(crate) fn new(packs: Inventory) -> Self {
        Self { packs, ..Self::default() }
    }

    /// What is known of a service's branches, in addition to what its snapshots record.
    pub(crate) fn branches(&self, service: &ServiceName) -> &KnownBranches {
        self.branches.get(service).unwrap_or(&self.no_branches)
    }

    /// Applies one commit. `new` holds the added snapshots; any that it lacks have since been dropped by another
    /// commit.
    pub(crate) fn change(
        &mut self,
        changes: &Changes,
        new: &BTreeMap<SnapshotId, Arc<Snapshot>>,
        turnover: Option<&Turnover>,
    ) {
        let Changes { remove, add } = changes;
        remove.snapshots.keys().for_each(|id| self.hide(id));
        self.packs.change(changes, turnover);
        if !add.received.is_empty() || remove.received.keys().any(|id| self.received.contains_key(id)) {
            update(Arc::make_mut(&mut self.received), &remove.received, &add.received);
        }
        self.note_orders(&add.received);
        update(&mut self.aliases, &remove.aliases, &add.aliases);
        let is_listed = |pack: &PackId| self.listings.contains_key(pack);
        let is_loss = !add.paging.absent.is_empty()
            || remove.packs.keys().chain(remove.paging.open.keys()).any(is_listed);
        self.review(if is_loss { self.snapshots.keys().copied().collect() } else { self.incomplete.clone() });
        add.snapshots.iter().for_each(|(id, level)| self.show(*id, *level, new));
        self.drops += u64::from(changes.frees_files());
    }

    /// Replaces the state with the journal's contents.
    pub(crate) fn reset_to(&mut self, all: &Contents, new: &BTreeMap<SnapshotId, Arc<Snapshot>>) {
        let dropped: Vec<_> =
            self.snapshots.keys().filter(|id| !all.snapshots.contains_key(id)).copied().collect();
        dropped.iter().for_each(|id| self.hide(id));
        self.packs.reset_to(&all.packs, &all.paging);
        self.review(self.snapshots.keys().copied().collect());
        all.snapshots.iter().for_each(|(id, level)| self.show(*id, *level, new));
        self.received = Arc::new(all.received.clone());
        self.note_orders(&all.received);
        self.aliases.clone_from(&all.aliases);
        self.drops += 1;
    }

    fn note_orders(&mut self, received: &BTreeMap<PackId, u64>) {
        let orders = received.values().copied().filter(|order| *order < IN_DOUBT);
        self.received_last = orders.fold(self.received_last, u64::max);
    }

    /// Determines anew whether these snapshots have all packs of their own lists.
    fn review(&mut self, ids: BTreeSet<SnapshotId>) {
        for id in ids {
            let has_all = self.snapshots.get(&id).is_none_or(|snapshot| self.has_own_packs(snapshot));
            if has_all {
                self.incomplete.remove(&id)
            } else {
                self.incomplete.insert(id)
            };
        }
    }

    fn has_own_packs(&self, snapshot: &Snapshot) -> bool {
        snapshot.manifest.packs.iter().all(|pack| self.packs.has_row(pack))
            && snapshot.manifest.pages().iter().all(|page| self.packs.is_whole(&page.id))
    }

    fn hide(&mut self, id: &SnapshotId) {
        let Some(snapshot) = self.snapshots.remove(id) else { return };
        self.incomplete.remove(id);
        let service = &snapshot.manifest.service;
        if self.by_service.get_mut(service).is_some_and(|ids| ids.remove(id) && ids.is_empty()) {
            self.by_service.remove(service);
        }
        let listings = Arc::make_mut(&mut self.listings);
        for pack in &snapshot.manifest.packs {
            match listings.get_mut(&pack.id) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(listings.remove(&pack.id)),
            }
        }
    }

    /// Makes a snapshot visible, or updates its durable level.
    pub(crate) fn show(
        &mut self,
        id: SnapshotId,
        level: Option<u32>,
        new: &BTreeMap<SnapshotId, Arc<Snapshot>>,
    ) {
        let Some(snapshot) = new.get(&id).or_else(|| self.snapshots.get(&id)) else { return };
        let snapshot = if snapshot.level == level {
            snapshot.clone()
        } else {
            Arc::new(Snapshot { level, ..Snapshot::clone(snapshot) })
        };
        if self.snapshots.insert(id, snapshot.clone()).is_some() {
            return;
        }
        self.by_service.entry(snapshot.manifest.service.clone()).or_default().insert(id);
        let listings = Arc::make_mut(&mut self.listings);
        snapshot.manifest.packs.iter().for_each(|pack| *listings.entry(pack.id).or_default() += 1);
        self.review(BTreeSet::from([id]));
    }

    fn order(&self, snapshot: &Snapshot) -> Order {
        let manifest = &snapshot.manifest;
        let base = self.snapshots.get(&snapshot.generation()).map_or(snapshot, |base| &**base);
        let generation = (base.manifest.term, base.manifest.seq, base.came_from().len());
        (manifest.term, manifest.seq, generation, manifest.base().is_none(), snapshot.id)
    }

    /// Whether a snapshot belongs to an older generation than a base.
    pub(crate) fn is_older(&self, snapshot: &Snapshot, base: &Snapshot) -> bool {
        if snapshot.generation() == base.id {
            return false;
        }
        let own = self.snapshots.get(&snapshot.generation()).map_or(snapshot, |base| &**base);
        self.order(own) < self.order(base) || base.came_from().contains(&own.id)
    }

    /// A service's complete snapshots, oldest first.
    pub(crate) fn of_service(&self, service: &ServiceName) -> Vec<Arc<Snapshot>> {
        let mut found = self.all_of_service(service);
        found.retain(|snapshot| self.is_complete(snapshot));
        found
    }

    /// All snapshots of a service, oldest first, including those with missing files.
    pub(crate) fn all_of_service(&self, service: &ServiceName) -> Vec<Arc<Snapshot>> {
        let ours = self.by_service.get(service).into_iter().flatten();
        let mut found: Vec<_> = ours.filter_map(|id| self.snapshots.get(id)).cloned().collect();
        found.sort_by_cached_key(|snapshot| self.order(snapshot));
        found
    }

    pub(crate) fn services(&self) -> BTreeSet<ServiceName> {
        self.by_service.keys().cloned().collect()
    }

    /// Whether a snapshot is complete: its base and all packs of both are present.
    pub(crate) fn is_complete(&self, snapshot: &Snapshot) -> bool {
        let base = snapshot.manifest.base();
        self.is_whole(snapshot)
            && base.is_none_or(|base| self.snapshots.contains_key(&base) && !self.incomplete.contains(&base))
    }

    /// Whether all packs of a snapshot's own list are present.
    fn is_whole(&self, snapshot: &Snapshot) -> bool {
        if self.snapshots.contains_key(&snapshot.id) {
            !self.incomplete.contains(&snapshot.id)
        } else {
            self.has_own_packs(snapshot)
        }
    }

    /// Whether a snapshot is incomplete only because packs of its base have yet to arrive from other nodes.
    pub(crate) fn is_remote(&self, snapshot: &Snapshot) -> bool {
        let Some(base) = self.snapshots.get(&snapshot.generation()) else { return false };
        self.incomplete.contains(&base.id)
            && self.packs.paging.remote.contains_key(&base.id)
            && base.manifest.pages().iter().all(|page| self.packs.is_open(&page.id))
            && (base.id == snapshot.id || self.is_whole(snapshot))
    }

    /// The snapshots that lack a pack of their own list.
    pub(crate) fn incomplete(&self) -> impl Iterator<Item = &Arc<Snapshot>> {
        self.incomplete.iter().filter_map(|id| self.snapshots.get(id))
    }

    /// Whether a snapshot has a page that is missing or damaged, and that may therefore list any pack.
    pub(crate) fn has_unknown_page(&self) -> bool {
        self.incomplete()
            .flat_map(|snapshot| snapshot.manifest.pages())
            .any(|page| !self.packs.is_open(&page.id))
    }

    /// The snapshots of a generation, including its base.
    pub(crate) fn of_generation(&self, base: SnapshotId) -> Vec<Arc<Snapshot>> {
        self.snapshots.values().filter(|snapshot| snapshot.generation() == base).cloned().collect()
    }

    /// How often the manifests of visible snapshots name a pack or a page.
    pub(crate) fn listings(&self, pack: &PackId) -> u32 {
        self.listings.get(pack).copied().unwrap_or(0)
    }

    /// Whether a visible snapshot or an open page lists a pack, or the pack is such a page.
    pub(crate) fn lists(&self, pack: &PackId) -> bool {
        self.listings(pack) > 0 || self.packs.is_open(pack) || self.packs.is_paged(pack)
    }

    /// Whether a listed pack is absent. Reads no page.
    pub(crate) fn lacks(&self, pack: &PackId) -> bool {
        !self.packs.rows.contains_key(pack) && (self.listings(pack) > 0 || self.packs.awaits(pack))
    }

    /// All packs that are [listed](Self::lists). This is too slow for a recurring job.
    pub(crate) fn listed_packs(&self) -> BTreeSet<PackId> {
        self.listings.keys().chain(self.packs.paging.open.keys()).copied().chain(self.packs.paged()).collect()
    }

    /// The open pages that no snapshot lists any more.
    pub(crate) fn lingering(&self) -> impl Iterator<Item = PackRef> + '_ {
        self.packs.open_pages().filter(|page| self.listings(&page.id) == 0)
    }

    /// The arrival order to give to the next received pack.
    pub(crate) fn next_received(&self) -> u64 {
        self.received_last + 1
    }

    /// Resolves an id, following rebases to the snapshot that now has its contents.
    pub(crate) fn follow(&self, id: SnapshotId) -> Option<Arc<Snapshot>> {
        let mut at = id;
        for _ in 0..crate::limits::ALIAS_STEPS_MAX {
            if let Some(snapshot) = self.snapshots.get(&at) {
                return Some(snapshot.clone());
            }
            if let Some(base) = self.snapshots.values().find(|snapshot| snapshot.came_from().contains(&at)) {
                return Some(base.clone());
            }
            at = *self.aliases.get(&at)?;
        }
        None
    }
}

/// The arrival order of an unlisted pack that is kept because a manifest is unreadable. The pack is removed once all
/// manifests are readable, and is evicted first if there are too many received packs.
pub(crate) const IN_DOUBT: u64 = u64::MAX;
