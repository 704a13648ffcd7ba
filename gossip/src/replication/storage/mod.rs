//! The replica store: the disk side of replication. It carries out the decisions of the [replication
//! logic](super::logic), and holds complete packs and snapshots (in the store), fragments, the catalogs that list
//! them, and the node's claim.
//!
//! ```text
//!  catalog ─▶ remember ─────────────────────────────────┐
//!  list, groups ─▶ receive ─▶ PartReceiver ─▶ sync ─▶ pack ─▶ import, once the snapshot is complete
//!                     │  ▲                     └──▶ fragment in a segment
//!               read ◀┘  └─ make ◀─ parts
//! ```
//!
//! All methods block. A part that [`ReplicaStore::sync`] reports as synced survives any crash, and
//! [`ReplicaStore::open`] reports it again. A pack or list that is named by a snapshot that this node must import is
//! reported only once such a snapshot is in the store, so everything reported can be restored. Data that no known
//! catalog lists is neither reported nor deleted, because a damaged catalog may have listed it.

mod catalog_index;
mod catalog_log;
mod describe;
mod encode;
mod entries;
mod error;
mod files;
mod fragment_manifests;
mod import;
mod incoming;
mod lists;
mod purge;
mod read;
mod records;
mod removal;
mod room;
mod sync;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::{Cut, NodeId, PackId, ServiceName, SnapshotId, Term};
use sustain_store::{Appended, Fragments, Store, StoredSheet};

use crate::limits;
use crate::replication::logic::{Catalog, Claim, Pack, Part, PersistedState, Which};
use crate::transfer::list_cache::{ListCache, list_cache};
use catalog_index::CatalogIndex;
use catalog_log::CatalogLog;
pub(crate) use entries::EntriesRequest;
pub(crate) use error::ReplicaStoreError;
use files::Directory;
pub(crate) use incoming::{PartList, PartReceiver};
use lists::ListIndex;
pub(crate) use lists::ReadList;
use records::Records;
pub(crate) use sync::SyncReport;

/// A node's replica store. Each process opens one.
pub(crate) struct ReplicaStore {
    me: NodeId,
    store: Store,
    fragments: Fragments,
    directory: Directory,
    catalog_log: CatalogLog,
    known: Mutex<Arc<CatalogIndex>>,
    list_index: Mutex<ListIndex>,
    /// Serializes changes to what the store expects.
    retaining: Mutex<()>,
    /// Parts that are being received.
    incoming: Mutex<BTreeMap<Part, Arc<PartReceiver>>>,
    /// Fragments that were appended or encoded but are not yet synced.
    appended: Mutex<BTreeMap<Part, Appended>>,
    /// Fragment manifests of the packs that are being received.
    fragment_manifests: Mutex<BTreeMap<PackId, StoredSheet>>,
    /// Snapshots of this node's own services that this process has seen in the store, and that a catalog lists or is
    /// about to list. If one is missing now, the store has pruned it.
    seen: Mutex<BTreeMap<ServiceName, BTreeSet<SnapshotId>>>,
    /// Received packs that wait for the rest of their snapshot.
    waiting: Mutex<BTreeSet<Part>>,
    /// Parts that were reported as synced.
    synced: Mutex<BTreeSet<Part>>,
    /// The last of them that was checked for still being there.
    checked: Mutex<Option<Part>>,
    /// Snapshots that the store has rejected permanently.
    refused: Mutex<BTreeSet<SnapshotId>>,
    /// Snapshots whose temporary import failure has been logged.
    delayed: Mutex<BTreeSet<SnapshotId>>,
    /// Dropped packs that snapshots in the store still list.
    dropped: Mutex<BTreeSet<PackId>>,
    lists: ListCache<Part>,
    /// Serializes imports.
    importing: Mutex<()>,
}

/// The result of [`ReplicaStore::save_catalog`].
#[derive(Debug, Default)]
pub(crate) struct CatalogChange {
    /// Snapshots that were imported because all their packs were already present.
    pub(crate) imported: Vec<SnapshotId>,
    /// The number of snapshots that the previous catalog listed and this one does not.
    pub(crate) unlisted: usize,
}

impl ReplicaStore {
    /// Opens the replica store, with its own files in `directory`. Imports all complete snapshots, and returns the
    /// claim, the catalogs and the listed parts that are present.
    pub(crate) fn open(
        store: Store,
        me: NodeId,
        directory: &Path,
    ) -> Result<(Self, PersistedState), ReplicaStoreError> {
        let directory = Directory::open(store.disk().clone(), directory)?;
        let Records { claim, catalogs, damaged, catalog_log } = Records::read(&directory)?;
        let fragments = store.fragments()?;
        let replica = Self {
            me,
            store,
            fragments,
            directory,
            catalog_log,
            known: Mutex::new(Arc::new(CatalogIndex::new(me, &catalogs, damaged))),
            list_index: Mutex::default(),
            retaining: Mutex::default(),
            checked: Mutex::default(),
            incoming: Mutex::default(),
            appended: Mutex::default(),
            fragment_manifests: Mutex::default(),
            seen: Mutex::default(),
            waiting: Mutex::default(),
            synced: Mutex::default(),
            refused: Mutex::default(),
            delayed: Mutex::default(),
            dropped: Mutex::default(),
            lists: list_cache(),
            importing: Mutex::default(),
        };
        for service in &replica.known().services() {
            replica.update_retention(service);
            replica.save_manifests(&replica.known(), service)?;
            replica.import_complete(service);
        }
        let parts = replica.synced_parts();
        replica.synced.lock().extend(parts.iter().map(|(part, _)| *part));
        Ok((replica, PersistedState { claim, catalogs, parts }))
    }

    /// The contents of all lists that have arrived.
    pub(crate) fn all_lists(&self) -> Vec<(PackId, Arc<[Pack]>)> {
        self.list_ids().into_iter().map(|id| (id, self.contents(&id))).collect()
    }

    /// Durably stores the node's claim.
    pub(crate) fn save_claim(&self, claim: &Claim) -> Result<(), ReplicaStoreError> {
        records::write_claim(&self.directory, claim)
    }

    /// Durably stores a branch's catalog, replacing the previous one.
    pub(crate) fn save_catalog(&self, catalog: &Arc<Catalog>) -> Result<CatalogChange, ReplicaStoreError> {
        let (service, branch) = (&catalog.service, catalog.line());
        let before = self.known();
        let known = before.with(catalog);
        // Store the manifests first: fragments of the listed packs may arrive as soon as the catalog is known.
        self.save_manifests(&known, service)?;
        self.catalog_log.write(&self.directory, before.catalog(&branch).map(|before| &**before), catalog)?;
        *self.known.lock() = Arc::new(known);
        let listed: BTreeSet<SnapshotId> = catalog.entries.iter().map(|entry| entry.id).collect();
        let entries = before.catalog(&branch).into_iter().flat_map(|before| before.snapshots());
        let unlisted = entries.filter(|entry| !listed.contains(&entry.id)).count();
        self.catalogs_changed(service);
        Ok(CatalogChange { imported: self.import_complete(service), unlisted })
    }

    /// Deletes a branch's catalog.
    pub(crate) fn remove_catalog(&self, service: &ServiceName, term: Term) -> Result<(), ReplicaStoreError> {
        let branch = crate::replication::logic::Branch { service: service.clone(), term };
        self.discard_if_purged(&branch)?;
        self.catalog_log.remove(&self.directory, &branch)?;
        let known = self.known().without(&branch);
        *self.known.lock() = Arc::new(known);
        self.catalogs_changed(service);
        Ok(())
    }

    fn known(&self) -> Arc<CatalogIndex> {
        self.known.lock().clone()
    }

    /// Updates the store's retention and the in-memory sets after a service's catalogs have changed.
    fn catalogs_changed(&self, service: &ServiceName) {
        self.update_retention(service);
        let known = self.known();
        for snapshots in [&self.refused, &self.delayed] {
            snapshots.lock().retain(|id| known.lists(id));
        }
        if let Err(error) = self.release_manifests(service) {
            // Their fragments take up space until the next attempt.
            let error = sustain_base::error_chain(&error);
            tracing::warn!(%service, error, "could not release unneeded manifests; will retry");
        }
    }

    /// The listed parts that are present and synced, with their sizes.
    fn synced_parts(&self) -> Vec<(Part, u64)> {
        let known = self.known();
        let mut parts = BTreeMap::new();
        for catalog in known.catalogs() {
            for pack in catalog.packs() {
                parts.extend(self.stored_parts(
                    &catalog.service,
                    &pack,
                    self.is_acknowledgeable(&known, &pack.id),
                ));
            }
        }
        parts.extend(self.read_lists(self.list_ids()).into_iter().flat_map(|list| list.stored));
        parts.into_iter().collect()
    }

    /// The stored fragments of a pack, and the complete pack if `has_whole`, with their sizes.
    fn stored_parts(&self, service: &ServiceName, pack: &Pack, has_whole: bool) -> Vec<(Part, u64)> {
        let fragments =
            pack.cut.into_iter().flat_map(|cut| self.held(service, pack, cut)).map(|index| pack.share(index));
        let parts = has_whole.then(|| pack.whole()).into_iter().chain(fragments);
        parts.map(|part| (part, pack.part_bytes(part.which))).collect()
    }

    /// The indices of the stored fragments of a pack that match its fragment manifest.
    fn held(&self, service: &ServiceName, pack: &Pack, cut: Cut) -> impl Iterator<Item = u8> {
        let sheet = pack.sheet.unwrap_or_default();
        let held = self.fragments.of_pack(service, &pack.id).into_iter();
        held.filter(move |held| held.cut == cut && sheet.starts_with(&held.sheet_check))
            .filter_map(|held| held.index)
    }

    /// Returns parts that were reported as synced but have since been quarantined or removed from the store. They no
    /// longer count as synced. Each call checks the packs that the store knows to be bad, and the next
    /// [`limits::PARTS_CHECKED_AT_ONCE`] parts.
    pub(crate) fn lost(&self) -> Vec<Part> {
        let known = self.known();
        let bad = self.store.bad_packs().into_iter().map(|bad| Part { pack: bad.id, which: Which::Whole });
        let mut parts: Vec<Part> = {
            let (synced, mut checked) = (self.synced.lock(), self.checked.lock());
            let after = synced.range((checked.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
            let mut next: Vec<Part> = after.take(limits::PARTS_CHECKED_AT_ONCE).copied().collect();
            *checked = next.get(limits::PARTS_CHECKED_AT_ONCE - 1).copied();
            next.extend(bad);
            next
        };
        parts.retain(|part| {
            // A part that is not listed stays until it is dropped, because a list that is on its way may name it.
            let is_here = match part.which {
                // The lookup in the catalogs of all services comes last.
                Which::Whole => {
                    self.is_acknowledgeable(&known, &part.pack) || self.listed(&part.pack).is_none()
                }
                Which::Fragment(_) => self.listed(&part.pack).is_none_or(|(service, pack)| {
                    self.stored_parts(&service, &pack, false).iter().any(|(held, _)| held == part)
                }),
            };
            !is_here && self.synced.lock().remove(part)
        });
        parts
    }
}
