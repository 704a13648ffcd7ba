//! The pins of the states that rollbacks have left. Every node with the service sets them, and removing one on a node
//! that has the service's key removes it everywhere.

use std::collections::BTreeSet;
use std::path::Path;

use sustain_proto::wire::{Lifecycle, SharedPin};
use sustain_proto::{Held, PinName, ServiceName};
use sustain_store::{PinError, Store, error_chain};

use super::Context;
use super::state_file::StateFile;
use crate::service::command::Command;

/// Between two comparisons with the store, which find removed pins and retry failed ones.
const CHECK_MS: u64 = 3_000;

/// The same on every node. The nonce keeps services and terms apart.
pub(crate) fn pin_name(Held { term, seq }: Held) -> Option<PinName> {
    PinName::new(format!("before-rollback-{seq}-{:08x}", term.nonce as u32)).ok()
}

/// Authenticates a node's list, so that a member without the service's key can neither set nor release a pin.
pub(crate) fn proof(control_key: &[u8; 32], pins: &[SharedPin]) -> blake3::Hash {
    let key = blake3::derive_key("sustain 2026 rollback pins v1", control_key);
    let mut hasher = blake3::Hasher::new_keyed(&key);
    for SharedPin { snapshot: Held { term, seq }, is_released, .. } in pins {
        hasher.update(term.node.as_bytes());
        for number in [term.counter, term.nonce, *seq, u64::from(*is_released)] {
            hasher.update(&number.to_le_bytes());
        }
    }
    hasher.finalize()
}

pub(crate) struct SharedPins {
    /// Oldest first.
    pins: Vec<SharedPin>,
    file: StateFile,
    due_ms: u64,
    is_checking: bool,
}

impl SharedPins {
    pub(crate) fn load(directory: &Path) -> Self {
        let file = StateFile::new(directory, "rollbacks.json");
        // A pin that is missing at startup is set again: the store may have been replaced.
        let pins = file.read::<Vec<SharedPin>>().into_iter().map(|pin| SharedPin { is_held: false, ..pin });
        Self { pins: pins.take(Lifecycle::PINS_MAX).collect(), file, due_ms: 0, is_checking: false }
    }

    pub(crate) fn list(&self) -> &[SharedPin] {
        &self.pins
    }

    /// Adds a pin, or releases it. A release is final.
    pub(crate) fn record(&mut self, cx: &Context, snapshot: Held, is_released: bool) {
        let order = |held: Held| (held.seq, held.term);
        match self.pins.binary_search_by_key(&order(snapshot), |pin| order(pin.snapshot)) {
            Ok(at) if is_released && !self.pins[at].is_released => self.pins[at].is_released = true,
            Ok(_) => return,
            Err(0) if self.pins.len() == Lifecycle::PINS_MAX => return,
            Err(at) => self.pins.insert(at, SharedPin { snapshot, is_released, is_held: false }),
        }
        self.pins.drain(..self.pins.len().saturating_sub(Lifecycle::PINS_MAX));
        self.file.write(&cx.tasks, &self.pins);
        self.due_ms = 0;
    }

    /// The store's snapshots have changed.
    pub(crate) fn listed(&mut self, cx: &Context) {
        let is_stored = |held: Held| cx.held.iter().any(|one| (one.term, one.seq) == (held.term, held.seq));
        if self.pins.iter().any(|pin| !pin.is_held && !pin.is_released && is_stored(pin.snapshot)) {
            self.due_ms = 0;
        }
    }

    pub(crate) fn tick(&mut self, cx: &Context) {
        if self.is_checking || cx.now_ms() < self.due_ms || self.pins.is_empty() {
            return;
        }
        let is_settled = self.pins.iter().all(|pin| pin.is_released);
        (self.is_checking, self.due_ms) = (true, if is_settled { u64::MAX } else { cx.now_ms() + CHECK_MS });
        let stored = cx.held.iter().map(|one| (Held { term: one.term, seq: one.seq }, one.id));
        let stored: Vec<_> =
            stored.filter(|(held, _)| self.pins.iter().any(|pin| pin.snapshot == *held)).collect();
        let (store, service, inbox, mut pins) =
            (cx.store.clone(), cx.service.clone(), cx.inbox.clone(), self.pins.clone());
        cx.tasks.spawn_blocking(move || {
            if let Err(error) = update_store(&store, &service, &stored, &mut pins) {
                tracing::warn!(%service, error = error_chain(&error), "cannot update the pin of a rollback");
            }
            let _ = inbox.blocking_send(Command::PinsChecked(pins));
        });
    }

    pub(crate) fn checked(&mut self, cx: &Context, checked: &[SharedPin]) {
        self.is_checking = false;
        for found in checked {
            self.record(cx, found.snapshot, found.is_released);
            if let Some(pin) = self.pins.iter_mut().find(|pin| pin.snapshot == found.snapshot) {
                pin.is_held = found.is_held;
            }
        }
    }
}

/// Sets and removes the store's pins, and notes those that an operator has removed.
fn update_store(
    store: &Store,
    service: &ServiceName,
    stored: &[(Held, sustain_proto::SnapshotId)],
    pins: &mut [SharedPin],
) -> Result<(), PinError> {
    let names: BTreeSet<PinName> = store.pins()?.into_iter().map(|pin| pin.name).collect();
    for pin in pins {
        let Some(name) = pin_name(pin.snapshot) else { continue };
        match (names.contains(&name), pin.is_released) {
            (true, true) => store.unpin(&name)?,
            (true, false) => pin.is_held = true,
            (false, true) => {}
            (false, false) if pin.is_held => pin.is_released = store.control_key(service).is_some(),
            (false, false) => {
                if let Some((_, id)) = stored.iter().rfind(|(held, _)| *held == pin.snapshot) {
                    store.pin(*id, &name)?;
                    pin.is_held = true;
                }
            }
        }
    }
    Ok(())
}
