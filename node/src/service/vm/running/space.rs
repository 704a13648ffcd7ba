//! Limits the guest's writes to the [`Room`] that its file systems and those of a majority have, in every mode.

use std::sync::Arc;

use sustain_store::PushReport;
use sustain_store::internal::{RESERVE_BYTES_MIN, reserve_bytes};

use super::evicting::space_of;
use super::leaving::Leaving;
use super::{Phase, Running};
use crate::clock::millis;
use crate::limits::SHUTDOWN_TIMEOUT;
use crate::logic::space::{Level, Owed, Room};
use crate::service::output::SharedLog;

/// The time between two looks at the free space: while the guest writes or is limited, and otherwise.
const BUSY_LOOK_MS: u64 = 50;
const IDLE_LOOK_MS: u64 = 1_000;

/// What the guest has written. All positions are values of the disk's count of admitted bytes.
pub(super) struct Writing {
    log: Arc<SharedLog>,
    looked_ms: u64,
    at_look: u64,
    /// The positions at which the last snapshot began, and at which the last stored one did.
    at_snapshot: u64,
    saved: u64,
    /// The size of the packs that the deltas since the last base have added.
    pub(super) delta_bytes: u64,
    /// The position up to which pauses may let writes pass, while the space is exhausted.
    tolerated: Option<u64>,
    /// Until then the guest shuts down, which must not fail for the sake of the reserve.
    unlimited_until_ms: u64,
}

impl Writing {
    pub(super) fn new(log: Arc<SharedLog>) -> Self {
        let position = log.disk.admitted_bytes();
        Self {
            log,
            looked_ms: 0,
            at_look: position,
            at_snapshot: position,
            saved: position,
            delta_bytes: 0,
            tolerated: None,
            unlimited_until_ms: 0,
        }
    }

    pub(super) fn snapshot_begun(&mut self) {
        self.at_snapshot = self.log.disk.admitted_bytes();
    }

    pub(super) const fn booted(&mut self) {
        self.unlimited_until_ms = 0;
    }

    pub(super) const fn snapshot_stored(&mut self, report: &PushReport) {
        self.saved = self.at_snapshot;
        self.delta_bytes = if report.base.is_some() { self.delta_bytes + report.bytes_new } else { 0 };
    }

    /// Whether the guest must be suspended, because each pause completes the writes that it has queued.
    pub(super) fn has_overdrawn(&self) -> bool {
        self.tolerated.is_some_and(|tolerated| self.at_look > tolerated)
    }
}

impl Drop for Writing {
    /// A write that waits for room would keep the disk from closing.
    fn drop(&mut self) {
        self.log.disk.set_room(Room::default());
    }
}

impl Running {
    /// Lets the guest write what its shutdown needs.
    pub(in crate::service::vm) fn admit_shutdown(&mut self) {
        self.writing.unlimited_until_ms = self.clock.now_ms() + millis(SHUTDOWN_TIMEOUT);
        self.lift_limit();
    }

    fn lift_limit(&mut self) {
        self.writing.tolerated = None;
        self.log().disk.set_room(Room::default());
    }

    /// Renews the guest's room, and makes a snapshot due if that would give some back.
    pub(in crate::service::vm) fn limit_writes(&mut self) {
        let now_ms = self.clock.now_ms();
        let position = self.log().disk.admitted_bytes();
        let is_busy = position != self.writing.at_look || self.log().disk.room().is_short();
        if now_ms < self.writing.looked_ms + if is_busy { BUSY_LOOK_MS } else { IDLE_LOOK_MS } {
            return;
        }
        self.writing.looked_ms = now_ms;
        self.writing.at_look = position;
        let is_staying = matches!(self.phase, Phase::Serving | Phase::Trial) && self.leaving == Leaving::No;
        if !is_staying || now_ms < self.writing.unlimited_until_ms {
            return self.lift_limit();
        }
        let unsaved_bytes = position - self.writing.saved;
        let reserve_bytes = reserve_bytes(&self.settings.store);
        let is_collecting = self.collecting.is_requested();
        // A rebase takes over the sealed packs of disk mode as they are.
        let delta_bytes = if self.coverage.has_cuts() { 0 } else { self.writing.delta_bytes };
        let owed = Owed { unsaved_bytes, delta_bytes };
        let rooms = self.levels(reserve_bytes).map(|level| level.room(owed, is_collecting));
        let room = rooms.min().unwrap_or_default();
        self.log().disk.set_room(room);
        if room == Room::Exhausted {
            self.writing.tolerated.get_or_insert(position + reserve_bytes / 64);
        } else {
            self.writing.tolerated = None;
        }
        if room.needs_snapshot(unsaved_bytes) && !self.is_failing && !self.logging.is_saving() {
            self.pacer.force(now_ms);
        }
    }

    /// The space of the store, of the disk's layers, and of the fullest peer without which nothing is committed.
    fn levels(&self, reserve_bytes: u64) -> impl Iterator<Item = Level> {
        let level = |directory, reserve_bytes| {
            Some(Level { free_bytes: space_of(directory)?.free_bytes, reserve_bytes })
        };
        let store = level(self.settings.store.path(), reserve_bytes);
        let run = self.settings.evicting.as_ref().and_then(|it| level(it.directory(), RESERVE_BYTES_MIN));
        [store, run, self.log().disk.majority_level()].into_iter().flatten()
    }
}
