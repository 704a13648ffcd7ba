//! Removes everything that this node stores of a purged service. Each step can be repeated after a crash.

use std::collections::BTreeSet;

use sustain_proto::{KeyId, ServiceName};
use sustain_store::ErrorKind;

use super::{ReplicaStore, ReplicaStoreError};
use crate::error::PurgeError;
use crate::replication::logic::Branch;

impl ReplicaStore {
    /// Discards the packs that wait for a purged branch's snapshots. Only its catalog says which they are, so this
    /// must happen before the catalog is deleted.
    pub(super) fn discard_if_purged(&self, branch: &Branch) -> Result<(), ReplicaStoreError> {
        let known = self.known();
        if let Some(catalog) = known.catalog(branch).filter(|it| it.is_purged(&self.store.banned_keys())) {
            self.store.discard_received(&catalog.packs().iter().map(|pack| pack.id).collect())?;
        }
        Ok(())
    }

    /// Removes the snapshots and fragments under these keys, once the replicator has deleted their catalogs. Returns the
    /// number of bytes freed.
    pub(crate) fn purge(&self, service: &ServiceName, keys: &BTreeSet<KeyId>) -> Result<u64, PurgeError> {
        let known = self.known();
        if known.of_service(service).any(|catalog| catalog.is_purged(keys)) {
            return Err(PurgeError::Busy);
        }
        if known.of_service(service).next().is_none() {
            for branch in known.damaged(service) {
                self.remove_catalog(service, branch.term).map_err(failed)?;
            }
        }
        // The store keeps packs that it expects.
        self.update_retention(service);
        let dropped = match self.store.purge(service, keys) {
            Err(error) if error.kind() == ErrorKind::Busy => return Err(PurgeError::Busy),
            dropped => dropped.map_err(failed)?,
        };
        let kept = self.fragments.manifests(service);
        let purged =
            kept.iter().filter(|kept| keys.contains(&kept.manifest.key)).map(|kept| kept.id).collect();
        let released = self.fragments.release(&purged).map_err(failed)?;
        self.store.remove_incoming();
        self.fragments.remove_incoming();
        Ok(dropped.bytes_freed + released.bytes)
    }
}

fn failed(error: impl std::error::Error + Send + Sync + 'static) -> PurgeError {
    PurgeError::Store(Box::new(error))
}
