//! The folder of packs that are on their way in, group by group. What came survives the process that received it: each
//! group is checked against the pack's list before it counts, also what an earlier process wrote.
//!
//! One process at a time uses the folder, and keeps it locked; files of others are temporary ones. A file goes when its
//! pack is here, when somebody has all that he wanted, when there are too many, and with unlisted packs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Weak};

use parking_lot::{Condvar, Mutex, MutexGuard};
use sustain_proto::{PackId, PackRef};

use super::group_file::open_or_create;
use super::groups::GroupReceiver;
use crate::error::{DiskContext, Fault};
use crate::limits;
use crate::state::catalog::Catalog;
use crate::state::catalog::view::State;
use crate::sys::disk::{Disk, DiskFile, DiskLock};
use crate::sys::layout::Layout;
use crate::sys::temporary::{TemporaryFile, new_name};

/// What this process does in the folder.
#[derive(Debug)]
pub(crate) struct Incoming {
    used: Mutex<Used>,
    /// Told when a file was opened, or could not be.
    opened: Condvar,
    pub(super) catalog: Arc<Catalog>,
}

#[derive(Debug, Default)]
struct Used {
    /// Held from the first pack on, as long as the store is open.
    lock: Option<Box<dyn DiskLock>>,
    /// Packs that are being received, and by what.
    claimed: BTreeMap<PackId, Claim>,
    claims_ever: u64,
    /// Files in the folder.
    files: BTreeSet<PackId>,
}

/// Who receives a pack. One whose receiver is gone may be taken over: nobody writes to its file any more.
#[derive(Debug)]
struct Claim {
    number: u64,
    /// None while its file is being opened.
    receiver: Option<Weak<GroupReceiver>>,
    /// Its file has the pack's name. The claim stays until the pack is noted: who looks for it meanwhile finds it here.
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

    /// What receives a pack, if something does. While its file is being opened that is waited for: what an earlier
    /// process wrote is read then, and would come again for whoever takes another file.
    pub(crate) fn receiver(&self, id: &PackId) -> Option<Arc<GroupReceiver>> {
        let mut used = self.used();
        while used.claimed.get(id).is_some_and(|claim| claim.receiver.is_none()) {
            self.opened.wait(&mut used);
        }
        used.claimed.get(id)?.receiver.as_ref()?.upgrade()
    }

    /// Notes what receives a pack, so that whoever wants it, too, need not begin anew.
    pub(crate) fn note(&self, id: &PackId, receiver: &Arc<GroupReceiver>) {
        if let Some(claimed) = self.used().claimed.get_mut(id) {
            claimed.receiver = Some(Arc::downgrade(receiver));
        }
        self.opened.notify_all();
    }

    fn used(&self) -> MutexGuard<'_, Used> {
        self.used.lock()
    }
}

/// The file of a pack that is being received.
#[derive(Debug)]
pub(crate) enum IncomingFile {
    /// In the folder, where it stays when it is dropped.
    Kept {
        /// Whose folder it is.
        incoming: Arc<Incoming>,
        /// The pack.
        id: PackId,
        /// The claim to it.
        claim: u64,
        /// The open file.
        file: Arc<dyn DiskFile>,
    },
    /// A temporary one: somebody else receives the pack, too.
    Temporary(TemporaryFile),
}

impl Drop for IncomingFile {
    fn drop(&mut self) {
        if let Self::Kept { incoming, id, claim, .. } = self {
            let mut used = incoming.used();
            if used.own(id, *claim).is_some() {
                used.claimed.remove(id);
            }
            incoming.opened.notify_all();
        }
    }
}

impl IncomingFile {
    /// Opens the file of a pack, which may have something of it already. None if the pack is here.
    pub(crate) fn open(incoming: &Arc<Incoming>, pack: PackRef) -> Result<Option<Self>, Fault> {
        let catalog = &incoming.catalog;
        let (disk, layout, id) = (&catalog.disk, &catalog.layout, pack.id);
        // A claim goes after its pack was noted: there is no moment at which neither is seen.
        let mut used = incoming.used();
        if catalog.state().packs.get(&id) == Some(&pack.bytes) {
            return Ok(None);
        }
        if used.claimed.get(&id).is_none_or(Claim::is_over) && used.enter(disk.as_ref(), layout) {
            used.make_room(disk.as_ref(), layout);
            let file = open_or_create(disk.as_ref(), &layout.incoming_pack(&id))?;
            used.claims_ever += 1;
            let claim = used.claims_ever;
            used.claimed.insert(id, Claim { number: claim, receiver: None, named: false });
            used.files.insert(id);
            return Ok(Some(Self::Kept { incoming: incoming.clone(), id, claim, file }));
        }
        drop(used);
        let path = layout.temporaries().join(new_name("received")?);
        TemporaryFile::create(disk, path).map(|file| Some(Self::Temporary(file)))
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

    /// Gives the file the pack's name. The caller holds the commit lock and syncs the folder.
    pub(crate) fn rename(&self, catalog: &Catalog, id: &PackId) -> Result<(), Fault> {
        let to = catalog.layout.pack(id);
        match self {
            Self::Temporary(file) => file.rename_to(&to),
            Self::Kept { incoming, claim, .. } => {
                catalog.disk.rename(&self.path(), &to).during("rename to", &to)?;
                let mut used = incoming.used();
                used.files.remove(id);
                used.own(id, *claim).into_iter().for_each(|own| own.named = true);
                Ok(())
            }
        }
    }

    /// Gives the claim up if the file has its pack's name: that was noted, or could not be. Whoever wants the pack from
    /// now on, and does not find it, begins anew.
    pub(crate) fn settled(&self) {
        if let Self::Kept { incoming, id, claim, .. } = self {
            let mut used = incoming.used();
            if used.own(id, *claim).is_some_and(|own| own.named) {
                used.claimed.remove(id);
            }
        }
    }

    /// Removes the file: what it holds is of no use. One that has its pack's name stays.
    pub(crate) fn remove(&self) {
        if let Self::Kept { incoming, id, claim, .. } = self {
            let mut used = incoming.used();
            if used.own(id, *claim).is_some_and(|own| !own.named) {
                // What stays is removed by the next opening.
                let _ = incoming.catalog.disk.remove(&self.path());
                used.files.remove(id);
            }
        }
    }
}

impl Used {
    /// The claim of this number, if it is still one.
    fn own(&mut self, id: &PackId, number: u64) -> Option<&mut Claim> {
        self.claimed.get_mut(id).filter(|claim| claim.number == number)
    }

    /// Makes the folder this process's. False if another one has it, or it can't be used.
    fn enter(&mut self, disk: &dyn Disk, layout: &Layout) -> bool {
        if self.lock.is_some() {
            return true;
        }
        let folder = layout.incoming();
        let taken = || {
            disk.create_folder(&folder)?;
            let lock = disk.lock(&folder)?;
            Ok::<_, io::Error>((lock, disk.list(&folder)?))
        };
        match taken() {
            Ok((lock, files)) => {
                self.lock = Some(lock);
                self.files = files.iter().filter_map(|file| Layout::parse_pack(&file.name)).collect();
                true
            }
            Err(error) => {
                if error.kind() != io::ErrorKind::WouldBlock {
                    tracing::warn!(path = %folder.display(), %error, "cannot use the incoming directory; interrupted transfers will not resume");
                }
                false
            }
        }
    }

    /// Removes what nobody receives if there are too many files.
    fn make_room(&mut self, disk: &dyn Disk, layout: &Layout) {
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
    let mut used = incoming.used();
    if disk.list(&layout.incoming()).is_ok_and(|files| !files.is_empty()) && used.enter(disk, layout) {
        used.remove_unclaimed(disk, layout);
    }
}

/// Removes what came of packs that are here by now, and what is no pack's, unless somebody uses the folder. How many
/// files these were; what can't be removed takes space, and harms nothing.
pub(crate) fn sweep_incoming(disk: &dyn Disk, layout: &Layout, state: &State) -> usize {
    let folder = layout.incoming();
    let Ok(_lock) = disk.lock(&folder) else { return 0 };
    let is_of_use = |name: &str| Layout::parse_pack(name).is_some_and(|id| !state.packs.contains_key(&id));
    let entries = disk.list(&folder).unwrap_or_default().into_iter().filter(|entry| !entry.folder);
    entries.filter(|entry| !is_of_use(&entry.name) && disk.remove(&folder.join(&entry.name)).is_ok()).count()
}
