//! Commits: whoever holds the commit lock looks at what others have done, and is then the only one to change what is
//! visible. And looking without it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::MutexGuard;
use sustain_proto::PackId;

use super::Catalog;
use super::processes::{Others, OthersPins, Pinned};
use super::view::Snapshot;
use crate::error::{ErrorKind, Fault};
use crate::state::journal::Database;
use crate::state::journal::contents::Changes;
use crate::sys::disk::DiskLock;
use crate::sys::lock::lock_folder;

/// Holds the commit lock as long as it lives. What is visible is what was last committed by anybody.
#[derive(Debug)]
pub(crate) struct Commit<'a> {
    pub(crate) catalog: &'a Catalog,
    others_pins: Option<OthersPins>,
    // Dropped in this order.
    pub(crate) database: MutexGuard<'a, Database>,
    _lock: Box<dyn DiskLock>,
    _committing: MutexGuard<'a, ()>,
}

impl<'a> Commit<'a> {
    /// Takes the directory lock and catches up with other processes' commits.
    pub(super) fn begin(
        catalog: &'a Catalog,
        committing: MutexGuard<'a, ()>,
        patience: Duration,
    ) -> Result<Self, Fault> {
        let lock = lock_folder(catalog.disk.as_ref(), catalog.layout.root(), patience)?;
        match catalog.pins.show() {
            // What needs no room goes on. What was chosen before is looked at again under this lock.
            Err(fault) if fault.kind() == ErrorKind::NoSpace => {}
            other => other?,
        }
        let mut database = catalog.database.lock();
        catalog.take_news(&mut database)?;
        Ok(Self { catalog, others_pins: None, database, _lock: lock, _committing: committing })
    }

    /// Makes changes durable, then visible. Snapshots that are new are given.
    pub(crate) fn apply(&mut self, changes: &Changes, new: Vec<Arc<Snapshot>>) -> Result<(), Fault> {
        if changes.is_nothing() {
            return Ok(());
        }
        self.catalog.keys.require_keys(new.iter().map(|snapshot| &snapshot.manifest))?;
        self.database.apply(changes)?;
        self.others_pins = None;
        let new = new.into_iter().map(|snapshot| (snapshot.id, snapshot)).collect();
        let mut state = self.catalog.state.write();
        self.catalog.change(&mut state, changes, &new);
        Ok(())
    }

    /// Removes a pack's file that a commit has dropped, unless somebody reads it: then he does when he is done. One
    /// that a snapshot lists stays, whatever is wrong with it. Whether it went now.
    pub(crate) fn remove_pack(&mut self, pack: PackId) -> std::io::Result<bool> {
        let is_listed = self.catalog.seen().lists(&pack);
        if is_listed || self.catalog.pins.has(&pack) || self.others_pin(pack.as_bytes()) {
            return Ok(false);
        }
        self.catalog.disk.remove(&self.catalog.layout.pack(&pack))?;
        Ok(true)
    }

    /// Whether another process pins this.
    pub(crate) fn others_pin(&mut self, pinned: &Pinned) -> bool {
        let catalog = self.catalog;
        let look = || match Others::look(catalog.disk.as_ref(), &catalog.layout) {
            Ok(others) => others.pins(catalog.disk.as_ref(), &catalog.layout),
            Err(error) => {
                tracing::warn!(%error, "cannot inspect other processes; no packs will be removed");
                OthersPins::Everything
            }
        };
        self.others_pins.get_or_insert_with(look).has(pinned)
    }

    /// Whether another process has the store open.
    pub(crate) fn is_alone(&self) -> bool {
        let others = Others::look(self.catalog.disk.as_ref(), &self.catalog.layout);
        others.is_ok_and(|others| others.living.is_empty())
    }
}

impl Drop for Commit<'_> {
    fn drop(&mut self) {
        for pack in self.catalog.pins.take_left() {
            if !self.catalog.seen().packs.contains_key(&pack) {
                // What can't be removed now is swept at the next opening.
                let _ = self.remove_pack(pack);
            }
        }
    }
}
