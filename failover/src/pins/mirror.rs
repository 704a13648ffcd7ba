//! Keeps a store's pins and the table alike. Changes that others have made to the store enter the table, and the
//! table's other changes become edits of the store.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sustain_proto::{Held, PinName, SnapshotId};

use super::table::{Pin, PinReport, PinTable};

/// What a store contains.
#[derive(Debug, Default)]
pub struct Stock {
    /// The service's pins.
    pub pins: BTreeMap<PinName, Held>,
    /// The names of all other pins.
    pub taken: BTreeSet<PinName>,
    /// The service's snapshots that can be pinned.
    pub snapshots: BTreeMap<Held, SnapshotId>,
}

/// A change to a store.
#[derive(Debug, Clone, Copy)]
pub enum Edit<'a> {
    Pin(&'a PinName, SnapshotId),
    Unpin(&'a PinName),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirror {
    pub table: PinTable,
    /// The service's pins in the store after the last comparison, by their names there.
    pub stored: BTreeMap<PinName, Pin>,
}

impl Mirror {
    /// Enters the pins that have appeared in the store, and with `releases` also those that have vanished.
    pub fn observe(&mut self, stock: &Stock, releases: bool) {
        let found = stock.pins.iter().map(|(name, snapshot)| (name.clone(), self.identify(name, *snapshot)));
        let found = found.collect();
        let before = std::mem::replace(&mut self.stored, found);
        for (name, pin) in &before {
            if releases && self.stored.get(name) != Some(pin) {
                self.table.release(pin);
            }
        }
        for (name, pin) in &self.stored {
            let awaits_removal = self.table.is_released(pin) && before.get(name) == Some(pin);
            let Some(id) = stock.snapshots.get(&pin.snapshot) else { continue };
            if !awaits_removal {
                self.table.set(pin, *id);
            }
        }
    }

    fn identify(&self, name: &PinName, snapshot: Held) -> Pin {
        let aliased =
            self.table.pins().find(|pin| pin.snapshot == snapshot && pin.alias().as_ref() == Some(name));
        aliased.cloned().unwrap_or_else(|| Pin { name: name.clone(), snapshot })
    }

    /// Edits the store until it matches the table. `edit` returns whether it has succeeded.
    pub fn apply(&mut self, stock: &Stock, mut edit: impl FnMut(Edit<'_>) -> bool) {
        // The second pass uses the names that the first has freed.
        for _ in 0..2 {
            for (pin, _) in self.table.set_pins() {
                let Some(id) = stock.snapshots.get(&pin.snapshot) else { continue };
                let Some(name) = self.name_for(pin, stock) else { continue };
                if !self.stored.contains_key(&name) && edit(Edit::Pin(&name, *id)) {
                    self.stored.insert(name, pin.clone());
                }
            }
            for (name, pin) in self.stored.clone() {
                let is_renamed = self
                    .name_for(&pin, stock)
                    .is_some_and(|proper| proper != name && self.stored.get(&proper) == Some(&pin));
                if (is_renamed || self.table.is_released(&pin)) && edit(Edit::Unpin(&name)) {
                    self.stored.remove(&name);
                }
            }
        }
    }

    /// The name that a pin should have in the store. Of pins with one name, that of the newest snapshot keeps it.
    fn name_for(&self, pin: &Pin, stock: &Stock) -> Option<PinName> {
        let is_taken = stock.taken.contains(&pin.name)
            || self.stored.get(&pin.name).is_some_and(|other| other != pin)
            || self
                .table
                .set_pins()
                .any(|(other, _)| other.name == pin.name && other.snapshot > pin.snapshot);
        if is_taken { pin.alias() } else { Some(pin.name.clone()) }
    }

    pub fn report(&self, stock: &Stock) -> PinReport {
        let pinned = self.stored.values().filter(|pin| self.table.is_set(pin));
        let held: BTreeMap<Held, SnapshotId> =
            pinned.filter_map(|pin| Some((pin.snapshot, *stock.snapshots.get(&pin.snapshot)?))).collect();
        PinReport { table: self.table.clone(), held: held.into_iter().collect() }
    }
}
