//! On a service's server: what its store retains, as a catalog is to list it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::{Cut, Lineage, PackId, PackRef, ServiceName, SnapshotId, Term};
use sustain_store::{Appended, Pace, ReadError, SnapshotInfo, StoredSheet, error_chain};

use super::catalog_index::Known;
use super::{ReplicaStore, ReplicaStoreError};
use crate::replication::logic::{Catalog, Entry, Generations, Pack, Part};

impl ReplicaStore {
    /// Everything that is to be kept of a service that this node serves in a term, oldest first: what the store
    /// retains, and what it lacks and has not dropped, as others have it. What is lacking [`ReplicaStore::lacking`] tells.
    /// Packs that are in the catalog that is known stay cut as they are; new ones are cut like this, and their sheets
    /// are kept.
    pub(crate) fn entries(
        &self,
        service: &ServiceName,
        term: Term,
        cut: Option<Cut>,
        known: Option<&Catalog>,
    ) -> Result<Vec<Entry>, ReplicaStoreError> {
        let lost = self.bring_back(service, known)?;
        let retained = self.store.snapshots_known(service);
        let mut packs: BTreeMap<PackId, Pack> = BTreeMap::new();
        let lines = self.known();
        let entries = lines.of_service(service).flat_map(|catalog| &catalog.entries);
        let entries = entries.chain(known.into_iter().flat_map(|known| &known.entries));
        packs.extend(entries.flat_map(|entry| &entry.packs).map(|pack| (pack.id, *pack)));
        let mut list: Vec<Entry> = Vec::new();
        let mut sheets = Vec::new();
        for (info, _) in retained {
            let (manifest, encoded) = match self.store.manifest(info.id) {
                // It was dropped in this moment.
                Err(ReadError::NotFound { .. }) => continue,
                found => found?,
            };
            let mut listed = Vec::with_capacity(manifest.packs.len());
            for reference in manifest.packs {
                let pack = match packs.get(&reference.id) {
                    Some(pack) => *pack,
                    None => self.new_pack(service, reference, cut, &mut sheets)?,
                };
                packs.insert(pack.id, pack);
                listed.push(pack);
            }
            list.push(entry(&info, encoded, listed));
        }
        let mut seen = self.seen.lock();
        // What is here now no catalog may list yet; when one does, it may have been dropped.
        let here: BTreeSet<SnapshotId> = list.iter().map(|entry| entry.id).collect();
        seen.extend(&here);
        seen.retain(|id| !lost.contains(id) && (here.contains(id) || lines.lists(id)));
        list.extend(absent(&lines, (service, term), &list, &seen));
        drop(seen);
        if !sheets.is_empty() {
            self.fragments.sync(&sheets)?;
        }
        Ok(list)
    }

    /// A pack that no catalog lists yet.
    fn new_pack(
        &self,
        service: &ServiceName,
        PackRef { id, bytes }: PackRef,
        cut: Option<Cut>,
        sheets: &mut Vec<Appended>,
    ) -> Result<Pack, ReplicaStoreError> {
        let pack = Pack { id, bytes, cut: None, sheet: None, added: 0 };
        // One that is lacking here can't be cut. It goes to those who hold whole packs, if anybody has it.
        let Some(cut) = cut.filter(|_| self.store.has_pack(&id)) else { return Ok(pack) };
        let stored = match self.fragments.sheet(service, &id)? {
            Some(bytes) => sustain_proto::Sheet::decode(&bytes).ok().filter(|sheet| sheet.cut == cut),
            None => None,
        };
        let sheet = match stored {
            Some(sheet) => StoredSheet::unsigned(sheet)?,
            None => {
                let mut nowhere = |_: u8, _: &[u8]| Ok(());
                let sheet = self.store.cut_pack(service, id, cut, &[], Pace::Behind, &mut nowhere)?;
                let sheet = StoredSheet::unsigned(sheet)?;
                sheets.push(self.fragments.put_sheet(&sheet)?);
                sheet
            }
        };
        Ok(Pack { cut: Some(cut), sheet: Some(*blake3::hash(&sheet.bytes).as_bytes()), ..pack })
    }

    /// Manifests that the store has lost, as its opening found, come back from the catalog: nobody has let these
    /// snapshots go. All that were lost: those whose packs are lost, too, come back with these.
    fn bring_back(
        &self,
        service: &ServiceName,
        known: Option<&Catalog>,
    ) -> Result<BTreeSet<SnapshotId>, ReplicaStoreError> {
        let lines = self.known();
        let entries = lines.of_service(service).flat_map(|catalog| &catalog.entries);
        let entries: BTreeMap<SnapshotId, &Entry> =
            entries.chain(known.into_iter().flat_map(|known| &known.entries)).map(|e| (e.id, e)).collect();
        let lost: BTreeSet<SnapshotId> = self.store.forget_lost(true)?;
        for entry in lost.iter().filter_map(|id| entries.get(id).copied()) {
            let base = entry.base.and_then(|base| entries.get(&base).copied());
            let manifests: Vec<Vec<u8>> =
                base.into_iter().chain([entry]).map(|entry| entry.manifest.to_vec()).collect();
            if let Err(error) = self.store.import(&manifests) {
                let why = error_chain(&error);
                tracing::warn!(snapshot = %entry.id, why, "a lost manifest can't come back yet");
            }
        }
        Ok(lost)
    }

    /// Whole packs that entries list and that are not here: they were lost or found to be damaged.
    pub(crate) fn lacking(&self, entries: &[Entry]) -> Vec<Part> {
        let packs = entries.iter().flat_map(|entry| &entry.packs);
        let lacking = packs.filter(|pack| !self.store.has_pack(&pack.id)).map(|pack| (pack.id, pack.whole()));
        lacking.collect::<BTreeMap<_, _>>().into_values().collect()
    }
}

/// What catalogs list and the store neither has nor has dropped: all of the line of this term, and of other lines what
/// the store goes on from, since a catalog with that replaces theirs. What was `seen` in the store was dropped there.
fn absent(
    known: &Known,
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
