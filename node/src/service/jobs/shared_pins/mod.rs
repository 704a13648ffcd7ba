//! The pins that every node with a service's key holds.
//!
//! ```text
//! store ◀── check ──▶ table ◀── peers ──▶ the tables of the other nodes
//!                       ▲
//!                       └── the pins of the latest rollbacks, in the nodes' views
//! ```

mod check;
mod peers;

use std::path::Path;

use sustain_failover::pins::{Mirror, Pin, PinReport};
use sustain_proto::wire::{Lifecycle, SharedPin};
use sustain_proto::{Held, PinName};
use tokio::sync::{oneshot, watch};

use super::Context;
use super::state_file::StateFile;
use crate::clock::millis;
use crate::limits::{PINS_CHECK, PINS_WAITING_MAX};
use crate::service::command::{CheckedPins, Command, PinCommand};
use crate::service::control::ControlClient;
use crate::service::handle::ServiceHandle;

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
    mirror: Mirror,
    /// The contents of `file`.
    saved: Mirror,
    file: StateFile,
    /// The table's pins of the latest rollbacks, oldest first. Releases without the table know only these.
    rollbacks: Vec<SharedPin>,
    rollbacks_file: StateFile,
    /// The result of the last check.
    report: watch::Sender<PinReport>,
    /// Before the first check, the store may have been replaced by an older copy.
    has_checked: bool,
    due_ms: u64,
    /// The callers that wait for the next check.
    waiting: Vec<oneshot::Sender<PinReport>>,
    /// The callers that wait for the running check, if there is one.
    checking: Option<Vec<oneshot::Sender<PinReport>>>,
    /// Whether the last check failed. Only the first of a series of failures is logged.
    has_failed: bool,
}

impl SharedPins {
    pub(crate) fn load(directory: &Path) -> Self {
        let file = StateFile::new(directory, "pins.json");
        let rollbacks_file = StateFile::new(directory, "rollbacks.json");
        let saved: Mirror = file.read();
        let mut mirror = saved.clone();
        let rollbacks: Vec<SharedPin> = rollbacks_file.read();
        for SharedPin { snapshot, is_released, .. } in rollbacks.into_iter().take(Lifecycle::PINS_MAX) {
            let Some(name) = pin_name(snapshot) else { continue };
            let pin = Pin { name: name.clone(), snapshot };
            mirror.table.record(&pin, is_released);
            mirror.stored.insert(name, pin);
        }
        Self {
            mirror,
            saved,
            file,
            rollbacks: Vec::new(),
            rollbacks_file,
            report: watch::Sender::default(),
            has_checked: false,
            due_ms: 0,
            waiting: Vec::new(),
            checking: None,
            has_failed: false,
        }
    }

    /// Shares all of the service's pins from now on.
    pub(crate) fn share_all(&mut self, cx: &Context, handle: ServiceHandle) {
        let cluster = cx.cluster.clone();
        let store = cx.store.clone();
        let reports = self.report.subscribe();
        cx.tasks.spawn(cx.cancel.clone().run_until_cancelled_owned(async move {
            let control = ControlClient { handle: &handle, cluster: &cluster, store: &store };
            tokio::join!(peers::spread(control, reports.clone()), peers::fetch(control, reports));
        }));
        self.tick(cx);
    }

    /// The pins of the latest rollbacks.
    pub(crate) fn list(&self) -> &[SharedPin] {
        &self.rollbacks
    }

    /// Adds the pin of a rollback, or releases it. A later call does not undo a release.
    pub(crate) fn record(&mut self, cx: &Context, snapshot: Held, is_released: bool) {
        let Some(name) = pin_name(snapshot) else { return };
        if self.mirror.table.record(&Pin { name, snapshot }, is_released) {
            self.save(cx);
            self.due_ms = 0;
        }
    }

    /// The store's snapshots have changed.
    pub(crate) fn listed(&mut self, cx: &Context) {
        let is_stored = |held: Held| cx.held.iter().any(|one| (one.term, one.seq) == (held.term, held.seq));
        let report = self.report.borrow();
        if self.mirror.table.set_pins().any(|(pin, _)| !report.holds(pin) && is_stored(pin.snapshot)) {
            self.due_ms = 0;
        }
    }

    /// Shares a pin that was just set in the store, without waiting for the next periodic comparison.
    pub(crate) fn check_now(&mut self, cx: &Context) {
        self.due_ms = 0;
        self.tick(cx);
    }

    /// Starts a comparison with the store, if one is due.
    pub(crate) fn tick(&mut self, cx: &Context) {
        let is_due = !self.waiting.is_empty() || cx.now_ms() >= self.due_ms;
        if self.checking.is_some() || !is_due {
            return;
        }
        self.checking = Some(std::mem::take(&mut self.waiting));
        self.due_ms = cx.now_ms() + millis(PINS_CHECK);
        let store = cx.store.clone();
        let service = cx.service.clone();
        let inbox = cx.inbox.clone();
        let mut mirror = self.mirror.clone();
        if !self.has_checked {
            // A record of such a pin's removal may be that of the earlier one.
            mirror.stored.retain(|_, pin| !self.mirror.table.is_set_again(pin));
        }
        cx.tasks.spawn_blocking(move || {
            let checked = check::check(&store, &service, mirror);
            let _ = inbox.blocking_send(Command::Pins(PinCommand::Checked(Box::new(checked))));
        });
    }

    pub(crate) fn on_command(&mut self, cx: &Context, command: PinCommand) {
        match command {
            PinCommand::Merge { table, answer } => {
                self.mirror.table.merge(&table);
                if self.waiting.len() < PINS_WAITING_MAX {
                    self.waiting.push(answer);
                }
            }
            PinCommand::Checked(checked) => self.checked(cx, *checked),
        }
        self.tick(cx);
    }

    fn checked(&mut self, cx: &Context, CheckedPins { mirror, report, error }: CheckedPins) {
        if !self.has_failed
            && let Some(error) = &error
        {
            tracing::warn!(service = %cx.service, error, "cannot update the shared pins; will retry");
        }
        self.has_failed = error.is_some();
        self.mirror.table.merge(&mirror.table);
        self.mirror.stored = mirror.stored;
        let callers = self.checking.take().unwrap_or_default();
        if let Some(report) = report {
            self.has_checked = true;
            for caller in callers {
                // The caller may have gone.
                let _ = caller.send(report.clone());
            }
            if *self.report.borrow() != report {
                self.report.send_replace(report);
            }
        }
        self.save(cx);
    }

    /// Derives the list of rollbacks from the table, and writes the files that have changed.
    fn save(&mut self, cx: &Context) {
        let table = &self.mirror.table;
        let mut rollbacks = Vec::new();
        for pin in table.pins().filter(|pin| pin_name(pin.snapshot).as_ref() == Some(&pin.name)) {
            let is_held = self.report.borrow().holds(pin) && self.mirror.stored.get(&pin.name) == Some(pin);
            rollbacks.push(SharedPin {
                snapshot: pin.snapshot,
                is_released: table.is_released(pin),
                is_held,
            });
        }
        rollbacks.sort_by_key(|pin| (pin.snapshot.seq, pin.snapshot.term));
        rollbacks.drain(..rollbacks.len().saturating_sub(Lifecycle::PINS_MAX));
        if rollbacks != self.rollbacks {
            self.rollbacks_file.write(&cx.tasks, &rollbacks);
            self.rollbacks = rollbacks;
        }
        if self.mirror != self.saved {
            self.file.write(&cx.tasks, &self.mirror);
            self.saved.clone_from(&self.mirror);
        }
    }
}
