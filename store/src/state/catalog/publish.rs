//! How files come into being: under a unique temporary name, synced, renamed, folder synced.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use sustain_proto::{PackRef, SnapshotId};

use super::Catalog;
use super::commit::Commit;
use super::view::Snapshot;
use crate::error::{DiskContext, Fault};
use crate::state::journal::contents::{Changes, Contents};
use crate::state::packs::writer::FinishedPack;
use crate::sys::disk::Disk;
use crate::sys::temporary::TemporaryFile;

/// Files that were renamed and are not visible yet; dropping removes them again.
#[derive(Debug)]
pub(crate) struct Unpublished {
    disk: Arc<dyn Disk>,
    paths: Vec<PathBuf>,
}

impl Unpublished {
    pub(crate) fn new(catalog: &Catalog) -> Self {
        Self { disk: catalog.disk.clone(), paths: Vec::new() }
    }

    /// From here on the database decides.
    pub(crate) fn keep(mut self) {
        self.paths.clear();
    }
}

impl Drop for Unpublished {
    fn drop(&mut self) {
        // Manifests came last and go first, so that no manifest ever lacks its packs.
        for path in self.paths.iter().rev() {
            let _ = self.disk.remove(path);
        }
    }
}

/// Waits until packs that were written are synced; long work that needs no lock.
pub(crate) fn sync_packs(packs: &[FinishedPack]) -> Result<(), Fault> {
    packs.iter().try_for_each(FinishedPack::sync)
}

/// Gives synced packs their names. The caller holds the commit lock.
pub(crate) fn rename_packs(
    catalog: &Catalog,
    packs: Vec<FinishedPack>,
    undo: &mut Unpublished,
) -> Result<Vec<PackRef>, Fault> {
    let folders: BTreeSet<PathBuf> =
        packs.iter().map(|pack| catalog.layout.pack_folder(&pack.reference.id)).collect();
    catalog.pack_store.make_pack_folders(&folders)?;
    let mut refs = Vec::with_capacity(packs.len());
    for pack in packs {
        let path = catalog.layout.pack(&pack.reference.id);
        let known = catalog.state().packs.contains_key(&pack.reference.id);
        pack.file.rename(&path)?;
        if !known {
            undo.paths.push(path);
        }
        refs.push(pack.reference);
        catalog.pack_store.directories.put(pack.reference.id, Arc::new(pack.directory));
    }
    catalog.pack_store.sync_pack_folders(folders)?;
    Ok(refs)
}

/// Writes manifests under their names and syncs them. The caller holds the commit lock.
pub(crate) fn write_manifests<'a>(
    catalog: &Catalog,
    manifests: impl Iterator<Item = (SnapshotId, &'a [u8])>,
    undo: &mut Unpublished,
) -> Result<(), Fault> {
    for (id, encoded) in manifests {
        let temporary = TemporaryFile::write(&catalog.disk, &catalog.layout, "manifest", encoded)?;
        let path = catalog.layout.manifest(&id);
        temporary.rename(&path)?;
        if !catalog.state().snapshots.contains_key(&id) {
            undo.paths.push(path);
        }
    }
    let folder = catalog.layout.manifests();
    catalog.disk.sync_folder(&folder).during("sync", &folder)
}

/// Notes manifests that are about to be written, each with the snapshots that it is to replace, if any: after an
/// interruption before the commit those that are still here count, and it does not.
pub(crate) fn intend(
    commit: &mut Commit<'_>,
    intents: impl Iterator<Item = (SnapshotId, Vec<SnapshotId>)>,
) -> Result<(), Fault> {
    let add = Contents { intents: intents.collect(), ..Contents::default() };
    if add.intents.is_empty() {
        return Ok(());
    }
    commit.apply(&Changes { add, ..Changes::default() }, Vec::new())
}

/// The intents of describing snapshots anew, from former ids and new ones: all of them together, or none.
pub(crate) fn instead_of(
    kept: &[(SnapshotId, SnapshotId)],
) -> impl Iterator<Item = (SnapshotId, Vec<SnapshotId>)> {
    let replaced: Vec<SnapshotId> = kept.iter().map(|(old, _)| *old).collect();
    kept.iter().map(move |(_, new)| (*new, replaced.clone()))
}

/// Makes snapshots visible whose files are on stable storage.
pub(crate) fn add_snapshots(
    commit: &mut Commit<'_>,
    snapshots: Vec<Arc<Snapshot>>,
    new_packs: &[PackRef],
) -> Result<(), Fault> {
    let mut add = Contents::default();
    let mut remove = Contents::default();
    for snapshot in &snapshots {
        add.snapshots.insert(snapshot.id, snapshot.level);
        remove.gone.insert(snapshot.id, ());
        remove.intents.insert(snapshot.id, Vec::new());
        remove.received.extend(snapshot.manifest.packs.iter().map(|pack| (pack.id, 0)));
    }
    add.packs.extend(new_packs.iter().map(|pack| (pack.id, pack.bytes)));
    commit.apply(&Changes { remove, add }, snapshots)?;
    commit.settle_aside();
    Ok(())
}
