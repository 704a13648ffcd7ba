//! Pins, which keep a dropped pack from being removed while it is being read. Each process publishes its pins in its
//! process file, and other processes read that before they remove a pack.
//!
//! A reader pins first and then checks that the pack is still visible. A remover drops first and then checks the
//! pins. At least one of the two therefore sees the other.
//!
//! A pinned page stays open after its base is dropped, and so keeps all the packs that it lists.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use sustain_proto::PackId;

use super::Catalog;
use super::processes::{PIN_BYTES, Pinned, Registration};
use super::view::State;
use crate::error::Fault;

/// A pinned item's reference count and its slot in the process file.
#[derive(Debug)]
struct Held {
    pins: usize,
    place: usize,
}

#[derive(Debug, Default)]
struct Table {
    held: BTreeMap<Pinned, Held>,
    free: BTreeSet<usize>,
    places: usize,
    /// Packs that were unpinned during a commit, which removes them if they are dropped.
    deferred: BTreeSet<PackId>,
}

/// This process's pins.
#[derive(Debug)]
pub(crate) struct Pins {
    registration: Registration,
    table: Mutex<Table>,
    warned: AtomicBool,
}

impl Pins {
    pub(crate) fn new(registration: Registration) -> Self {
        Self { registration, table: Mutex::default(), warned: AtomicBool::new(false) }
    }

    fn add(&self, pinned: &[Pinned]) {
        let mut table = self.table.lock();
        let mut new = BTreeMap::new();
        for id in pinned {
            if let Some(held) = table.held.get_mut(id) {
                held.pins += 1;
                continue;
            }
            let place = table.free.pop_first().unwrap_or(table.places);
            table.places = table.places.max(place + 1);
            table.held.insert(*id, Held { pins: 1, place });
            new.insert(place, *id);
        }
        self.write(&new);
    }

    /// Releases pins, and returns the items that are no longer pinned.
    fn subtract(&self, pinned: &[Pinned]) -> Vec<Pinned> {
        let mut table = self.table.lock();
        let (mut cleared, mut unpinned) = (BTreeMap::new(), Vec::new());
        for id in pinned {
            let Some(held) = table.held.get_mut(id) else { continue };
            held.pins -= 1;
            if held.pins == 0 {
                let place = held.place;
                table.held.remove(id);
                table.free.insert(place);
                cleared.insert(place, [0; PIN_BYTES]);
                unpinned.push(*id);
            }
        }
        self.write(&cleared);
        unpinned
    }

    /// Writes slots to the process file, with one call per run of adjacent slots. The caller holds the table's lock.
    fn write(&self, places: &BTreeMap<usize, Pinned>) {
        let mut rest = places.iter().peekable();
        while let Some((first, pin)) = rest.next() {
            let (mut bytes, mut next) = (pin.to_vec(), first + 1);
            while let Some((_, pin)) = rest.next_if(|(place, _)| **place == next) {
                bytes.extend_from_slice(pin);
                next += 1;
            }
            let written = self.registration.write_at((first * PIN_BYTES) as u64, &bytes);
            // Without the pin, another process may remove the pack. That causes a read error, never wrong data.
            let Err(error) = written else { continue };
            if error.kind() != io::ErrorKind::ReadOnlyFilesystem && !self.warned.swap(true, Ordering::Relaxed)
            {
                tracing::warn!(%error, "cannot publish pins to other processes");
            }
        }
    }

    /// Whether other processes can see this process's pins.
    pub(crate) fn are_published(&self) -> bool {
        self.registration.is_entered()
    }

    /// Publishes the pins if that was not possible earlier. The caller holds the commit lock.
    pub(crate) fn publish(&self) -> Result<(), Fault> {
        if self.are_published() {
            return Ok(());
        }
        let table = self.table.lock();
        self.registration.enter()?;
        self.write(&table.held.iter().map(|(pinned, held)| (held.place, *pinned)).collect());
        Ok(())
    }

    pub(crate) fn has(&self, pack: &PackId) -> bool {
        self.table.lock().held.contains_key(pack.as_bytes())
    }

    fn defer_removal(&self, packs: impl Iterator<Item = PackId>) {
        self.table.lock().deferred.extend(packs);
    }

    pub(super) fn cancel_removal<'a>(&self, packs: impl Iterator<Item = &'a PackId>) {
        let mut table = self.table.lock();
        for pack in packs {
            table.deferred.remove(pack);
        }
    }

    /// Takes the packs that were unpinned during a commit.
    pub(crate) fn take_deferred(&self) -> BTreeSet<PackId> {
        std::mem::take(&mut self.table.lock().deferred)
    }
}

/// A guard that keeps packs from being removed.
#[derive(Debug)]
pub(crate) struct Pin {
    catalog: Arc<Catalog>,
    pinned: Vec<Pinned>,
}

impl Pin {
    pub(super) fn empty(catalog: &Arc<Catalog>) -> Self {
        Self { catalog: catalog.clone(), pinned: Vec::new() }
    }

    /// Pins further items. The caller holds the commit lock.
    pub(super) fn extend(&mut self, pinned: Vec<Pinned>) {
        self.catalog.pins.add(&pinned);
        self.pinned.extend(pinned);
    }

    /// Unpins packs without removing them. The caller holds the commit lock, and is about to commit them.
    pub(super) fn hand_over(&mut self, packs: BTreeSet<Pinned>) {
        let (released, kept): (Vec<_>, _) = self.pinned.iter().partition(|pinned| packs.contains(*pinned));
        self.pinned = kept;
        self.catalog.pins.subtract(&released);
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let unpinned = self.catalog.pins.subtract(&self.pinned);
        self.catalog.remove_dropped_packs(unpinned.into_iter().map(PackId::from_bytes).collect());
    }
}

impl Catalog {
    /// Chooses something to read and pins what it needs. The choice is guaranteed to have been visible after it was
    /// pinned.
    pub(crate) fn pinned<T, E: From<crate::error::Fault>>(
        self: &Arc<Self>,
        choose: impl Fn(&State) -> Result<(T, Vec<Pinned>), E>,
    ) -> Result<(T, Pin), E> {
        if !self.pins.are_published() {
            // Taking the commit lock publishes the pins.
            drop(self.try_commit(crate::limits::TIDYING_PATIENCE));
        }
        loop {
            let (chosen, pinned, drops) = {
                let state = self.state();
                let (chosen, mut pinned) = choose(&state)?;
                pinned.sort_unstable();
                pinned.dedup();
                (chosen, pinned, state.drops)
            };
            self.pins.add(&pinned);
            let pin = Pin { catalog: self.clone(), pinned };
            self.refresh()?;
            if self.cached_state().drops == drops {
                return Ok((chosen, pin));
            }
            // Something was dropped in between, which is rare. Choose again.
        }
    }

    /// Removes those of these packs that were dropped while pinned and are no longer needed.
    fn remove_dropped_packs(&self, mut packs: Vec<PackId>) {
        let is_current = self.try_refresh();
        let state = self.cached_state();
        let lingers = packs.iter().any(|page| state.packs.is_open(page) && state.listings(page) == 0);
        packs.retain(|pack| !is_current || !state.packs.rows.contains_key(pack));
        drop(state);
        if !is_current {
            self.pins.defer_removal(packs.into_iter());
            return;
        }
        // The file is checked first, because a search of the pages for a pinned base would read all of them.
        packs.retain(|pack| self.has_file(pack) && !self.cached_state().packs.contains_key(pack));
        if packs.is_empty() && !lingers {
            return;
        }
        self.pins.defer_removal(packs.into_iter());
        // Ending the commit removes them. If it cannot start, another commit or the next open does.
        drop(self.try_commit(crate::limits::TIDYING_PATIENCE));
    }
}
