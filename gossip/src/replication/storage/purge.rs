//! Removes everything that this node stores of a purged service. Each step can be repeated after a crash.

use std::collections::BTreeSet;

use sustain_proto::{KeyId, PackId, ServiceName};
use sustain_store::ErrorKind;

use super::{ReplicaStore, ReplicaStoreError};
use crate::error::PurgeError;
use crate::replication::logic::{Branch, Catalog};

impl ReplicaStore {
    /// Discards the packs that wait for a purged branch's snapshots. Only its catalog says which they are, so this
    /// must happen before the catalog is deleted.
    pub(super) fn discard_if_purged(&self, branch: &Branch) -> Result<(), ReplicaStoreError> {
        let known = self.known();
        let purged = known.catalog(branch).filter(|it| it.is_purged(&self.store.banned_keys()));
        purged.map_or(Ok(()), |catalog| self.discard_packs(catalog))
    }

    fn discard_packs(&self, catalog: &Catalog) -> Result<(), ReplicaStoreError> {
        let named: BTreeSet<PackId> = catalog.packs().iter().map(|pack| pack.id).collect();
        // The contents go first, because only the lists say which they are.
        for packs in named.iter().map(|id| self.contents(id)).filter(|packs| !packs.is_empty()) {
            self.store.discard_received(&packs.iter().map(|pack| pack.id).collect())?;
        }
        Ok(self.store.discard_received(&named)?)
    }

    /// Removes the snapshots and fragments under these keys. The purge is complete once
    /// the replicator has also deleted their catalogs.
    pub(crate) fn purge(&self, service: &ServiceName, keys: &BTreeSet<KeyId>) -> Result<(), PurgeError> {
        let known = self.known();
        let (listed, others): (Vec<_>, Vec<_>) = known.of_service(service).partition(|it| it.is_purged(keys));
        // The store keeps the packs that it expects, as if they had just been received.
        self.update_retention(service);
        // The snapshots do not wait for the catalogs: on a full disk, those are deleted only after earlier writes.
        match self.store.purge(service, keys) {
            Err(error) if error.kind() == ErrorKind::Busy => return Err(PurgeError::Busy),
            dropped => drop(dropped.map_err(failed)?),
        }
        listed.iter().try_for_each(|catalog| self.discard_packs(catalog)).map_err(failed)?;
        if !listed.is_empty() {
            return Err(PurgeError::Busy);
        }
        for branch in known.damaged(service).filter(|_| others.is_empty()) {
            self.remove_catalog(service, branch.term).map_err(failed)?;
        }
        let kept = self.fragments.manifests(service);
        let purged =
            kept.iter().filter(|kept| keys.contains(&kept.manifest.key)).map(|kept| kept.id).collect();
        self.fragments.release(&purged).map_err(failed)?;
        self.store.remove_incoming();
        self.fragments.remove_incoming();
        Ok(())
    }
}

fn failed(error: impl std::error::Error + Send + Sync + 'static) -> PurgeError {
    PurgeError::Store(Box::new(error))
}
