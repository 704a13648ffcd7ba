//! The catalog: which snapshots and packs are visible, and the commit protocol that changes that.
//!
//! Several processes may have a store open. Each keeps the visible state in memory and follows the journal to see the
//! others' commits. Only the holder of the commit lock changes anything visible.

pub(crate) mod bad_packs;
mod closing;
pub(crate) mod commit;
pub(crate) mod expected;
pub(crate) mod gate;
pub(crate) mod inventory;
pub(crate) mod lost;
pub(crate) mod manifest_file;
pub(crate) mod paging;
pub(crate) mod pins;
pub(crate) mod processes;
pub(crate) mod publish;
pub(crate) mod replace;
pub(crate) mod staged;
pub(crate) mod upgrade;
pub(crate) mod view;
pub(crate) mod write_key;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use sustain_proto::{PackId, ServiceName, SnapshotId, StoreFormat};

use super::journal::contents::{Changes, Contents};
use super::journal::{Journal, Updates};
use super::keys::Keys;
use super::packs::PackStore;
use crate::calendar::Calendar;
use crate::error::{BadFile, Fault};
use crate::limits;
use crate::state::capabilities::EnabledCapabilities;
use crate::sys::disk::Disk;
use crate::sys::layout::Layout;
use commit::Commit;
use expected::Expected;
use gate::Gates;
use inventory::Turnover;
use lost::Lost;
use manifest_file::read_manifest;
use pins::Pins;
use processes::Registration;
use view::{KnownBranches, Snapshot, State};

/// The visible state of a store, and the locks and pins that protect it.
///
/// Locks are taken in this order:
///
/// 1. `committing`, then the lock on the store's directory. Both are held while anything visible changes.
/// 2. `journal`, held for a commit and while other processes' commits are read.
/// 3. The key note.
/// 4. `state`.
/// 5. The leaf locks of keys, pins, gates and caches, which are never held while another lock is taken.
#[derive(Debug)]
pub(crate) struct Catalog {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) layout: Layout,
    pub(crate) keys: Arc<Keys>,
    pub(crate) capabilities: EnabledCapabilities,
    pub(crate) calendar: Mutex<Calendar>,
    pub(crate) pack_store: PackStore,
    committing: Mutex<()>,
    journal: Mutex<Journal>,
    state: RwLock<State>,
    format: Mutex<StoreFormat>,
    /// Packs that the running commit has put where there was no file. No open page lists them unless it awaits them.
    fresh: Mutex<BTreeSet<PackId>>,
    /// The sizes of the [staged](staged::Staged) packs that peers may read, and how many operations show each.
    shown: Mutex<BTreeMap<PackId, (u64, usize)>>,
    pub(crate) expected: Expected,
    // Deregisters the process when the last handle is dropped.
    pins: Pins,
    pub(crate) gates: Arc<Gates>,
    pub(crate) lost: Lost,
}

impl Catalog {
    pub(crate) fn new(
        pack_store: PackStore,
        journal: Journal,
        state: State,
        registration: Registration,
        bad_files: Vec<BadFile>,
    ) -> Self {
        Self {
            disk: pack_store.disk.clone(),
            layout: pack_store.layout.clone(),
            keys: pack_store.keys.clone(),
            capabilities: EnabledCapabilities::read(pack_store.disk.clone(), pack_store.layout.root()),
            calendar: Mutex::default(),
            lost: Lost::new(pack_store.layout.clone(), bad_files),
            pack_store,
            committing: Mutex::default(),
            format: Mutex::new(journal.format()),
            fresh: Mutex::default(),
            shown: Mutex::default(),
            journal: Mutex::new(journal),
            state: RwLock::new(state),
            expected: Expected::default(),
            pins: Pins::new(registration),
            gates: Arc::default(),
        }
    }

    /// The free space of the store's file system. It counts as unlimited if that reports none.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.disk.free_bytes(self.layout.root()).unwrap_or(u64::MAX)
    }

    /// The format of new generations, as of the last refresh.
    pub(crate) fn format(&self) -> StoreFormat {
        *self.format.lock()
    }

    /// The size of a pack that is present, or that is staged and shown.
    pub(crate) fn pack_bytes(&self, id: &PackId) -> Option<u64> {
        // A pack is shown until after its commit, so one of the two lookups finds it.
        let shown = self.shown.lock().get(id).map(|(bytes, _)| *bytes);
        shown.or_else(|| self.state().packs.bytes(id))
    }

    /// Whether a pack may have a file, whatever the journal says.
    fn has_file(&self, id: &PackId) -> bool {
        !self.disk.stamp(&self.layout.pack(id)).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    }

    /// Replaces the caller's knowledge of a service's branches.
    pub(crate) fn know_branches(&self, service: &ServiceName, branches: KnownBranches) {
        self.state.write().branches.insert(service.clone(), branches);
    }

    /// Returns the visible state, after catching up with other processes' commits.
    pub(crate) fn state(&self) -> RwLockReadGuard<'_, State> {
        // An error is ignored here; the next commit reports it.
        self.try_refresh();
        self.cached_state()
    }

    /// Returns the visible state as of the last refresh.
    pub(crate) fn cached_state(&self) -> RwLockReadGuard<'_, State> {
        self.state.read()
    }

    /// Catches up with other processes' commits.
    pub(crate) fn refresh(&self) -> Result<(), Fault> {
        self.apply_updates(&mut self.journal.lock())
    }

    /// Refreshes unless the journal is locked, as during a commit, which has already refreshed. Returns whether it
    /// succeeded.
    pub(crate) fn try_refresh(&self) -> bool {
        self.journal.try_lock().is_some_and(|mut journal| self.apply_updates(&mut journal).is_ok())
    }

    /// Takes the commit lock.
    pub(crate) fn begin_commit(&self) -> Result<Commit<'_>, Fault> {
        let committing = self.committing.lock();
        Commit::begin(self, committing, limits::COMMIT_LOCK_PATIENCE)
    }

    /// Takes the commit lock, unless this process is committing or another process holds it for longer than the
    /// timeout.
    pub(crate) fn try_commit(&self, timeout: Duration) -> Option<Commit<'_>> {
        let committing = self.committing.try_lock()?;
        Commit::begin(self, committing, timeout).ok()
    }

    /// Applies other processes' commits to the visible state.
    fn apply_updates(&self, journal: &mut Journal) -> Result<(), Fault> {
        let mut tries = 0;
        loop {
            if matches!(journal.follow()?, Updates::None) {
                return Ok(());
            }
            match self.read_new_manifests(journal.contents()) {
                Ok(new) => {
                    new.values().for_each(|snapshot| self.keys.learn(&snapshot.manifest.service));
                    let mut state = self.state.write();
                    if let Updates::Changes(all) = journal.updates() {
                        all.iter().for_each(|changes| self.change(&mut state, changes, &new, None));
                        // A lost manifest that has reappeared is not part of any change.
                        let levels = &journal.contents().snapshots;
                        let all = new.keys().filter_map(|id| Some((*id, *levels.get(id)?)));
                        all.for_each(|(id, level)| state.show(id, level, &new));
                    } else {
                        state.reset_to(journal.contents(), &new);
                    }
                    drop(state);
                    *self.format.lock() = journal.format();
                    journal.clear_updates();
                    return Ok(());
                }
                // The manifest may just have been dropped, which the next attempt will see.
                Err(_) if tries < limits::JOIN_TRIES => tries += 1,
                Err(fault) => return Err(fault),
            }
        }
    }

    fn read_new_manifests(&self, contents: &Contents) -> Result<BTreeMap<SnapshotId, Arc<Snapshot>>, Fault> {
        let new: Vec<(SnapshotId, Option<u32>)> = {
            let state = self.cached_state();
            let is_new = |(id, _): &(&SnapshotId, &Option<u32>)| !state.snapshots.contains_key(*id);
            contents.snapshots.iter().filter(is_new).map(|(id, level)| (*id, *level)).collect()
        };
        let read = |(id, level)| match read_manifest(self.disk.as_ref(), &self.layout.manifest(&id), id) {
            Ok((manifest, encoded)) => Some(Ok((id, Arc::new(Snapshot { id, manifest, encoded, level })))),
            // The manifest was already lost when the store was opened, and has not reappeared.
            Err(_) if self.lost.bad_files.iter().any(|bad| bad.path == self.layout.manifest(&id)) => None,
            Err(fault) => Some(Err(fault)),
        };
        new.into_iter().filter_map(read).collect()
    }

    fn change(
        &self,
        state: &mut State,
        changes: &Changes,
        new: &BTreeMap<SnapshotId, Arc<Snapshot>>,
        turnover: Option<&Turnover>,
    ) {
        state.change(changes, new, turnover);
        changes.remove.packs.keys().for_each(|pack| self.pack_store.directories.forget(pack));
    }
}
