//! The `incoming/` directory, which holds partly received packs so that transfers can resume after a restart.
//!
//! One process at a time locks and uses the directory; other processes receive into temporary files. A file is
//! removed when its pack is stored, when the receiver discards it, when there are too many files, and when unlisted
//! packs are collected.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Weak};

use parking_lot::{Condvar, Mutex};
use sustain_proto::{PackId, PackRef};

use super::group_file::open_or_create;
use super::groups::GroupReceiver;
use crate::error::{DiskContext, Fault};
use crate::limits;
use crate::state::catalog::Catalog;
use crate::state::catalog::view::State;
use crate::sys::disk::{Disk, DiskFile, DiskLock};
use crate::sys::layout::Layout;
use crate::sys::temporary::TemporaryFile;

/// This process's use of the `incoming/` directory.
#[derive(Debug)]
pub(crate) struct Incoming {
    used: Mutex<Used>,
    /// Notified when a claimed file has been opened or has failed to open.
    opened: Condvar,
    pub(super) catalog: Arc<Catalog>,
}

#[derive(Debug, Default)]
struct Used {
    /// The directory lock, held from the first pack until the store is closed.
    lock: Option<Box<dyn DiskLock>>,
    /// The packs that are being received.
    claimed: BTreeMap<PackId, Claim>,
    claims_ever: u64,
    /// The files in the directory.
    files: BTreeSet<PackId>,
}

/// A claim on a pack's file. A claim whose receiver has been dropped can be taken over, because nothing writes to the
/// file any more.
#[derive(Debug)]
struct Claim {
    number: u64,
    /// `None` while the file is being opened.
    receiver: Option<Weak<GroupReceiver>>,
    /// Set once the file has been renamed. The claim remains until the pack is committed, so that lookups in between
    /// find it.
    named: bool,
}

impl Claim {
    fn is_over(&self) -> bool {
        self.receiver.as_ref().is_some_and(|receiver| receiver.strong_count() == 0)
    }
}

impl Incoming {
    pub(crate) fn new(catalog: Arc<Catalog>) -> Self {
        Self { used: Mutex::default(), opened: Condvar::new(), catalog }
    }

    /// Returns a pack's active receiver. Waits while its file is being opened and verified, because a caller that
    /// used another file would download the existing groups again.
    pub(crate) fn receiver(&self, id: &PackId) -> Option<Arc<GroupReceiver>> {
        let mut used = self.used.lock();
        while used.claimed.get(id).is_some_and(|claim| claim.receiver.is_none()) {
            self.opened.wait(&mut used);
        }
        used.claimed.get(id)?.receiver.as_ref()?.upgrade()
    }

    /// Registers a pack's receiver, so that other callers can share it.
    pub(crate) fn note(&self, id: &PackId, receiver: &Arc<GroupReceiver>) {
        if let Some(claimed) = self.used.lock().claimed.get_mut(id) {
            claimed.receiver = Some(Arc::downgrade(receiver));
        }
        self.opened.notify_all();
    }
}

/// The file of a pack that is being received.
#[derive(Debug)]
pub(crate) enum IncomingFile {
    /// A file in `incoming/`, which remains when this is dropped.
    Kept {
        /// The owner of the directory.
        incoming: Arc<Incoming>,
        /// The pack.
        id: PackId,
        /// The number of the claim.
        claim: u64,
        /// The open file.
        file: Arc<dyn DiskFile>,
    },
    /// A temporary file, used when the pack or the directory is claimed elsewhere.
    Temporary(TemporaryFile),
}

impl Drop for IncomingFile {
    fn drop(&mut self) {
        if let Self::Kept { incoming, id, claim, .. } = self {
            let mut used = incoming.used.lock();
            if used.own(id, *claim).is_some() {
                used.claimed.remove(id);
            }
            incoming.opened.notify_all();
        }
    }
}

impl IncomingFile {
    /// Opens a pack's file, which may already hold some groups. Returns `None` if the pack is already stored.
    pub(crate) fn open(incoming: &Arc<Incoming>, pack: PackRef) -> Result<Option<Self>, Fault> {
        let catalog = &incoming.catalog;
        let (disk, layout, id) = (&catalog.disk, &catalog.layout, pack.id);
        // A claim is released only after its pack is committed, so under this lock at least one of the two is
        // visible.
        let mut used = incoming.used.lock();
        if catalog.state().packs.has(&pack) {
            return Ok(None);
        }
        if used.claimed.get(&id).is_none_or(Claim::is_over) && used.enter(disk.as_ref(), layout) {
            used.make_space(disk.as_ref(), layout);
            let file = open_or_create(disk.as_ref(), &layout.incoming_pack(&id))?;
            used.claims_ever += 1;
            let claim = used.claims_ever;
            used.claimed.insert(id, Claim { number: claim, receiver: None, named: false });
            used.files.insert(id);
            return Ok(Some(Self::Kept { incoming: incoming.clone(), id, claim, file }));
        }
        drop(used);
        TemporaryFile::create(disk, &layout.temporaries(), "received").map(|file| Some(Self::Temporary(file)))
    }

    pub(crate) fn file(&self) -> &dyn DiskFile {
        match self {
            Self::Kept { file, .. } => file.as_ref(),
            Self::Temporary(file) => file.file(),
        }
    }

    pub(crate) fn share(&self) -> Arc<dyn DiskFile> {
        match self {
            Self::Kept { file, .. } => file.clone(),
            Self::Temporary(file) => file.share(),
        }
    }

    pub(crate) fn path(&self) -> std::path::PathBuf {
        match self {
            Self::Kept { incoming, id, .. } => incoming.catalog.layout.incoming_pack(id),
            Self::Temporary(file) => file.path().to_owned(),
        }
    }

    /// Renames the file to the pack's final path. The caller holds the commit lock and syncs the directory.
    pub(crate) fn rename(&self, catalog: &Catalog, id: &PackId) -> Result<(), Fault> {
        let to = catalog.layout.pack(id);
        match self {
            Self::Temporary(file) => file.rename_to(&to),
            Self::Kept { incoming, claim, .. } => {
                catalog.disk.rename(&self.path(), &to).during("rename to", &to)?;
                let mut used = incoming.used.lock();
                used.files.remove(id);
                used.own(id, *claim).into_iter().for_each(|own| own.named = true);
                Ok(())
            }
        }
    }

    /// Releases the claim on a renamed file after its commit has succeeded or failed. A later receiver that does not
    /// find the pack starts from scratch.
    pub(crate) fn settled(&self) {
        if let Self::Kept { incoming, id, claim, .. } = self {
            let mut used = incoming.used.lock();
            if used.own(id, *claim).is_some_and(|own| own.named) {
                used.claimed.remove(id);
            }
        }
    }

    /// Removes the file, unless it has already been renamed.
    pub(crate) fn remove(&self) {
        if let Self::Kept { incoming, id, claim, .. } = self {
            let mut used = incoming.used.lock();
            if used.own(id, *claim).is_some_and(|own| !own.named) {
                // After a failure, the next open removes the file.
                let _ = incoming.catalog.disk.remove(&self.path());
                used.files.remove(id);
            }
        }
    }
}

impl Used {
    /// Returns the claim with this number, if it is still current.
    fn own(&mut self, id: &PackId, number: u64) -> Option<&mut Claim> {
        self.claimed.get_mut(id).filter(|claim| claim.number == number)
    }

    /// Locks the directory for this process. Returns `false` if another process holds it or it is unusable.
    fn enter(&mut self, disk: &dyn Disk, layout: &Layout) -> bool {
        if self.lock.is_some() {
            return true;
        }
        let dir = layout.incoming();
        let taken = || {
            disk.create_folder(&dir)?;
            let lock = disk.lock(&dir)?;
            Ok::<_, io::Error>((lock, disk.list(&dir)?))
        };
        match taken() {
            Ok((lock, files)) => {
                self.lock = Some(lock);
                self.files = files.iter().filter_map(|file| Layout::parse_pack(&file.name)).collect();
                true
            }
            Err(error) => {
                if error.kind() != io::ErrorKind::WouldBlock {
                    tracing::warn!(
                        path = %dir.display(), %error,
                        "cannot use the incoming directory; interrupted transfers will not resume"
                    );
                }
                false
            }
        }
    }

    /// Removes unclaimed files if there are too many files.
    fn make_space(&mut self, disk: &dyn Disk, layout: &Layout) {
        if self.files.len() >= limits::INCOMING_FILES_MAX {
            self.remove_unclaimed(disk, layout);
        }
    }

    fn remove_unclaimed(&mut self, disk: &dyn Disk, layout: &Layout) {
        let Self { claimed, files, .. } = self;
        let is_received = |id: &PackId| claimed.get(id).is_some_and(|claim| !claim.is_over());
        files.retain(|id| is_received(id) || disk.remove(&layout.incoming_pack(id)).is_err());
    }
}

/// Implements [`Store::remove_incoming`](crate::Store::remove_incoming).
pub(crate) fn remove_incoming(incoming: &Incoming) {
    let (disk, layout) = (incoming.catalog.disk.as_ref(), &incoming.catalog.layout);
    let mut used = incoming.used.lock();
    if disk.list(&layout.incoming()).is_ok_and(|files| !files.is_empty()) && used.enter(disk, layout) {
        used.remove_unclaimed(disk, layout);
    }
    // A power cut could bring back these files, and the old names of completed packs. That would only waste space.
    let _ = disk.sync_folder(&layout.incoming());
}

/// Removes files of packs that are already stored, and unrelated files, unless another process uses the directory.
/// Returns the number removed. A file that cannot be removed only wastes space.
pub(crate) fn sweep_incoming(disk: &dyn Disk, layout: &Layout, state: &State) -> usize {
    let dir = layout.incoming();
    let Ok(_lock) = disk.lock(&dir) else { return 0 };
    let is_of_use = |name: &str| Layout::parse_pack(name).is_some_and(|id| !state.packs.contains_key(&id));
    let entries = disk.list(&dir).unwrap_or_default().into_iter().filter(|entry| !entry.folder);
    entries.filter(|entry| !is_of_use(&entry.name) && disk.remove(&dir.join(&entry.name)).is_ok()).count()
}
