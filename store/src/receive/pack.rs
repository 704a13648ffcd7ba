//! Receives a pack as a byte stream, and commits received packs. Received bytes are untrusted until their hash is
//! verified.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use sustain_proto::limits::PACK_BYTES_MAX;
use sustain_proto::{PackId, PackPage, PackRef};

use super::import::ImportError;
use super::incoming::IncomingFile;
use crate::error::{DiskContext, Fault};
use crate::format::directory::PackDirectory;
use crate::format::pack_ends::HEADER_BYTES;
use crate::limits;
use crate::state::catalog::Catalog;
use crate::state::catalog::commit::Commit;
use crate::state::catalog::view::IN_DOUBT;
use crate::state::journal::contents::Changes;
use crate::state::keys::Keys;
use crate::state::packs::file::read_directory;
use crate::sys::disk::DiskFile;
use crate::sys::temporary::TemporaryFile;

/// Receives a pack sequentially. Dropping it discards the received data.
pub struct PackReceiver {
    catalog: Arc<Catalog>,
    expected: PackRef,
    file: TemporaryFile,
    hasher: blake3::Hasher,
    written: u64,
}

impl fmt::Debug for PackReceiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { expected, written, .. } = self;
        f.debug_struct("PackReceiver")
            .field("pack", &expected.id)
            .field("written", written)
            .finish_non_exhaustive()
    }
}

/// Implements [`Store::receive_pack`](crate::Store::receive_pack).
pub(crate) fn receive_pack(
    catalog: &Arc<Catalog>,
    id: PackId,
    bytes: u64,
) -> Result<PackReceiver, ImportError> {
    if bytes > PACK_BYTES_MAX {
        return Err(ImportError::PackTooLarge { id, bytes, bytes_max: PACK_BYTES_MAX });
    }
    let file = TemporaryFile::create(&catalog.disk, &catalog.layout.temporaries(), "received")?;
    let expected = PackRef { id, bytes };
    Ok(PackReceiver { catalog: catalog.clone(), expected, file, hasher: blake3::Hasher::new(), written: 0 })
}

/// Implements [`Store::adopt_pack`](crate::Store::adopt_pack).
pub(crate) fn adopt_pack(catalog: &Arc<Catalog>, pack: PackRef, source: &Path) -> Result<(), ImportError> {
    let file = catalog.pack_store.link(pack, source)?;
    let directory = check_directory(&catalog.keys, pack.id, file.path(), file.file())?.map(Arc::new);
    file.file().sync().during("sync", file.path())?;
    Ok(commit_packs(catalog, vec![(pack, &IncomingFile::Temporary(file), directory)])?)
}

impl PackReceiver {
    /// Appends the next bytes.
    ///
    /// # Errors
    /// If they exceed the announced size, or the disk is full or fails.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), ImportError> {
        self.append(bytes, |file, offset| file.write_at(offset, bytes))
    }

    /// Like [`PackReceiver::write`], past the kernel's cache. That does not suit a guest's recent changes, which a
    /// takeover is likely to read.
    ///
    /// # Errors
    /// As for [`PackReceiver::write`].
    pub fn write_bulk(&mut self, bytes: &[u8]) -> Result<(), ImportError> {
        self.append(bytes, |file, offset| file.write_bulk(offset, bytes))
    }

    fn append(
        &mut self,
        bytes: &[u8],
        write: impl FnOnce(&dyn DiskFile, u64) -> std::io::Result<()>,
    ) -> Result<(), ImportError> {
        let total = self.written.saturating_add(bytes.len() as u64);
        if total > self.expected.bytes {
            let PackRef { id, bytes: bytes_max } = self.expected;
            return Err(ImportError::PackTooLarge { id, bytes: total, bytes_max });
        }
        write(self.file.file(), self.written).during("write", self.file.path())?;
        self.hasher.update(bytes);
        self.written = total;
        Ok(())
    }

    /// The number of bytes received so far.
    #[must_use]
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Verifies the hash and, if the key is available, the directory, and then stores the pack durably. Until a
    /// manifest that lists it is imported, it can be evicted by too many later packs.
    ///
    /// # Errors
    /// If the bytes do not match the pack's id, or the disk is full or fails.
    pub fn finish(self) -> Result<PackRef, ImportError> {
        let pack = self.expected;
        SyncedPack::commit_all(&[self.sync()?])?;
        Ok(pack)
    }

    /// Verifies and syncs the pack without committing it.
    pub(crate) fn sync(self) -> Result<SyncedPack, ImportError> {
        let directory = self.check()?.map(Arc::new);
        self.file.file().sync().during("sync", self.file.path())?;
        let Self { catalog, expected, file, .. } = self;
        Ok(SyncedPack { catalog, pack: expected, file: IncomingFile::Temporary(file), directory })
    }

    /// Verifies the pack, and returns its directory if the key is available.
    fn check(&self) -> Result<Option<PackDirectory>, ImportError> {
        let PackRef { id, bytes } = self.expected;
        let damaged = |reason: String| ImportError::PackDamaged { id, reason };
        if self.written != bytes {
            return Err(damaged(format!("only {} of {bytes} bytes were received", self.written)));
        }
        if PackId::from_bytes(*self.hasher.finalize().as_bytes()) != id {
            return Err(damaged("its hash does not match".to_owned()));
        }
        check_directory(&self.catalog.keys, id, self.file.path(), self.file.file())
    }
}

/// A complete, verified and synced pack that is not yet committed. Dropping it discards it.
pub(crate) struct SyncedPack {
    catalog: Arc<Catalog>,
    pub(crate) pack: PackRef,
    file: IncomingFile,
    directory: Option<Arc<PackDirectory>>,
}

impl SyncedPack {
    /// Commits packs, which must belong to the same store.
    pub(crate) fn commit_all(packs: &[Self]) -> Result<(), Fault> {
        let Some(first) = packs.first() else { return Ok(()) };
        commit_packs(
            &first.catalog,
            packs.iter().map(|it| (it.pack, &it.file, it.directory.clone())).collect(),
        )
    }
}

/// A synced pack to commit, with its directory if the key is available.
type Unnamed<'a> = (PackRef, &'a IncomingFile, Option<Arc<PackDirectory>>);

/// Renames synced packs into place and commits them together. Files of packs that are already stored are removed.
pub(crate) fn commit_packs(catalog: &Catalog, packs: Vec<Unnamed<'_>>) -> Result<(), Fault> {
    let files: Vec<&IncomingFile> = packs.iter().map(|(_, file, _)| *file).collect();
    let outcome = rename_and_commit(catalog, packs);
    files.into_iter().for_each(IncomingFile::settled);
    outcome
}

fn rename_and_commit(catalog: &Catalog, packs: Vec<Unnamed<'_>>) -> Result<(), Fault> {
    let mut commit = catalog.begin_commit()?;
    let is_present = |pack: &PackRef| catalog.state().packs.has(pack);
    let (here, new): (Vec<_>, Vec<_>) = packs.into_iter().partition(|(pack, ..)| is_present(pack));
    here.into_iter().for_each(|(_, file, _)| file.remove());
    let dirs: BTreeSet<_> = new.iter().map(|(pack, ..)| catalog.layout.pack_dir(&pack.id)).collect();
    catalog.pack_store.create_pack_dirs(&dirs)?;
    let mut named = Vec::with_capacity(new.len());
    for (pack, file, directory) in new {
        file.rename(catalog, &pack.id)?;
        if let Some(directory) = directory {
            catalog.pack_store.directories.put(pack.id, directory);
        }
        named.push(pack);
    }
    catalog.pack_store.sync_pack_dirs(dirs)?;
    register(catalog, &mut commit, &named)
}

/// Validates the directory of a pack whose hash has been verified. Returns `None` if the key is missing, or if the
/// file is a page.
pub(crate) fn check_directory(
    keys: &Keys,
    id: PackId,
    path: &Path,
    file: &dyn DiskFile,
) -> Result<Option<PackDirectory>, ImportError> {
    match read_directory(path, file, keys) {
        Ok(directory) => Ok(Some(directory)),
        Err(Fault::KeyMissing { .. }) => Ok(None),
        Err(Fault::Damaged { .. }) if is_page(path, file)? => Ok(None),
        Err(Fault::Damaged { reason, .. }) => Err(ImportError::PackDamaged { id, reason }),
        Err(other) => Err(other.into()),
    }
}

/// Whether a file starts like a page. Replication has versions of its own, so a page is decoded only once a manifest
/// names it.
fn is_page(path: &Path, file: &dyn DiskFile) -> Result<bool, Fault> {
    let mut start = vec![0; file.bytes().during("stat", path)?.min(HEADER_BYTES as u64) as usize];
    file.read_at(0, &mut start).during("read", path)?;
    Ok(PackPage::is_page(&start))
}

/// Commits received packs, and evicts the oldest ones if too many are waiting to be imported.
fn register(catalog: &Catalog, commit: &mut Commit<'_>, packs: &[PackRef]) -> Result<(), Fault> {
    let state = catalog.state();
    let mut changes = Changes::default();
    let mut order = state.next_received();
    for pack in packs {
        changes.add.packs.insert(pack.id, pack.bytes);
        if !state.lists(&pack.id) {
            changes.add.received.insert(pack.id, order);
            order = order.saturating_add(1);
        }
    }
    // The packs that are expected one by one may be those of a whole service, and do not count.
    let limit = limits::RECEIVED_PACKS_MAX + catalog.expected.declared();
    // After a restart they are declared only gradually, so no more packs are evicted than arrive.
    let surplus = (state.received.len() + changes.add.received.len()).saturating_sub(limit).min(packs.len());
    if surplus > 0 {
        let evictable = state.received.iter().filter(|(id, _)| !catalog.expected.has_pack(id));
        let mut oldest: Vec<_> = evictable.map(|(id, order)| (order.wrapping_add(1), *id)).collect();
        oldest.sort_unstable();
        let evicted = oldest.into_iter().take(surplus).map(|(order, id)| (id, order.wrapping_sub(1)));
        changes.remove.received.extend(evicted);
    }
    drop(state);
    changes.remove.packs.clone_from(&changes.remove.received);
    commit.apply(&changes, Vec::new())?;
    commit.clean_quarantine();
    for id in changes.remove.received.keys() {
        // After a failure, the next open removes the file.
        let _ = commit.remove_pack(*id);
    }
    Ok(())
}

/// Implements [`Store::discard_received`](crate::Store::discard_received).
pub(crate) fn discard_received(catalog: &Catalog, packs: &BTreeSet<PackId>) -> Result<(), Fault> {
    let is_waiting = |id: &PackId| catalog.cached_state().received.contains_key(id);
    if !packs.iter().any(is_waiting) {
        return Ok(());
    }
    let mut commit = catalog.begin_commit()?;
    let mut changes = Changes::default();
    {
        let state = catalog.cached_state();
        // Packs in doubt stay, because a lost manifest may list them.
        let waits = |id: &&PackId| state.received.get(id).is_some_and(|order| *order < IN_DOUBT);
        for id in packs.iter().filter(waits).filter(|id| !state.lists(id) && !catalog.expected.has_page(id)) {
            changes.remove.received.extend(state.received.get(id).map(|order| (*id, *order)));
            changes.remove.packs.extend(state.packs.rows.get_key_value(id));
        }
    }
    commit.apply(&changes, Vec::new())?;
    commit.clean_quarantine();
    for id in changes.remove.packs.keys() {
        // After a failure, the next open removes the file.
        let _ = commit.remove_pack(*id);
    }
    Ok(())
}
