//! Packs that are put in place before the commit that lists them, so that a large push keeps neither their files open
//! nor their directories in memory, and peers can fetch a rebase's packs in advance.
//!
//! The journal does not know a staged pack. A pin protects it, and after a crash recovery removes it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::{PackId, PackRef};

use super::Catalog;
use super::commit::Commit;
use super::pins::Pin;
use super::publish::Unpublished;
use crate::error::{DiskContext, Fault};
use crate::state::packs::writer::FinishedPack;
use crate::sys::temporary::TemporaryFile;

/// Staged packs. Dropping this removes those that were not published.
#[derive(Debug)]
pub(crate) struct Staged {
    catalog: Arc<Catalog>,
    packs: BTreeMap<PackId, u64>,
    /// The packs that had no file, each with the inventory's count of openings at the time.
    fresh: BTreeMap<PackId, u64>,
    shown: BTreeSet<PackId>,
    pin: Pin,
}

impl Staged {
    pub(crate) fn new(catalog: &Arc<Catalog>) -> Self {
        let (packs, fresh, shown) = Default::default();
        Self { catalog: catalog.clone(), packs, fresh, shown, pin: Pin::empty(catalog) }
    }

    /// Syncs packs and puts them in place, from where they can be read. The caller must not hold the commit lock.
    pub(crate) fn add(&mut self, packs: Vec<FinishedPack>) -> Result<Vec<PackRef>, Fault> {
        packs.iter().for_each(FinishedPack::begin_sync);
        packs.iter().try_for_each(FinishedPack::sync)?;
        self.place(&packs.iter().map(|pack| (pack.reference, &pack.file)).collect::<Vec<_>>())?;
        let cache = |pack: FinishedPack| {
            self.catalog.pack_store.directories.put(pack.reference.id, pack.directory);
            pack.reference
        };
        Ok(packs.into_iter().map(cache).collect())
    }

    /// Like [`add`](Self::add), for an encoded page.
    pub(crate) fn add_page(&mut self, encoded: &[u8]) -> Result<PackRef, Fault> {
        let page = PackRef { id: PackId::of(encoded), bytes: encoded.len() as u64 };
        let file = TemporaryFile::write(&self.catalog.disk, &self.catalog.layout, "page", encoded)?;
        self.place(&[(page, &file)])?;
        Ok(page)
    }

    fn place(&mut self, files: &[(PackRef, &TemporaryFile)]) -> Result<(), Fault> {
        if files.is_empty() {
            return Ok(());
        }
        let catalog = &self.catalog;
        // Under the lock, no other process is between reading the pins and removing files.
        let _commit = catalog.begin_commit()?;
        self.pin.extend(files.iter().map(|(pack, _)| *pack.id.as_bytes()).collect());
        let dirs = files.iter().map(|(pack, _)| catalog.layout.pack_dir(&pack.id)).collect();
        catalog.pack_store.create_pack_dirs(&dirs)?;
        let openings = catalog.cached_state().packs.openings;
        for (pack, file) in files {
            if !catalog.has_file(&pack.id) {
                self.fresh.insert(pack.id, openings);
            }
            file.rename_to(&catalog.layout.pack(&pack.id))?;
            self.packs.insert(pack.id, pack.bytes);
        }
        Ok(())
    }

    /// All staged packs.
    pub(crate) fn packs(&self) -> impl Iterator<Item = PackRef> + '_ {
        self.packs.iter().map(|(id, bytes)| PackRef { id: *id, bytes: *bytes })
    }

    /// Makes the packs staged so far count as present for [`Catalog::pack_bytes`] in this process.
    pub(crate) fn show(&mut self) {
        let mut shown = self.catalog.shown.lock();
        for (id, bytes) in self.packs.iter().filter(|(id, _)| self.shown.insert(**id)) {
            shown.entry(*id).or_insert((*bytes, 0)).1 += 1;
        }
    }

    /// Makes the names of the `listed` packs durable, and hands the packs over to a commit, as
    /// [`rename_packs`](super::publish::rename_packs) does.
    pub(crate) fn publish(
        &mut self,
        commit: &Commit<'_>,
        listed: impl Fn(&PackId) -> bool,
        undo: &mut Unpublished,
    ) -> Result<Vec<PackRef>, Fault> {
        let catalog = commit.catalog;
        let packs: Vec<PackRef> = self.packs().filter(|pack| listed(&pack.id)).collect();
        for pack in &packs {
            // On a full disk the pin may not have been published.
            let path = catalog.layout.pack(&pack.id);
            catalog.disk.stamp(&path).during("find", &path)?;
        }
        catalog
            .pack_store
            .sync_pack_dirs(packs.iter().map(|pack| catalog.layout.pack_dir(&pack.id)).collect())?;
        let openings = catalog.cached_state().packs.openings;
        for pack in &packs {
            let is_fresh = self.fresh.get(&pack.id) == Some(&openings);
            undo.add_pack(catalog, pack.id, is_fresh);
        }
        self.pin.hand_over(packs.iter().map(|pack| *pack.id.as_bytes()).collect());
        Ok(packs)
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        let mut shown = self.catalog.shown.lock();
        for id in &self.shown {
            let Some((_, count)) = shown.get_mut(id) else { continue };
            *count -= 1;
            if *count == 0 {
                shown.remove(id);
            }
        }
    }
}
