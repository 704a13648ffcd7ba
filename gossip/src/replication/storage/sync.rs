//! Group commit: syncs any number of received parts together, then imports the snapshots that they complete.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_base::error_chain;
use sustain_proto::SnapshotId;
use sustain_store::{Appended, GroupReceiver};

use super::incoming::{Kind, PartReceiver};
use super::{ReplicaStore, ReplicaStoreError};
use crate::replication::logic::{Part, Which};

/// The result of [`ReplicaStore::sync`].
#[derive(Debug, Default)]
pub(crate) struct SyncReport {
    /// The parts that are now synced or have failed. A pack that waits for the rest of its snapshot is reported by
    /// whichever call completes that snapshot.
    pub(crate) parts: Vec<(Part, Result<(), Arc<ReplicaStoreError>>)>,
    /// The newly imported snapshots.
    pub(crate) imported: Vec<SnapshotId>,
}

impl ReplicaStore {
    /// Makes received or rebuilt parts survive a power cut, and imports the snapshots that are then complete. With no
    /// parts, retries earlier failures.
    pub(crate) fn sync(&self, parts: &[Part]) -> SyncReport {
        let mut report = SyncReport::default();
        let (whole, fragments): (BTreeSet<Part>, BTreeSet<Part>) =
            parts.iter().partition(|part| part.which == Which::Whole);
        let known = self.known();
        let listed = whole.iter().filter_map(|part| self.listed(&part.pack));
        let services =
            if parts.is_empty() { known.services() } else { listed.map(|(service, _)| service).collect() };
        self.sync_fragments(fragments, &whole, &mut report);
        self.store_packs(whole, &mut report);
        for service in &services {
            if self.has_new_list(&known, service) {
                self.update_retention(service);
            }
            report.imported.extend(self.import_complete(service));
        }
        if parts.is_empty()
            && let Err(error) = self.prune_dropped()
        {
            let error = error_chain(&error);
            tracing::debug!(error, "could not prune unneeded snapshots; will retry");
        }
        self.finish_report(report)
    }

    /// Reports the packs that were waiting for snapshots that have been imported since.
    pub(crate) fn release_waiting(&self) -> SyncReport {
        self.finish_report(SyncReport::default())
    }

    fn finish_report(&self, mut report: SyncReport) -> SyncReport {
        self.report_waiting(&mut report);
        let done = report.parts.iter().filter(|(_, outcome)| outcome.is_ok());
        self.synced.lock().extend(done.map(|(part, _)| *part));
        report
    }

    /// Syncs fragments, and the fragment manifests of the complete packs in `whole`.
    fn sync_fragments(&self, parts: BTreeSet<Part>, whole: &BTreeSet<Part>, report: &mut SyncReport) {
        let mut appended: BTreeMap<Part, Appended> = BTreeMap::new();
        for part in parts {
            match self.append(&part) {
                Ok(Some(fragment)) => _ = appended.insert(part, fragment),
                Ok(None) => report.parts.push((part, Ok(()))),
                Err(error) => report.parts.push((part, Err(Arc::new(error)))),
            }
        }
        let mut all: Vec<Appended> = appended.values().cloned().collect();
        for part in whole {
            let noted = self.fragment_manifests.lock().get(&part.pack).cloned();
            // A manifest that cannot be stored is requested again when needed.
            all.extend(noted.and_then(|sheet| self.fragments.put_sheet(&sheet).ok()));
        }
        if all.is_empty() {
            return;
        }
        let outcome = self.fragments.sync(&all).map_err(|error| Arc::new(ReplicaStoreError::from(error)));
        for part in appended.keys() {
            // Also on failure: a new receiver finds the groups that were received.
            self.incoming.lock().remove(part);
            self.appended.lock().remove(part);
            report.parts.push((*part, outcome.clone()));
        }
        if outcome.is_ok() {
            self.evict_fragment_manifests(appended.keys().chain(whole).map(|part| part.pack));
        }
    }

    /// Appends a received or rebuilt fragment; `None` if it is already stored.
    fn append(&self, part: &Part) -> Result<Option<Appended>, ReplicaStoreError> {
        if let Some(appended) = self.appended.lock().get(part) {
            return Ok(Some(appended.clone()));
        }
        if let Some(receiver) = self.incoming(part)
            && let Kind::Fragment(receiver) = &receiver.kind
        {
            return Ok(Some(receiver.finish()?));
        }
        let (service, pack) = self.listed(&part.pack).ok_or(ReplicaStoreError::Unlisted { part: *part })?;
        let is_held = pack.cut.is_some_and(|cut| {
            self.held(&service, &pack, cut).any(|index| part.which == Which::Fragment(index))
        });
        if is_held { Ok(None) } else { Err(ReplicaStoreError::NotHere { part: *part }) }
    }

    /// Moves received packs into the store, where they wait for their snapshots.
    fn store_packs(&self, parts: BTreeSet<Part>, report: &mut SyncReport) {
        let mut receivers = Vec::new();
        for part in parts {
            match self.incoming(&part) {
                Some(receiver) => receivers.push((part, receiver)),
                None if self.store.has_pack(&part.pack) => {
                    self.cancel_drop(&part.pack);
                    self.waiting.lock().insert(part);
                }
                None => report.parts.push((part, Err(Arc::new(ReplicaStoreError::NotHere { part })))),
            }
        }
        let packs: Vec<Arc<GroupReceiver>> = receivers.iter().filter_map(|(_, r)| pack(r)).collect();
        if packs.is_empty() {
            return;
        }
        match self.store.keep_received(&packs) {
            Ok(()) => receivers.iter().for_each(|(part, _)| self.start_waiting(part)),
            // Retry one at a time, since a single pack may have caused the failure.
            Err(_) if packs.len() > 1 => {
                for (part, receiver) in &receivers {
                    let Some(pack) = pack(receiver) else { continue };
                    self.store_pack(part, pack, report);
                }
            }
            Err(error) => {
                for (part, _) in &receivers {
                    self.incoming.lock().remove(part);
                }
                let error = Arc::new(ReplicaStoreError::from(error));
                report.parts.extend(receivers.iter().map(|(part, _)| (*part, Err(error.clone()))));
            }
        }
    }

    fn store_pack(&self, part: &Part, pack: Arc<GroupReceiver>, report: &mut SyncReport) {
        match self.store.keep_received(&[pack]) {
            Ok(()) => self.start_waiting(part),
            Err(error) => {
                self.incoming.lock().remove(part);
                report.parts.push((*part, Err(Arc::new(error.into()))));
            }
        }
    }

    fn start_waiting(&self, part: &Part) {
        self.incoming.lock().remove(part);
        self.waiting.lock().insert(*part);
    }

    /// Reports the waiting packs that can now be acknowledged or never will be.
    fn report_waiting(&self, report: &mut SyncReport) {
        let known = self.known();
        self.waiting.lock().retain(|part| {
            let outcome = if self.listed(&part.pack).is_none() {
                Err(Arc::new(ReplicaStoreError::Unlisted { part: *part }))
            } else if self.is_acknowledgeable(&known, &part.pack) {
                Ok(())
            } else if !self.store.has_pack(&part.pack) {
                // The store removed the pack while it waited.
                Err(Arc::new(ReplicaStoreError::NotHere { part: *part }))
            } else if let Some(snapshot) = self.refused_for(&known, &part.pack) {
                Err(Arc::new(ReplicaStoreError::Refused { part: *part, snapshot }))
            } else {
                return true;
            };
            report.parts.push((*part, outcome));
            false
        });
    }
}

fn pack(receiver: &Arc<PartReceiver>) -> Option<Arc<GroupReceiver>> {
    match &receiver.kind {
        Kind::Pack(pack) => Some(pack.clone()),
        Kind::Fragment(_) | Kind::Stored(_) => None,
    }
}
