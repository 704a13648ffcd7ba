//! Imports snapshots into the store once their packs have arrived.

use std::collections::{BTreeMap, BTreeSet};

use sustain_base::error_chain;
use sustain_proto::{PackId, ServiceName, SnapshotId};
use sustain_store::ImportError;

use super::ReplicaStore;
use super::catalog_index::{CatalogIndex, ImportCandidate};
use super::error::is_permanent;
use crate::replication::logic::Entry;

impl ReplicaStore {
    /// Imports every wanted snapshot of a service whose packs are all present. Returns the new ones.
    pub(super) fn import_complete(&self, service: &ServiceName) -> Vec<SnapshotId> {
        let _guard = self.importing.lock();
        let known = self.known();
        let complete: Vec<ImportCandidate<'_>> = self.complete(&known, service);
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
    fn complete<'a>(&self, known: &'a CatalogIndex, service: &ServiceName) -> Vec<ImportCandidate<'a>> {
        let mut candidates: Vec<ImportCandidate<'a>> =
            known.to_import(service).filter(|wanted| !self.store.has_snapshot(&wanted.entry.id)).collect();
        let mut distinct = BTreeSet::new();
        candidates.retain(|wanted| {
            let id = wanted.entry.id;
            let is_pruned =
                wanted.is_own && self.seen.lock().get(service).is_some_and(|seen| seen.contains(&id));
            !is_pruned && !self.refused.lock().contains(&id) && distinct.insert(id)
        });
        let mut present: BTreeMap<SnapshotId, bool> = BTreeMap::new();
        // The newest packs are the likeliest to be missing.
        let mut is_present = |entry: &Entry| {
            *present
                .entry(entry.id)
                .or_insert_with(|| entry.packs.iter().rev().all(|pack| self.is_present(pack)))
        };
        candidates.retain(|wanted| wanted.base.is_none_or(&mut is_present) && is_present(wanted.entry));
        candidates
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
        if matches!(error, ImportError::PackMissing { .. }) {
            self.doubt_lists();
        }
        if is_permanent(error) {
            if self.refused.lock().insert(id) {
                tracing::warn!(snapshot = %id, why, "a snapshot does not match its packs and will not be imported");
            }
        } else if self.delayed.lock().insert(id) {
            tracing::warn!(snapshot = %id, why, "could not import a snapshot; will retry");
        }
    }

    /// The snapshots that this node must hold and whose import has failed. Usually there are none, and the store is
    /// not consulted.
    pub(crate) fn unimported(&self) -> BTreeSet<SnapshotId> {
        let mut failed = self.refused.lock().clone();
        failed.extend(self.delayed.lock().iter());
        let known = self.known();
        failed.retain(|id| known.holds_whole(id) && !self.store.has_snapshot(id));
        failed
    }

    /// Whether a complete pack may be acknowledged: it is present, and no snapshot that names it has to be imported
    /// or one has been. The contents of a list need not wait, because the list does.
    pub(super) fn is_acknowledgeable(&self, known: &CatalogIndex, pack: &PackId) -> bool {
        let is_imported = || {
            let mut awaiting = known.awaiting(pack).peekable();
            awaiting.peek().is_none() || awaiting.any(|entry| self.store.has_snapshot(&entry.id))
        };
        self.store.has_pack(pack) && (self.is_in_list(pack) || self.store.is_listed(pack) || is_imported())
    }

    /// If every snapshot awaiting this pack was rejected permanently, returns one of them.
    pub(super) fn refused_for(&self, known: &CatalogIndex, pack: &PackId) -> Option<SnapshotId> {
        let refused = self.refused.lock();
        let mut ids = known.awaiting(pack).map(|entry| entry.id);
        let first = ids.next().filter(|id| refused.contains(id))?;
        ids.all(|id| refused.contains(&id)).then_some(first)
    }
}
