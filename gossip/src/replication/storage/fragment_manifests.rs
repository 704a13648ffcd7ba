//! Fragment manifests, and the snapshot manifests that keep stored fragments referenced.

use std::collections::BTreeSet;

use sustain_proto::{PackId, ServiceName, Sheet, SnapshotId};
use sustain_store::StoredSheet;

use super::catalog_index::CatalogIndex;
use super::{ReplicaStore, ReplicaStoreError};
use crate::replication::logic::Pack;

impl ReplicaStore {
    /// Decodes a fragment manifest and verifies it against the catalog.
    pub(crate) fn check_sheet(&self, pack: &Pack, bytes: Vec<u8>) -> Result<StoredSheet, ReplicaStoreError> {
        let wrong = ReplicaStoreError::WrongSheet { pack: pack.id };
        if pack.sheet.as_ref() != Some(blake3::hash(&bytes).as_bytes()) {
            return Err(wrong);
        }
        let Some(sheet) = Sheet::decode(&bytes).ok().filter(|sheet| sheet.check().is_ok()) else {
            return Err(wrong);
        };
        let is_of_pack =
            (sheet.pack.id, sheet.pack.bytes, Some(sheet.cut)) == (pack.id, pack.bytes, pack.cut);
        // A primary may describe only packs of its own service.
        let is_it =
            |(service, listed): &(ServiceName, Pack)| *service == sheet.service && listed.sheet == pack.sheet;
        let is_of_service = self.descriptions(&pack.id).iter().any(is_it);
        if is_of_pack && is_of_service { Ok(StoredSheet { sheet, bytes }) } else { Err(wrong) }
    }

    /// Caches a fragment manifest while parts of its pack are being received. It is stored when one is synced.
    pub(super) fn cache_fragment_manifest(&self, pack: &Pack, sheet: StoredSheet) {
        self.fragment_manifests.lock().insert(pack.id, sheet);
    }

    /// Evicts the fragment manifests of these packs, unless a part is still being received.
    pub(super) fn evict_fragment_manifests(&self, packs: impl Iterator<Item = PackId>) {
        let packs: BTreeSet<PackId> = packs.collect();
        let incoming: BTreeSet<PackId> = self.incoming.lock().keys().map(|part| part.pack).collect();
        self.fragment_manifests.lock().retain(|pack, _| !packs.contains(pack) || incoming.contains(pack));
    }

    /// A pack's fragment manifest, if the one that the catalog names is present.
    pub(crate) fn sheet(&self, pack: &Pack) -> Result<Option<StoredSheet>, ReplicaStoreError> {
        let noted = self.fragment_manifests.lock().get(&pack.id).cloned();
        if let Some(noted) = noted.filter(|noted| pack.sheet == Some(*blake3::hash(&noted.bytes).as_bytes()))
        {
            return Ok(Some(noted));
        }
        let services: BTreeSet<ServiceName> =
            self.descriptions(&pack.id).into_iter().map(|(service, _)| service).collect();
        for service in services {
            if let Some(bytes) = self.fragments.sheet(&service, &pack.id)? {
                // The stored manifest may be for another erasure code.
                match self.check_sheet(pack, bytes) {
                    Err(ReplicaStoreError::WrongSheet { .. }) => {}
                    sheet => return sheet.map(Some),
                }
            }
        }
        Ok(None)
    }

    /// Stores a service's snapshot manifests, if any of its packs is erasure-coded.
    pub(super) fn save_manifests(
        &self,
        known: &CatalogIndex,
        service: &ServiceName,
    ) -> Result<(), ReplicaStoreError> {
        let kept = self.stored_manifests(service);
        let manifests = known.manifests(service).into_iter().filter(|(id, _)| !kept.contains(id));
        let manifests: Vec<Vec<u8>> = manifests.map(|(_, manifest)| manifest.to_vec()).collect();
        if !manifests.is_empty() {
            self.fragments.keep_manifests(&manifests)?;
        }
        Ok(())
    }

    fn stored_manifests(&self, service: &ServiceName) -> BTreeSet<SnapshotId> {
        self.fragments.manifests(service).iter().map(|kept| kept.id).collect()
    }

    /// Releases a service's snapshot manifests that no catalog lists, unless a damaged catalog may list them.
    pub(super) fn release_manifests(&self, service: &ServiceName) -> Result<(), ReplicaStoreError> {
        let known = self.known();
        if !known.is_intact(service) {
            return Ok(());
        }
        let needed = known.manifests(service);
        let mut unneeded = self.stored_manifests(service);
        unneeded.retain(|id| !needed.contains_key(id));
        if !unneeded.is_empty() {
            self.fragments.release(&unneeded)?;
        }
        Ok(())
    }
}
