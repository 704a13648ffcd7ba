//! Drops the parts that this node no longer has to hold.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::{PackId, ServiceName, SnapshotId};

use super::catalog_index::CatalogIndex;
use super::{ReplicaStore, ReplicaStoreError};
use crate::replication::logic::{Entry, Pack, Part, Which};

impl ReplicaStore {
    /// Drops parts in any state. A complete pack that a snapshot in the store lists stays until the store prunes that
    /// snapshot. If the catalogs list the snapshot and this node now holds fragments of it instead, it is pruned at
    /// once.
    pub(crate) fn drop_parts(&self, parts: &[Part]) -> Result<(), ReplicaStoreError> {
        let (mut whole, mut fragments) = (BTreeSet::new(), BTreeSet::new());
        for part in parts {
            let incoming = self.incoming.lock().remove(part);
            if let Some(receiver) = incoming {
                receiver.discard();
            }
            self.appended.lock().remove(part);
            self.waiting.lock().remove(part);
            self.synced.lock().remove(part);
            self.lists.remove(part);
            match part.which {
                Which::Whole => _ = whole.insert(part.pack),
                Which::Fragment(index) => _ = fragments.insert((part.pack, index)),
            }
        }
        self.evict_fragment_manifests(parts.iter().map(|part| part.pack));
        if !fragments.is_empty() {
            self.drop_fragments(&fragments)?;
        }
        if !whole.is_empty() {
            self.drop_whole(whole)?;
        }
        Ok(())
    }

    fn drop_fragments(&self, fragments: &BTreeSet<(PackId, u8)>) -> Result<(), ReplicaStoreError> {
        for service in self.fragments.services() {
            self.fragments.discard(&service, fragments)?;
        }
        Ok(())
    }

    fn drop_whole(&self, packs: BTreeSet<PackId>) -> Result<(), ReplicaStoreError> {
        self.store.discard_received(&packs)?;
        self.dropped.lock().extend(packs);
        self.prune_dropped()
    }

    /// Prunes the snapshots whose packs were all dropped.
    pub(super) fn prune_dropped(&self) -> Result<(), ReplicaStoreError> {
        let known = self.known();
        let mut dropped = self.dropped.lock();
        dropped.retain(|pack| self.listed(pack).is_some() && self.store.has_pack(pack));
        if dropped.is_empty() {
            return Ok(());
        }
        for (service, snapshots) in prunable(&known, |entry| self.is_dropped(entry, &dropped)) {
            self.store.let_go(&service, &snapshots, self.me)?;
        }
        // Also discard the packs of snapshots that were never imported.
        self.store.discard_received(&dropped)?;
        dropped.retain(|pack| self.store.has_pack(pack));
        Ok(())
    }

    /// Whether an entry has erasure-coded packs, all of which were dropped. The others stay, as received packs.
    fn is_dropped(&self, entry: &Entry, dropped: &BTreeSet<PackId>) -> bool {
        let is_gone = |pack: &Pack| pack.cut.is_none() || dropped.contains(&pack.id);
        entry.packs.iter().any(|pack| pack.code().is_some())
            && entry.packs.iter().all(|pack| is_gone(pack) && self.contents(&pack.id).iter().all(is_gone))
    }

    /// Marks a dropped pack as wanted again.
    pub(super) fn cancel_drop(&self, pack: &PackId) {
        self.dropped.lock().remove(pack);
    }
}

/// The listed snapshots that this node no longer has to keep in its store, and whose own packs were all dropped.
fn prunable(
    known: &CatalogIndex,
    is_dropped: impl Fn(&Entry) -> bool,
) -> BTreeMap<ServiceName, BTreeSet<SnapshotId>> {
    let mut pruned: BTreeMap<ServiceName, BTreeSet<SnapshotId>> = BTreeMap::new();
    let mut retained = BTreeSet::new();
    for catalog in known.catalogs() {
        for entry in catalog.snapshots() {
            if known.is_whole(catalog, entry) || !is_dropped(entry) {
                retained.insert(entry.id);
            } else {
                pruned.entry(catalog.service.clone()).or_default().insert(entry.id);
            }
        }
    }
    // Another branch may still need the snapshot.
    pruned.values_mut().for_each(|snapshots| snapshots.retain(|id| !retained.contains(id)));
    pruned.retain(|_, snapshots| !snapshots.is_empty());
    pruned
}
