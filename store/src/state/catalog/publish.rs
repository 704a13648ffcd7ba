//! Publishes new packs and manifests: renames the synced files into place, syncs their directories, and commits them.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use sustain_proto::{PackId, PackRef, SnapshotId};

use super::Catalog;
use super::commit::Commit;
use super::view::Snapshot;
use crate::error::Fault;
use crate::state::journal::contents::{Changes, Contents};
use crate::state::packs::writer::FinishedPack;
use crate::sys::disk::Disk;
use crate::sys::temporary::TemporaryFile;

/// Files that have been renamed into place but not committed. Dropping this removes them.
#[derive(Debug)]
pub(crate) struct Unpublished {
    disk: Arc<dyn Disk>,
    paths: Vec<PathBuf>,
}

impl Unpublished {
    pub(crate) fn new(catalog: &Catalog) -> Self {
        Self { disk: catalog.disk.clone(), paths: Vec::new() }
    }

    /// Takes charge of a pack that is in place, unless the store has it already. It is fresh if it had no file.
    pub(super) fn add_pack(&mut self, catalog: &Catalog, id: PackId, is_fresh: bool) {
        let state = catalog.cached_state();
        let is_known = state.packs.rows.contains_key(&id) || (!is_fresh && state.packs.is_paged(&id));
        if !is_known {
            self.paths.push(catalog.layout.pack(&id));
        }
        if is_fresh {
            catalog.fresh.lock().insert(id);
        }
    }

    /// Keeps the files. From now on the journal determines their fate.
    pub(crate) fn keep(mut self) {
        self.paths.clear();
    }
}

impl Drop for Unpublished {
    fn drop(&mut self) {
        // Remove in reverse order, manifests first, so that no manifest ever lacks its packs.
        for path in self.paths.iter().rev() {
            let _ = self.disk.remove(path);
        }
    }
}

/// Renames synced packs into place. The caller holds the commit lock.
pub(crate) fn rename_packs(
    catalog: &Catalog,
    packs: Vec<FinishedPack>,
    undo: &mut Unpublished,
) -> Result<Vec<PackRef>, Fault> {
    let dirs: BTreeSet<PathBuf> =
        packs.iter().map(|pack| catalog.layout.pack_dir(&pack.reference.id)).collect();
    catalog.pack_store.create_pack_dirs(&dirs)?;
    let mut refs = Vec::with_capacity(packs.len());
    for pack in packs {
        let id = pack.reference.id;
        // Without open pages, the rows say all there is to know.
        let has_pages = !catalog.cached_state().packs.paging.open.is_empty();
        let is_fresh = has_pages && !catalog.has_file(&id);
        pack.file.rename(&catalog.layout.pack(&id))?;
        undo.add_pack(catalog, id, is_fresh);
        refs.push(pack.reference);
        catalog.pack_store.directories.put(pack.reference.id, pack.directory);
    }
    catalog.pack_store.sync_pack_dirs(dirs)?;
    Ok(refs)
}

/// Writes manifests durably. The caller holds the commit lock.
pub(crate) fn write_manifests<'a>(
    catalog: &Catalog,
    manifests: impl Iterator<Item = (SnapshotId, &'a [u8])>,
    undo: &mut Unpublished,
) -> Result<(), Fault> {
    for (id, encoded) in manifests {
        // A purge that starts after this check waits for the commit lock, and then finds the snapshot.
        catalog.keys.refuse_banned(encoded)?;
        let temporary = TemporaryFile::write(&catalog.disk, &catalog.layout, "manifest", encoded)?;
        let path = catalog.layout.manifest(&id);
        temporary.rename(&path)?;
        if !catalog.state().snapshots.contains_key(&id) {
            undo.paths.push(path);
        }
    }
    catalog.disk.sync_dir(&catalog.layout.manifests())
}

/// Records the intent to write manifests, each with the snapshots that it replaces. After a crash before the commit,
/// recovery discards the new manifest if all those snapshots still exist.
pub(crate) fn record_intents(
    commit: &mut Commit<'_>,
    intents: impl Iterator<Item = (SnapshotId, Vec<SnapshotId>)>,
) -> Result<(), Fault> {
    let add = Contents { intents: intents.collect(), ..Contents::default() };
    if add.intents.is_empty() {
        return Ok(());
    }
    commit.apply(&Changes { add, ..Changes::default() }, Vec::new())
}

/// Builds the intents for rewritten snapshots from pairs of former and new ids. They take effect all together or not
/// at all.
pub(crate) fn replacement_intents(
    kept: &[(SnapshotId, SnapshotId)],
) -> impl Iterator<Item = (SnapshotId, Vec<SnapshotId>)> {
    let replaced: Vec<SnapshotId> = kept.iter().map(|(old, _)| *old).collect();
    kept.iter().map(move |(_, new)| (*new, replaced.clone()))
}

/// Makes snapshots visible once their files are durable.
pub(crate) fn add_snapshots(
    commit: &mut Commit<'_>,
    snapshots: Vec<Arc<Snapshot>>,
    new_packs: &[PackRef],
) -> Result<(), Fault> {
    add_snapshots_with(commit, snapshots, new_packs, Contents::default())
}

/// Like [`add_snapshots`], with further additions to the journal.
pub(crate) fn add_snapshots_with(
    commit: &mut Commit<'_>,
    snapshots: Vec<Arc<Snapshot>>,
    new_packs: &[PackRef],
    mut add: Contents,
) -> Result<(), Fault> {
    let mut remove = Contents::default();
    for snapshot in &snapshots {
        add.snapshots.insert(snapshot.id, snapshot.level);
        remove.gone.insert(snapshot.id, ());
        remove.intents.insert(snapshot.id, Vec::new());
        let received = &commit.catalog.cached_state().received;
        remove
            .received
            .extend(snapshot.manifest.packs.iter().filter_map(|pack| received.get_key_value(&pack.id)));
    }
    add.packs.extend(new_packs.iter().map(|pack| (pack.id, pack.bytes)));
    commit.apply(&Changes { remove, add }, snapshots)?;
    commit.clean_quarantine();
    Ok(())
}
