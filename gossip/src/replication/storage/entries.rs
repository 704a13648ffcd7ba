//! On the primary: lists the store's snapshots as catalog entries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::{Cut, Lineage, PackId, PackRef, ServiceName, SnapshotId, Term};
use sustain_store::{Appended, Pace, ReadError, SnapshotInfo, StoredSheet, error_chain};

use super::catalog_index::CatalogIndex;
use super::{ReplicaStore, ReplicaStoreError};
use crate::replication::logic::{Catalog, Entry, Generations, Pack, Part};

impl ReplicaStore {
    /// The entries that the primary of `term` must publish: the snapshots in its store, oldest first, then those that
    /// it lacks without having pruned them, which other nodes hold (see [`ReplicaStore::lacking`]).
    ///
    /// Packs that a catalog already lists keep their erasure code. New packs use `cut`, and their fragment manifests
    /// are stored.
    pub(crate) fn entries(
        &self,
        service: &ServiceName,
        term: Term,
        cut: Option<Cut>,
        known: Option<&Catalog>,
    ) -> Result<Vec<Entry>, ReplicaStoreError> {
        let lost = self.restore_lost_manifests(service, known)?;
        let retained = self.store.snapshots_known(service);
        let mut packs: BTreeMap<PackId, Pack> = BTreeMap::new();
        let index = self.known();
        let entries = index.of_service(service).flat_map(|catalog| &catalog.entries);
        let entries = entries.chain(known.into_iter().flat_map(|known| &known.entries));
        packs.extend(entries.flat_map(|entry| &entry.packs).map(|pack| (pack.id, *pack)));
        let mut list: Vec<Entry> = Vec::new();
        let mut fragment_manifests = Vec::new();
        for (info, _) in retained {
            let (manifest, encoded) = match self.store.manifest(info.id) {
                // The snapshot was just pruned.
                Err(ReadError::NotFound { .. }) => continue,
                found => found?,
            };
            let mut listed = Vec::with_capacity(manifest.packs.len());
            for reference in manifest.packs {
                let pack = match packs.get(&reference.id) {
                    Some(pack) => *pack,
                    None => self.new_pack(service, reference, cut, &mut fragment_manifests)?,
                };
                packs.insert(pack.id, pack);
                listed.push(pack);
            }
            list.push(entry(&info, encoded, listed));
        }
        let mut seen = self.seen.lock();
        // Remember snapshots that no catalog lists yet: they may be pruned before one does.
        let here: BTreeSet<SnapshotId> = list.iter().map(|entry| entry.id).collect();
        seen.extend(&here);
        seen.retain(|id| !lost.contains(id) && (here.contains(id) || index.lists(id)));
        list.extend(absent(&index, (service, term), &list, &seen));
        drop(seen);
        if !fragment_manifests.is_empty() {
            self.fragments.sync(&fragment_manifests)?;
        }
        Ok(list)
    }

    /// Describes a pack that no catalog lists yet.
    fn new_pack(
        &self,
        service: &ServiceName,
        PackRef { id, bytes }: PackRef,
        cut: Option<Cut>,
        fragment_manifests: &mut Vec<Appended>,
    ) -> Result<Pack, ReplicaStoreError> {
        let pack = Pack { id, bytes, cut: None, sheet: None, added: 0 };
        // A missing pack cannot be encoded. If any node has it, it is replicated as a complete pack.
        let Some(cut) = cut.filter(|_| self.store.has_pack(&id)) else { return Ok(pack) };
        let stored = match self.fragments.sheet(service, &id)? {
            Some(bytes) => sustain_proto::Sheet::decode(&bytes).ok().filter(|sheet| sheet.cut == cut),
            None => None,
        };
        let sheet = match stored {
            Some(sheet) => StoredSheet::unsigned(sheet)?,
            None => {
                let mut discard = |_: u8, _: &[u8]| Ok(());
                let sheet = self.store.cut_pack(service, id, cut, &[], Pace::Behind, &mut discard)?;
                let sheet = StoredSheet::unsigned(sheet)?;
                fragment_manifests.push(self.fragments.put_sheet(&sheet)?);
                sheet
            }
        };
        Ok(Pack { cut: Some(cut), sheet: Some(*blake3::hash(&sheet.bytes).as_bytes()), ..pack })
    }

    /// Restores from the catalogs the manifests that the store found missing when it opened, since they were not
    /// pruned. Returns all lost snapshots; those whose packs are also missing are imported when the packs arrive.
    fn restore_lost_manifests(
        &self,
        service: &ServiceName,
        known: Option<&Catalog>,
    ) -> Result<BTreeSet<SnapshotId>, ReplicaStoreError> {
        let index = self.known();
        let entries = index.of_service(service).flat_map(|catalog| &catalog.entries);
        let entries: BTreeMap<SnapshotId, &Entry> =
            entries.chain(known.into_iter().flat_map(|known| &known.entries)).map(|e| (e.id, e)).collect();
        let lost: BTreeSet<SnapshotId> = self.store.forget_lost(true)?;
        for entry in lost.iter().filter_map(|id| entries.get(id).copied()) {
            let base = entry.base.and_then(|base| entries.get(&base).copied());
            let manifests: Vec<Vec<u8>> =
                base.into_iter().chain([entry]).map(|entry| entry.manifest.to_vec()).collect();
            if let Err(error) = self.store.import(&manifests) {
                let why = error_chain(&error);
                tracing::warn!(snapshot = %entry.id, why, "cannot restore a lost manifest yet");
            }
        }
        Ok(lost)
    }

    /// The packs that `entries` list and the store lacks, because they were lost or quarantined.
    pub(crate) fn lacking(&self, entries: &[Entry]) -> Vec<Part> {
        let packs = entries.iter().flat_map(|entry| &entry.packs);
        let lacking = packs.filter(|pack| !self.store.has_pack(&pack.id)).map(|pack| (pack.id, pack.whole()));
        lacking.collect::<BTreeMap<_, _>>().into_values().collect()
    }
}

/// The catalog entries that the store neither has nor has pruned: all those of this term's branch, and from other
/// branches the ancestors of the store's snapshots, because the new catalog will replace theirs. A snapshot in `seen`
/// was pruned.
fn absent(
    known: &CatalogIndex,
    (service, term): (&ServiceName, Term),
    retained: &[Entry],
    seen: &BTreeSet<SnapshotId>,
) -> Vec<Entry> {
    let all = || known.of_service(service).flat_map(|catalog| &catalog.entries);
    let mut lineage = Lineage::default();
    all().chain(retained).for_each(|entry| lineage.learn_term(entry.term, entry.origin));
    for (term, origin) in known.of_service(service).flat_map(|catalog| &catalog.terms) {
        lineage.learn_term(*term, *origin);
    }
    let is_continued = |old: &Entry| {
        retained.iter().any(|entry| lineage.contains(&entry.term, entry.seq, &old.term, old.seq))
    };
    let (here, generations) = (Generations::of(retained), Generations::of(all()));
    let mut absent: BTreeMap<SnapshotId, &Entry> = BTreeMap::new();
    for catalog in known.of_service(service) {
        let is_own = catalog.version.term == term;
        let entries = catalog.entries.iter().filter(|entry| !seen.contains(&entry.id));
        let entries = entries.filter(|entry| is_own || is_continued(entry));
        absent.extend(
            entries.filter(|entry| !here.replaced(entry, &generations)).map(|entry| (entry.id, entry)),
        );
    }
    absent.into_values().cloned().collect()
}

fn entry(info: &SnapshotInfo, manifest: Vec<u8>, packs: Vec<Pack>) -> Entry {
    let SnapshotInfo { id, term, origin, seq, base, .. } = *info;
    Entry { id, term, origin, seq, added: 0, base, manifest: Arc::from(manifest), packs }
}
