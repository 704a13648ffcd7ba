//! Imports snapshots into the store once their packs have arrived.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::{PackId, SnapshotId};
use sustain_store::{ImportError, error_chain};

use super::ReplicaStore;
use super::catalog_index::{CatalogIndex, ImportCandidate};
use super::error::is_permanent;

impl ReplicaStore {
    /// Imports every wanted snapshot whose packs are all present. Returns the new ones.
    pub(super) fn import_complete(&self) -> Vec<SnapshotId> {
        let _guard = self.importing.lock();
        let known = self.known();
        let complete: Vec<ImportCandidate<'_>> = self.complete(&known);
        if complete.is_empty() {
            return Vec::new();
        }
        let mut imported = Vec::new();
        match self.import(&complete) {
            Ok(()) => imported.extend(complete.iter().map(|wanted| wanted.entry.id)),
            Err(_) if complete.len() > 1 => {
                // Retry one at a time, bases first: a rejected base also fails the deltas imported with it.
                let (bases, deltas): (Vec<_>, Vec<_>) =
                    complete.into_iter().partition(|wanted| wanted.base.is_none());
                for wanted in bases.into_iter().chain(deltas) {
                    match self.import(std::slice::from_ref(&wanted)) {
                        Ok(()) => imported.push(wanted.entry.id),
                        Err(error) => self.import_failed(wanted.entry.id, &error),
                    }
                }
            }
            Err(error) => complete.iter().for_each(|wanted| self.import_failed(wanted.entry.id, &error)),
        }
        let mut delayed = self.delayed.lock();
        imported.iter().for_each(|id| _ = delayed.remove(id));
        imported
    }

    /// The snapshots that are ready to import.
    fn complete<'a>(&self, known: &'a CatalogIndex) -> Vec<ImportCandidate<'a>> {
        let (refused, dropped) = (self.refused.lock().clone(), self.seen.lock().clone());
        let mut present: BTreeMap<PackId, bool> = BTreeMap::new();
        let mut seen = BTreeSet::new();
        let mut complete = Vec::new();
        for wanted in known.to_import() {
            let id = wanted.entry.id;
            if refused.contains(&id)
                || (wanted.is_own && dropped.contains(&id))
                || !seen.insert(id)
                || self.store.has_snapshot(&id)
            {
                continue;
            }
            let is_present = |id: PackId| *present.entry(id).or_insert_with(|| self.store.has_pack(&id));
            if wanted.packs().map(|pack| pack.id).all(is_present) {
                complete.push(wanted);
            }
        }
        complete
    }

    fn import(&self, wanted: &[ImportCandidate<'_>]) -> Result<(), ImportError> {
        let mut manifests: Vec<Vec<u8>> = Vec::new();
        let mut seen = BTreeSet::new();
        for (id, manifest) in wanted.iter().flat_map(ImportCandidate::manifests) {
            if seen.insert(id) {
                manifests.push(manifest.to_vec());
            }
        }
        self.store.import(&manifests).map(|_| ())
    }

    /// Records a failed import and logs it once. Permanent failures are not retried.
    fn import_failed(&self, id: SnapshotId, error: &ImportError) {
        let why = error_chain(error);
        if is_permanent(error) {
            if self.refused.lock().insert(id) {
                tracing::warn!(snapshot = %id, why, "a snapshot does not match its packs and will not be imported");
            }
        } else if self.delayed.lock().insert(id) {
            tracing::warn!(snapshot = %id, why, "could not import a snapshot; will retry");
        }
    }

    /// Returns a test for whether a complete pack may be acknowledged: a snapshot in the store lists it, or it is
    /// present and no snapshot that lists it has to be imported.
    pub(super) fn acknowledgeable<'a>(&'a self, known: &'a CatalogIndex) -> impl Fn(&PackId) -> bool + 'a {
        let listed = self.store.packs_listed();
        move |pack| {
            let is_awaited = || known.listing(pack).any(|(catalog, entry, _)| known.is_whole(catalog, entry));
            listed.contains(pack) || (self.store.has_pack(pack) && !is_awaited())
        }
    }

    /// If every snapshot awaiting this pack was rejected permanently, returns one of them.
    pub(super) fn refused_for(&self, known: &CatalogIndex, pack: &PackId) -> Option<SnapshotId> {
        let refused = self.refused.lock();
        let whole = known.listing(pack).filter(|(catalog, entry, _)| known.is_whole(catalog, entry));
        let mut ids = whole.map(|(_, entry, _)| entry.id);
        let first = ids.next().filter(|id| refused.contains(id))?;
        ids.all(|id| refused.contains(&id)).then_some(first)
    }
}
