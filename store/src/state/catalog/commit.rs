//! Commits. The holder of the commit lock first catches up with other processes, and is then the only one that can
//! change the visible state.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::MutexGuard;
use sustain_proto::PackId;

use super::Catalog;
use super::inventory::Turnover;
use super::paging::account;
use super::processes::{OtherPins, OtherProcesses, Pinned};
use super::view::Snapshot;
use crate::error::{ErrorKind, Fault};
use crate::state::journal::Journal;
use crate::state::journal::contents::Changes;
use crate::sys::disk::DiskLock;
use crate::sys::lock::lock_dir;
use crate::v1::Capabilities;

/// A guard for the commit lock. While it lives, the visible state includes every process's commits.
#[derive(Debug)]
pub(crate) struct Commit<'a> {
    pub(crate) catalog: &'a Catalog,
    others_pins: Option<OtherPins>,
    // The locks are released in this order.
    pub(crate) journal: MutexGuard<'a, Journal>,
    _lock: Box<dyn DiskLock>,
    _committing: MutexGuard<'a, ()>,
}

impl<'a> Commit<'a> {
    /// Takes the directory lock and catches up with other processes' commits.
    pub(super) fn begin(
        catalog: &'a Catalog,
        committing: MutexGuard<'a, ()>,
        timeout: Duration,
    ) -> Result<Self, Fault> {
        let lock = lock_dir(catalog.disk.as_ref(), catalog.layout.root(), timeout)?;
        match catalog.pins.publish() {
            // Operations that need no space can proceed. Earlier decisions are checked again under this lock.
            Err(fault) if fault.kind() == ErrorKind::NoSpace => {}
            other => other?,
        }
        let mut journal = catalog.journal.lock();
        catalog.apply_updates(&mut journal)?;
        // Recovery takes packs without a journal for a sign that the journal was lost, so the journal comes first.
        match journal.write_if_new() {
            Err(fault) if fault.kind() == ErrorKind::NoSpace => {}
            other => other?,
        }
        Ok(Self { catalog, others_pins: None, journal, _lock: lock, _committing: committing })
    }

    /// Makes changes durable and then visible. `new` holds the snapshots that they add.
    pub(crate) fn apply(&mut self, changes: &Changes, new: Vec<Arc<Snapshot>>) -> Result<(), Fault> {
        if changes.is_empty() {
            return Ok(());
        }
        self.catalog.keys.require_keys(new.iter().map(|snapshot| &*snapshot.manifest))?;
        if !self.journal.format().journals_pages() {
            return self.record(changes, new, None);
        }
        let (given, mut changes) = (changes, changes.clone());
        let fresh = self.catalog.fresh.lock().clone();
        let turnover = account(self.catalog, &self.catalog.cached_state(), &mut changes, &new, &fresh)?;
        self.record(&changes, new, Some(&turnover))?;
        // These packs have lost their rows to pages, in which a deferred removal would have to search for them.
        let paged = changes.remove.packs.keys().filter(|pack| !given.remove.packs.contains_key(pack));
        self.catalog.pins.cancel_removal(paged);
        Ok(())
    }

    /// Like [`apply`](Self::apply), for changes that include their effect on the record of pages.
    pub(super) fn record(
        &mut self,
        changes: &Changes,
        new: Vec<Arc<Snapshot>>,
        turnover: Option<&Turnover>,
    ) -> Result<(), Fault> {
        self.journal.apply(changes)?;
        self.others_pins = None;
        self.catalog.fresh.lock().retain(|pack| !changes.add.packs.contains_key(pack));
        if !changes.add.paging.open.is_empty() {
            self.catalog.fresh.lock().clear();
        }
        let new = new.into_iter().map(|snapshot| (snapshot.id, snapshot)).collect();
        let mut state = self.catalog.state.write();
        self.catalog.change(&mut state, changes, &new, turnover);
        Ok(())
    }

    /// Removes the file of a dropped pack, and returns whether it did. A pinned pack is removed later by its last
    /// reader. A pack that a snapshot lists is never removed, even if it is damaged.
    pub(crate) fn remove_pack(&mut self, pack: PackId) -> std::io::Result<bool> {
        if self.catalog.cached_state().lists(&pack) {
            return Ok(false);
        }
        self.remove_unpaged(pack)
    }

    /// Like [`remove_pack`](Self::remove_pack), for a pack that the caller has found in no open page.
    pub(super) fn remove_unpaged(&mut self, pack: PackId) -> std::io::Result<bool> {
        let is_listed = self.catalog.cached_state().listings(&pack) > 0;
        if is_listed || self.is_pinned(&pack) {
            return Ok(false);
        }
        self.catalog.disk.remove(&self.catalog.layout.pack(&pack))?;
        Ok(true)
    }

    /// Whether any process has a pack or a page pinned.
    pub(super) fn is_pinned(&mut self, pack: &PackId) -> bool {
        self.catalog.pins.has(pack) || self.others_pin(pack.as_bytes())
    }

    /// Whether another process holds this pin.
    pub(crate) fn others_pin(&mut self, pinned: &Pinned) -> bool {
        let catalog = self.catalog;
        let probe = || match OtherProcesses::probe(catalog.disk.as_ref(), &catalog.layout) {
            Ok(others) => others.pins(catalog.disk.as_ref(), &catalog.layout),
            Err(error) => {
                tracing::warn!(%error, "cannot inspect other processes; no packs will be removed");
                OtherPins::Everything
            }
        };
        self.others_pins.get_or_insert_with(probe).has(pinned)
    }

    /// Whether no other process has the store open.
    pub(crate) fn is_alone(&self) -> bool {
        let others = OtherProcesses::probe(self.catalog.disk.as_ref(), &self.catalog.layout);
        others.is_ok_and(|others| others.living.is_empty())
    }
}

impl Drop for Commit<'_> {
    fn drop(&mut self) {
        self.catalog.fresh.lock().clear();
        self.close_pages();
        for pack in self.catalog.pins.take_deferred() {
            let has_row = self.catalog.cached_state().packs.rows.contains_key(&pack);
            if !has_row && self.catalog.has_file(&pack) {
                // After a failure, the next open removes the file.
                let _ = self.remove_pack(pack);
            }
        }
    }
}
