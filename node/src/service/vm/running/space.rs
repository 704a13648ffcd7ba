//! Limits the guest's writes to the [`Room`] that its file systems and those of a majority have, in every mode.

use std::sync::Arc;

use sustain_failover::space::{Level, Owed, Room};
use sustain_store::{PushReport, RESERVE_BYTES_MIN};

use super::evicting::space_of;
use super::leaving::Leaving;
use super::{Phase, Running};
use crate::clock::millis;
use crate::limits::SHUTDOWN_TIMEOUT;
use crate::service::commit::SharedLog;

/// The time between two looks at the free space: while the guest writes or is limited, and otherwise.
const BUSY_LOOK_MS: u64 = 50;
const IDLE_LOOK_MS: u64 = 1_000;

/// The time after `snapctl gc` or `snapctl exec` in which an operator may be deleting data, by any means.
const ATTENDED_MS: u64 = 600_000;

/// The time after which a peer's report of its space includes a stored snapshot.
const REPORT_MS: u64 = 2_000;

/// What the guest has written. All positions are values of the disk's count of admitted bytes.
pub(super) struct Writing {
    log: Arc<SharedLog>,
    looked_ms: u64,
    at_look: u64,
    /// The positions at which the last snapshot began, and at which the last stored one did.
    at_snapshot: u64,
    saved: u64,
    /// The values of `saved` that the peers' reports include, and that they will include at `reported_ms`.
    reported: u64,
    reported_next: u64,
    reported_ms: u64,
    /// The size of the packs that the deltas since the last base have added.
    pub(super) delta_bytes: u64,
    /// Until then an operator is at work, and the guest may draw on more of the reserve.
    attended_until_ms: u64,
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
            reported: position,
            reported_next: position,
            reported_ms: 0,
            delta_bytes: 0,
            attended_until_ms: 0,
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

    const fn look(&mut self, now_ms: u64, position: u64) {
        self.looked_ms = now_ms;
        self.at_look = position;
        if now_ms >= self.reported_ms {
            self.reported = self.reported_next;
            self.reported_next = self.saved;
            self.reported_ms = now_ms + REPORT_MS;
        }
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

    fn lift_limit(&self) {
        self.log().disk.set_room(Room::default());
    }

    /// Renews the guest's room, and makes a snapshot due if that would give some back.
    pub(in crate::service::vm) fn limit_writes(&mut self) {
        let now_ms = self.clock.now_ms();
        if self.settings.signals.take_operator() || self.collecting.is_requested() {
            self.writing.attended_until_ms = now_ms + ATTENDED_MS;
        }
        let position = self.log().disk.admitted_bytes();
        let is_busy = position != self.writing.at_look || self.log().disk.room().is_short();
        if now_ms < self.writing.looked_ms + if is_busy { BUSY_LOOK_MS } else { IDLE_LOOK_MS } {
            return;
        }
        self.writing.look(now_ms, position);
        let is_staying = matches!(self.phase, Phase::Serving | Phase::Trial) && self.leaving == Leaving::No;
        if !is_staying || now_ms < self.writing.unlimited_until_ms {
            return self.lift_limit();
        }
        let unsaved_bytes = position - self.writing.saved;
        let reserve_bytes = self.settings.store.reserve_bytes();
        let is_attended = now_ms < self.writing.attended_until_ms;
        // A rebase takes over the sealed packs of disk mode as they are.
        let delta_bytes = if self.recording.coverage.has_cuts() { 0 } else { self.writing.delta_bytes };
        let owed = Owed { unsaved_bytes, delta_bytes };
        let rooms = self.levels(reserve_bytes).map(|level| level.room(owed, is_attended));
        // Without a majority's room, nothing is committed.
        let unreported = Owed { unsaved_bytes: position - self.writing.reported, delta_bytes };
        let of_peers = self.log().disk.majority_level().map(|level| level.room(unreported, is_attended));
        let room = rooms.chain(of_peers).min().unwrap_or_default();
        self.log().disk.set_room(room);
        if room.needs_snapshot(unsaved_bytes) && !self.is_failing && !self.is_saving() {
            self.pacer.force(now_ms);
        }
    }

    /// The space of the store and of the disk's layers.
    fn levels(&self, reserve_bytes: u64) -> impl Iterator<Item = Level> {
        let level = |directory, reserve_bytes| {
            Some(Level { free_bytes: space_of(directory)?.free_bytes, reserve_bytes })
        };
        let store = level(self.settings.store.path(), reserve_bytes);
        let run = self.settings.evicting.as_ref().and_then(|it| level(it.directory(), RESERVE_BYTES_MIN));
        [store, run].into_iter().flatten()
    }
}
