//! Drives a key change to its end. That can take several rebases, and none waits for the guest to write anything.

use sustain_proto::{VersionedManifest, needed_keys};

use super::{Phase, Running};
use crate::service::vm::messages::VmReport;
use crate::service::vm::rebase::sealing_key;

/// The time between two looks for a key change, and for the durable snapshot that its next rebase needs.
const LOOK_INTERVAL_MS: u64 = 1_000;

/// The same while the free space does not suffice.
const PAUSED_INTERVAL_MS: u64 = 20_000;

const PAUSED: &str = "the key change waits for more free space in the store, and the old key is still needed";

impl Running {
    /// The manifest of the parent, if that needs another key than the service's.
    fn parent_under_old_key(&self) -> Option<VersionedManifest> {
        let store = &self.settings.store;
        let key = sealing_key(store, &self.settings.service)?;
        let (_, encoded) = store.manifest(self.parent?).ok()?;
        let (_, parent) = VersionedManifest::decode(&encoded).ok()?;
        if needed_keys(&parent) == [key] { None } else { Some(parent) }
    }

    /// Begins the next rebase of a key change, if there is one and it is possible.
    pub(in crate::service::vm) fn step_key_if_due(&mut self, reports: &mut Vec<VmReport>) {
        let now_ms = self.clock.now_ms();
        let is_free = self.phase == Phase::Serving && !self.stays_paused() && self.rebase.is_none();
        if now_ms < self.key_step_ms || !is_free {
            return;
        }
        self.key_step_ms = now_ms + LOOK_INTERVAL_MS;
        let Some(parent) = self.parent_under_old_key() else { return };
        if self.settings.store.rebase_estimate(&self.settings.service).is_ok_and(|it| !it.is_required) {
            self.key_step_ms = now_ms + PAUSED_INTERVAL_MS;
            reports.push(VmReport::Warning(PAUSED.to_owned()));
        } else if parent.base().is_none() {
            // A rebase promotes a delta.
            self.pacer.hasten(now_ms, 0);
        } else {
            self.generation.look_again();
            self.rebase_if_due(reports);
        }
    }
}
