//! The visible state in memory. Every operation reads it, and it changes only together with the journal.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::{Held, Lineage, PackId, ServiceName, SnapshotId, SnapshotKind, Term, VersionedManifest};

use crate::state::journal::contents::{Changes, Contents, without};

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

    pub(crate) fn came_from(&self) -> &[SnapshotId] {
        match &self.manifest.kind {
            SnapshotKind::Base { came_from, .. } => came_from,
            SnapshotKind::Delta { .. } => &[],
        }
    }
}

/// All visible snapshots and packs.
#[derive(Debug, Clone, Default)]
pub(crate) struct State {
    pub(crate) snapshots: BTreeMap<SnapshotId, Arc<Snapshot>>,
    /// Pack files that are present and have the expected size.
    pub(crate) packs: BTreeMap<PackId, u64>,
    /// The packs that no manifest lists yet, with their order of arrival.
    pub(crate) received: BTreeMap<PackId, u64>,
    pub(crate) aliases: BTreeMap<SnapshotId, SnapshotId>,
    /// Incremented on every change.
    pub(crate) epoch: u64,
    /// Where each service's terms branched off, as supplied by the caller. Not persisted.
    pub(crate) lineages: BTreeMap<ServiceName, Lineage>,
    /// The empty lineage, for services without one.
    pub(crate) no_lineage: Lineage,
}

/// The sort key of a snapshot: term, then sequence number, then generation. A base is newer than the snapshot it was
/// made from, and of two bases with the same contents, the one with the longer history is newer.
type Order = (Term, u64, (Term, u64, usize), bool, SnapshotId);

impl State {
    /// Where a service's terms branched off, in addition to what its snapshots record.
    pub(crate) fn lineage(&self, service: &ServiceName) -> &Lineage {
        self.lineages.get(service).unwrap_or(&self.no_lineage)
    }

    /// Applies one commit. `new` holds the added snapshots; any that it lacks have since been dropped by another
    /// commit.
    pub(crate) fn change(&mut self, changes: &Changes, new: &BTreeMap<SnapshotId, Arc<Snapshot>>) {
        let Changes { remove, add } = changes;
        without(&mut self.snapshots, &remove.snapshots);
        without(&mut self.packs, &remove.packs);
        without(&mut self.received, &remove.received);
        without(&mut self.aliases, &remove.aliases);
        add.snapshots.iter().for_each(|(id, level)| self.show(*id, *level, new));
        self.packs.extend(&add.packs);
        self.received.extend(&add.received);
        self.aliases.extend(&add.aliases);
        self.epoch += 1;
    }

    /// Replaces the state with the journal's contents.
    pub(crate) fn reset_to(&mut self, all: &Contents, new: &BTreeMap<SnapshotId, Arc<Snapshot>>) {
        self.snapshots.retain(|id, _| all.snapshots.contains_key(id));
        all.snapshots.iter().for_each(|(id, level)| self.show(*id, *level, new));
        self.packs.clone_from(&all.packs);
        self.received.clone_from(&all.received);
        self.aliases.clone_from(&all.aliases);
        self.epoch += 1;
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
        self.snapshots.insert(id, snapshot);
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
        let ours = self.snapshots.values().filter(|snapshot| snapshot.manifest.service == *service);
        let mut found: Vec<_> = ours.cloned().collect();
        found.sort_by_key(|snapshot| self.order(snapshot));
        found
    }

    pub(crate) fn services(&self) -> BTreeSet<ServiceName> {
        self.snapshots.values().map(|snapshot| snapshot.manifest.service.clone()).collect()
    }

    /// Whether a snapshot is complete: its base and all packs of both are present.
    pub(crate) fn is_complete(&self, snapshot: &Snapshot) -> bool {
        let here = |snapshot: &Snapshot| {
            snapshot.manifest.packs.iter().all(|pack| self.packs.get(&pack.id) == Some(&pack.bytes))
        };
        here(snapshot)
            && match snapshot.manifest.base() {
                None => true,
                Some(base) => self.snapshots.get(&base).is_some_and(|base| here(base)),
            }
    }

    /// The snapshots of a generation, including its base.
    pub(crate) fn of_generation(&self, base: SnapshotId) -> Vec<Arc<Snapshot>> {
        self.snapshots.values().filter(|snapshot| snapshot.generation() == base).cloned().collect()
    }

    /// Whether any visible snapshot lists a pack.
    pub(crate) fn lists(&self, pack: &PackId) -> bool {
        self.snapshots
            .values()
            .any(|snapshot| snapshot.manifest.packs.iter().any(|listed| listed.id == *pack))
    }

    /// The packs that any visible snapshot lists.
    pub(crate) fn listed_packs(&self) -> BTreeSet<PackId> {
        self.snapshots.values().flat_map(|s| s.manifest.packs.iter().map(|pack| pack.id)).collect()
    }

    /// The arrival order to give to the next received pack.
    pub(crate) fn next_received(&self) -> u64 {
        self.received.values().filter(|order| **order < IN_DOUBT).max().map_or(1, |last| last + 1)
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
