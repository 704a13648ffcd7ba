//! Drives a key change that takes several rebases, none of which waits for the guest to write anything.

use sustain_proto::VersionedManifest;
use sustain_proto::internal::former_keys;

use super::{Phase, Running};
use crate::service::vm::messages::VmReport;

/// The time between two looks for the durable snapshot and the free space that the next step needs.
const LOOK_INTERVAL_MS: u64 = 1_000;

/// The same while the space does not suffice.
const PAUSED_INTERVAL_MS: u64 = 20_000;

const PAUSED: &str = "the key change waits for more free space in the store, and the old key is still needed";

impl Running {
    /// Checks whether the parent has packs under a former key. If so, it requests the snapshot that the next step
    /// promotes.
    pub(super) fn look_for_key_step(&mut self) {
        let parent = self.parent.and_then(|parent| self.settings.store.manifest(parent).ok());
        let parent = parent.and_then(|(_, encoded)| VersionedManifest::decode(&encoded).ok());
        self.key_step_ms = None;
        if parent.is_some_and(|(_, manifest)| !former_keys(&manifest).is_empty()) {
            self.key_step_ms = Some(self.clock.now_ms());
            self.pacer.force(self.clock.now_ms());
        }
    }

    /// Begins the next step of a key change, if there is one and it is possible.
    pub(in crate::service::vm) fn step_key_if_due(&mut self, reports: &mut Vec<VmReport>) {
        let now_ms = self.clock.now_ms();
        let is_due = self.key_step_ms.is_some_and(|due_ms| now_ms >= due_ms);
        if is_due && self.phase == Phase::Serving && !self.stays_paused() {
            self.key_step_ms = Some(now_ms + LOOK_INTERVAL_MS);
            self.generation.look_again();
            self.rebase_if_due(reports);
            let estimate = self.settings.store.rebase_estimate(&self.settings.service);
            if self.rebase.is_none() && estimate.is_ok_and(|estimate| !estimate.is_required) {
                self.key_step_ms = Some(now_ms + PAUSED_INTERVAL_MS);
                reports.push(VmReport::Warning(PAUSED.to_owned()));
            }
        }
    }
}
