//! On the primary: describes the packs of new catalog entries, and chooses their erasure codes.

use std::collections::BTreeMap;
use std::sync::Arc;

use sustain_proto::{Cut, PackId, PackPage, PackRef, ServiceName, SnapshotId, VersionedManifest};
use sustain_store::{Appended, Pace, ReadError, SnapshotInfo, StoredSheet};

use super::catalog_index::CatalogIndex;
use super::{ReplicaStore, ReplicaStoreError};
use crate::limits;
use crate::replication::logic::{Catalog, Entry, Pack};

/// Makes the entries of one catalog. Packs that a catalog already lists keep their erasure code.
pub(super) struct Describer<'a> {
    replicas: &'a ReplicaStore,
    index: &'a CatalogIndex,
    service: &'a ServiceName,
    /// The erasure code for new packs.
    cut: Option<Cut>,
    /// The entries of the newest catalog, which may not be stored yet.
    newest: BTreeMap<SnapshotId, &'a Entry>,
    /// The packs that the stored catalogs may not list.
    packs: BTreeMap<PackId, Pack>,
    /// The list that stands for each known page. It is computed only for a new base.
    pages: Option<BTreeMap<PackId, Pack>>,
    /// The fragment manifests that are not yet synced.
    appended: Vec<Appended>,
}

impl<'a> Describer<'a> {
    pub(super) fn new(
        (replicas, index): (&'a ReplicaStore, &'a CatalogIndex),
        service: &'a ServiceName,
        cut: Option<Cut>,
        newest: Option<&'a Catalog>,
    ) -> Self {
        let entries = || newest.into_iter().flat_map(|catalog| &catalog.entries);
        let unstored = entries().filter(|entry| index.entry(service, &entry.id).is_none());
        let packs = unstored.flat_map(|entry| &entry.packs).map(|pack| (pack.id, *pack)).collect();
        let newest = entries().map(|entry| (entry.id, entry)).collect();
        Self { replicas, index, service, cut, newest, packs, pages: None, appended: Vec::new() }
    }

    /// The entry of a snapshot; `None` if it was just pruned.
    pub(super) fn entry(&mut self, info: &SnapshotInfo) -> Result<Option<Entry>, ReplicaStoreError> {
        let SnapshotInfo { id, term, origin, seq, base, .. } = *info;
        if let Some(known) = self.newest.get(&id).copied().or_else(|| self.index.entry(self.service, &id)) {
            return Ok(Some(Entry { added: 0, ..known.clone() }));
        }
        let encoded = match self.replicas.store.manifest(id) {
            Err(ReadError::NotFound { .. }) => return Ok(None),
            found => found?.1,
        };
        let (_, manifest) = VersionedManifest::decode(&encoded).map_err(sustain_store::ImportError::from)?;
        let mut packs = Vec::with_capacity(manifest.packs.len());
        for pack in manifest.direct_packs() {
            packs.push(self.pack(*pack)?);
        }
        for page in manifest.pages() {
            packs.push(self.list(*page)?);
        }
        Ok(Some(Entry { id, term, origin, seq, added: 0, base, manifest: Arc::from(encoded), packs }))
    }

    /// The entry for the staged files of a rebase of `base`. Pages are left out, because they are small and the new
    /// base will name them as lists.
    pub(super) fn staged(&mut self, base: &Entry, files: &[PackRef]) -> Result<Entry, ReplicaStoreError> {
        let mut packs = Vec::new();
        for file in files.iter().filter(|file| self.replicas.store.has_pack(&file.id)) {
            if self.known(&file.id).map_or_else(|| !self.is_page(file), |known| !known.is_list()) {
                packs.push(self.pack(*file)?);
            }
        }
        if packs.len() > limits::STAGED_DIRECT_MAX {
            let lists = packs
                .chunks(sustain_proto::limits::PAGE_PACKS_MAX)
                .map(|packs| self.replicas.write_list(packs));
            packs = lists.collect::<Result<_, _>>()?;
        }
        Ok(Entry::staged(base, packs))
    }

    fn is_page(&self, file: &PackRef) -> bool {
        let mut start = [0; 4];
        let read = self.replicas.store.read_pack(file.id).and_then(|reader| reader.read_at(0, &mut start));
        read.is_err() || PackPage::is_page(&start)
    }

    /// Syncs the fragment manifests of the new packs.
    pub(super) fn finish(self) -> Result<(), ReplicaStoreError> {
        if !self.appended.is_empty() {
            self.replicas.fragments.sync(&self.appended)?;
        }
        Ok(())
    }

    fn known(&self, id: &PackId) -> Option<Pack> {
        let known = self.packs.get(id).copied().or_else(|| self.index.named_by(self.service, id));
        let known = known.or_else(|| self.replicas.listed(id).map(|(_, pack)| pack));
        known.map(|pack| Pack { added: 0, ..pack })
    }

    fn pack(&mut self, reference: PackRef) -> Result<Pack, ReplicaStoreError> {
        if let Some(known) = self.known(&reference.id) {
            return Ok(known);
        }
        let pack = self.new_pack(reference)?;
        self.packs.insert(pack.id, pack);
        Ok(pack)
    }

    /// The list that stands for a page: the page itself, unless some of its packs are erasure-coded.
    fn list(&mut self, page: PackRef) -> Result<Pack, ReplicaStoreError> {
        if self.pages.is_none() {
            self.pages = Some(self.known_pages());
        }
        if let Some(known) = self.pages.as_ref().and_then(|pages| pages.get(&page.id)) {
            return Ok(*known);
        }
        // If any node has a page that is missing here, its packs are replicated as complete packs.
        let listed = if self.replicas.store.has_pack(&page.id) {
            self.replicas.decode_list(page)?
        } else {
            Vec::new()
        };
        let mut packs = Vec::with_capacity(listed.len() + 1);
        for Pack { id, bytes, .. } in listed {
            packs.push(self.pack(PackRef { id, bytes })?);
        }
        let list = if packs.iter().any(|pack| pack.cut.is_some()) {
            packs.push(Pack::uncut(page));
            self.replicas.write_list(&packs)?
        } else {
            Pack::list(page.id, page.bytes, &packs)
        };
        self.pages.get_or_insert_default().insert(page.id, list);
        Ok(list)
    }

    /// An entry names its lists in the order of its manifest's pages.
    fn known_pages(&self) -> BTreeMap<PackId, Pack> {
        let stored = self.index.of_service(self.service).flat_map(|catalog| &catalog.entries);
        let mut pages = BTreeMap::new();
        for base in stored.chain(self.newest.values().copied()).filter(|entry| entry.base.is_none()) {
            let Ok((_, manifest)) = VersionedManifest::decode(&base.manifest) else { continue };
            let lists = base.packs.iter().filter(|pack| pack.is_list());
            pages.extend(manifest.pages().iter().map(|page| page.id).zip(lists.copied()));
        }
        pages
    }

    /// Describes a pack that no catalog lists yet, and stores its fragment manifest.
    fn new_pack(&mut self, reference: PackRef) -> Result<Pack, ReplicaStoreError> {
        let ReplicaStore { store, fragments, .. } = self.replicas;
        let pack = Pack::uncut(reference);
        // A missing pack cannot be encoded. If any node has it, it is replicated as a complete pack.
        let Some(cut) = self.cut.filter(|_| store.has_pack(&pack.id)) else { return Ok(pack) };
        let stored = match fragments.sheet(self.service, &pack.id)? {
            Some(bytes) => sustain_proto::Sheet::decode(&bytes).ok().filter(|sheet| sheet.cut == cut),
            None => None,
        };
        let sheet = match stored {
            Some(sheet) => StoredSheet::unsigned(sheet)?,
            None => {
                let mut discard = |_: u8, _: &[u8]| Ok(());
                let sheet = store.cut_pack(self.service, pack.id, cut, &[], Pace::Behind, &mut discard)?;
                let sheet = StoredSheet::unsigned(sheet)?;
                self.appended.push(fragments.put_sheet(&sheet)?);
                sheet
            }
        };
        Ok(Pack { cut: Some(cut), sheet: Some(*blake3::hash(&sheet.bytes).as_bytes()), ..pack })
    }
}
