//! Tracks whether a guest has done anything that its next snapshot must save.
//!
//! A snapshot includes the guest's memory, so one that follows a client's traffic has all that the client was told,
//! whenever the guest writes it to its disk. Later disk writes mostly repeat it, or are the *housekeeping* of an idle
//! system: a journal commit, a line in a log. Housekeeping therefore has a quota of snapshots.

use super::{Observation, PaceSettings};
use crate::limits::{
    HOUSEKEEPING_BURST, HOUSEKEEPING_BYTES_MAX, HOUSEKEEPING_MS_MAX, HOUSEKEEPING_SNAPSHOTS, UNANSWERED_MS,
    UNSETTLED_INTERVALS,
};

#[derive(Debug, Default)]
pub(super) struct Activity {
    /// Snapshots are needed until one begins at or after this time.
    wanted_ms: Option<u64>,
    /// The same while a client's input is unanswered.
    unanswered_ms: Option<u64>,
    disk_counter: Option<u64>,
    /// The bytes written since the last snapshot began.
    written_bytes: u64,
    /// The first and the last observation of disk writes that have not paused since.
    writing_ms: Option<(u64, u64)>,
    /// The quota covers a snapshot of those bytes now.
    is_housekeeping_due: bool,
    /// When the quota is whole again.
    replenished_ms: u64,
}

/// The time in which the quota grows by one snapshot.
const fn quota_ms(settings: &PaceSettings) -> u64 {
    settings.idle_interval_ms / HOUSEKEEPING_SNAPSHOTS
}

impl Activity {
    /// A guest that has just started is still booting, or catching up with its timers.
    pub(super) fn new(now_ms: u64, settings: &PaceSettings) -> Self {
        Self { wanted_ms: Some(now_ms.saturating_add(settings.idle_interval_ms)), ..Self::default() }
    }

    pub(super) fn want(&mut self, at_ms: u64) {
        self.wanted_ms = self.wanted_ms.max(Some(at_ms));
    }

    pub(super) fn observe(&mut self, now_ms: u64, observation: &Observation, settings: &PaceSettings) {
        if observation.is_active {
            self.want(now_ms);
            self.unanswered_ms = Some(now_ms + UNANSWERED_MS);
        }
        self.unanswered_ms.take_if(|_| !observation.has_unanswered);
        // Branches are compared by the number of snapshots that they have served since a partition began.
        if observation.is_unsettled {
            self.want(now_ms.saturating_add(settings.interval_ms.saturating_mul(UNSETTLED_INTERVALS)));
        }
        let before = std::mem::replace(&mut self.disk_counter, observation.disk_written_bytes);
        let bytes = before.zip(self.disk_counter).map_or(0, |(before, now)| now.abs_diff(before));
        self.written_bytes = self.written_bytes.saturating_add(bytes);
        if bytes > 0 {
            let pause_ms = HOUSEKEEPING_MS_MAX.max(settings.interval_ms.saturating_mul(3) / 2);
            let streak = self.writing_ms.filter(|(_, last_ms)| now_ms.saturating_sub(*last_ms) <= pause_ms);
            let first_ms = streak.map_or(now_ms, |(first_ms, _)| first_ms);
            self.writing_ms = Some((first_ms, now_ms));
            let is_work =
                self.written_bytes > HOUSEKEEPING_BYTES_MAX || now_ms - first_ms > HOUSEKEEPING_MS_MAX;
            // A disk write may be the only sign of traffic that bypasses this node.
            if is_work || !settings.sees_all_traffic {
                self.want(now_ms);
            }
        }
        let credit_ms = quota_ms(settings).saturating_mul(HOUSEKEEPING_BURST - 1);
        self.is_housekeeping_due =
            self.written_bytes > 0 && self.replenished_ms <= now_ms.saturating_add(credit_ms);
    }

    pub(super) const fn is_idle(&self) -> bool {
        !self.is_wanted() && !self.is_housekeeping_due
    }

    const fn is_wanted(&self) -> bool {
        self.wanted_ms.is_some() || self.unanswered_ms.is_some()
    }

    /// A snapshot that began after the last observation was committed.
    pub(super) fn saved(&mut self, begun_ms: u64, settings: &PaceSettings) {
        if self.is_housekeeping_due && !self.is_wanted() {
            self.replenished_ms = self.replenished_ms.max(begun_ms).saturating_add(quota_ms(settings));
        } else if self.written_bytes > 0 && !self.is_housekeeping_due {
            // It saves the writes that were waiting for the quota, so their wait begins again.
            let whole_ms = quota_ms(settings).saturating_mul(HOUSEKEEPING_BURST);
            self.replenished_ms = begun_ms.saturating_add(whole_ms);
        }
        self.wanted_ms.take_if(|at_ms| *at_ms <= begun_ms);
        self.unanswered_ms.take_if(|at_ms| *at_ms <= begun_ms);
        (self.written_bytes, self.is_housekeeping_due) = (0, false);
    }
}
