//! The files that a push or a rebase has written but not yet committed.

use std::collections::BTreeSet;
use std::sync::Arc;

use sustain_proto::{PackId, PackRef, VersionedManifest};

use crate::error::Fault;
use crate::limits;
use crate::state::catalog::Catalog;
use crate::state::catalog::commit::Commit;
use crate::state::catalog::publish::{Unpublished, rename_packs};
use crate::state::catalog::staged::Staged;
use crate::state::packs::writer::FinishedPack;

/// New packs and pages. A few wait under their temporary names, and the others are staged. Dropping this removes what
/// was not published. Only [`publish`](Self::publish) may be called under the commit lock.
#[derive(Debug)]
pub(crate) struct NewFiles {
    catalog: Arc<Catalog>,
    pending: Vec<FinishedPack>,
    staged: Option<Staged>,
}

impl NewFiles {
    pub(crate) fn new(catalog: &Arc<Catalog>) -> Self {
        Self { catalog: catalog.clone(), pending: Vec::new(), staged: None }
    }

    fn staged(&mut self) -> &mut Staged {
        self.staged.get_or_insert_with(|| Staged::new(&self.catalog))
    }

    /// Takes packs and starts to sync them.
    pub(crate) fn add(&mut self, packs: Vec<FinishedPack>) -> Result<(), Fault> {
        packs.iter().for_each(FinishedPack::begin_sync);
        self.pending.extend(packs);
        if self.pending.len() <= limits::PENDING_PACKS_MAX {
            return Ok(());
        }
        let older = self.pending.drain(..self.pending.len() - limits::SYNCS_BEHIND_MAX).collect();
        self.staged().add(older).map(drop)
    }

    /// Takes an encoded page of a pack list.
    pub(crate) fn add_page(&mut self, encoded: &[u8]) -> Result<PackRef, Fault> {
        self.staged().add_page(encoded)
    }

    /// Syncs all packs and puts them where they can be read.
    pub(crate) fn stage(&mut self) -> Result<(), Fault> {
        let pending = std::mem::take(&mut self.pending);
        if pending.is_empty() { Ok(()) } else { self.staged().add(pending).map(drop) }
    }

    /// Like [`stage`](Self::stage), and lets peers read them too.
    pub(crate) fn show(&mut self) -> Result<(), Fault> {
        self.stage()?;
        self.staged().show();
        Ok(())
    }

    /// Waits until all packs are synced.
    pub(crate) fn sync(&self) -> Result<(), Fault> {
        self.pending.iter().try_for_each(FinishedPack::sync)
    }

    /// Those of the files that these manifests list, directly or in their new pages.
    pub(crate) fn listed_by<'a>(
        &self,
        manifests: impl IntoIterator<Item = &'a VersionedManifest>,
    ) -> Result<Vec<PackRef>, Fault> {
        let pending = self.pending.iter().map(|pack| pack.reference);
        let mut files: Vec<PackRef> = self.staged.iter().flat_map(Staged::packs).chain(pending).collect();
        let own: BTreeSet<PackId> = files.iter().map(|file| file.id).collect();
        let mut listed = BTreeSet::new();
        for manifest in manifests {
            listed.extend(manifest.packs.iter().map(|pack| pack.id));
            for page in manifest.pages().iter().filter(|page| own.contains(&page.id)) {
                listed.extend(self.catalog.pack_store.page(page)?.packs.iter().map(|listed| listed.pack.id));
            }
        }
        files.retain(|file| listed.remove(&file.id));
        Ok(files)
    }

    /// Puts these files in place for a commit. They must have been synced.
    pub(crate) fn publish(
        &mut self,
        commit: &Commit<'_>,
        files: &[PackRef],
        undo: &mut Unpublished,
    ) -> Result<(), Fault> {
        let listed: BTreeSet<PackId> = files.iter().map(|file| file.id).collect();
        if let Some(staged) = &mut self.staged {
            staged.publish(commit, |id| listed.contains(id), undo)?;
        }
        self.pending.retain(|pack| listed.contains(&pack.reference.id));
        rename_packs(&self.catalog, std::mem::take(&mut self.pending), undo).map(drop)
    }
}
