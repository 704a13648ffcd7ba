//! Decides when the volume of a guest's changes starts a checkpoint, and when the guest is slowed down.
//!
//! A reply waits until all earlier changes are on a majority of the voters. The throttle keeps that *backlog* within a
//! window, which is what the quorum commits in 0.7 s:
//!
//! ```text
//! changes since the last checkpoint   1/3 of the window ─▶ checkpoint, with the guest suspended until it is encoded
//! uncommitted checkpoints             1/3 of the window ─▶ large disk reads and further checkpoints wait
//! both together                       the whole window  ─▶ the guest is suspended until they are below a third
//! ```
//!
//! The guest thus runs in few long bursts. Short ones would interrupt each request several times, and each time give
//! the bulk work another turn.

mod estimate;
#[cfg(test)]
mod tests;
mod window;

use serde::{Deserialize, Serialize};
use sustain_vmdriver::internal::{Brake, Work};

use self::estimate::Estimate;
pub(crate) use self::window::{Commit, CommitWindow};
use crate::limits::{
    BACKLOG_BYTES_MAX, BOOT_AHEAD_MS, CHANGED_BYTES_DUE, CLIENT_RECENT_MS, SUSPENSION_MS_MAX,
    THROTTLE_SHOWN_MS,
};

/// The time between two decisions: while the guest changes much, while it has clients, and otherwise.
const BUSY_POLL_MS: u64 = 1;
const ATTENDED_POLL_MS: u64 = 4;
const UNATTENDED_POLL_MS: u64 = 100;

/// A brake that lasts for less than this is not reported.
const NOTICEABLE_MS: u64 = 50;

/// Why the guest of a synchronous service is slowed down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum ThrottleCause {
    /// The guest changes its state faster than a majority of the voters receives and syncs the checkpoints.
    Replication,
    /// The guest waits for snapshots to be written, or to reach a majority of the voters.
    Snapshots,
}

impl ThrottleCause {
    pub(crate) const ALL: [Self; 2] = [Self::Replication, Self::Snapshots];

    /// The name in JSON and in metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Replication => "replication",
            Self::Snapshots => "snapshots",
        }
    }

    /// The cause in words that can follow "because".
    #[must_use]
    pub const fn explanation(self) -> &'static str {
        match self {
            Self::Replication => {
                "it changes its memory or disk faster than the uplink and the voters can follow"
            }
            Self::Snapshots => "its snapshots have yet to be written and to reach a majority of the voters",
        }
    }
}

/// What a log with a connected quorum has not committed.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Backlog {
    pub(crate) checkpoint_bytes: u64,
    /// The new bytes of the snapshots at which the log has begun anew.
    pub(crate) snapshot_bytes: u64,
    /// See [`CommitWindow::bytes`].
    pub(crate) window_bytes: u64,
    /// See [`CommitWindow::is_resting`].
    pub(crate) is_resting: bool,
}

impl Backlog {
    /// The bytes that may await their commit. Behind a snapshot that takes minutes to arrive, a quiet guest must not
    /// be suspended for all that time.
    fn allowed_bytes(&self) -> u64 {
        self.window_bytes.max(self.snapshot_bytes / 4).min(BACKLOG_BYTES_MAX)
    }
}

/// The inputs of a decision.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Load {
    pub(crate) backlog: Backlog,
    pub(crate) work: Work,
    /// Further changes would not fit into memory before the snapshot that is being written is stored.
    pub(crate) awaits_saving: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Decision {
    pub(crate) brake: Brake,
    /// The volume of the changes calls for a checkpoint.
    pub(crate) is_checkpoint_due: bool,
    /// Waiting output starts no checkpoint yet.
    pub(crate) is_link_busy: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Throttle {
    /// The guest has just booted and has no client yet, so it runs freely until this time.
    free_until_ms: u64,
    output_ms: Option<u64>,
    busy_ms: Option<u64>,
    estimate: Estimate,
    /// The backlog has reached the window, and has not yet fallen to a third of it.
    is_draining: bool,
    /// The last decision, and its time.
    decision: Decision,
    decided_ms: u64,
    /// Since when the backlog has slowed the guest down, and since when the guest has been suspended.
    braked_ms: Option<u64>,
    suspended_ms: Option<u64>,
    /// The last cause, and when it applied.
    shown: Option<(ThrottleCause, u64)>,
    /// The time for which the guest was slowed down since [`Throttle::take_braked_ms`].
    unreported_ms: u64,
}

impl Throttle {
    /// Lets a guest that has just booted run ahead. Snapshots carry its changes in fewer bytes than the log would.
    pub(crate) const fn booted(&mut self, now_ms: u64) {
        self.free_until_ms = now_ms + BOOT_AHEAD_MS;
    }

    /// Whether the guest still runs ahead after its boot.
    pub(crate) const fn is_booting(&self, now_ms: u64) -> bool {
        now_ms < self.free_until_ms
    }

    /// The guest has produced output, so a client waits for the backlog.
    pub(crate) const fn note_output(&mut self, now_ms: u64) {
        self.free_until_ms = 0;
        self.output_ms = Some(now_ms);
    }

    /// The brake for the time of a checkpoint, in which no decision is made. A throttled guest must not run unwatched.
    pub(crate) fn brake_for_checkpoint(&self, now_ms: u64) -> Option<Brake> {
        let is_tight = self.cause(now_ms).is_some() && self.decision.brake != Brake::default();
        is_tight.then_some(Brake { read_bytes: Some(0), is_suspended: true, ..self.decision.brake })
    }

    /// Whether the next decision needs a new sample of the changed memory.
    pub(crate) fn wants_sample(&self, now_ms: u64, load: &Load) -> bool {
        let portion_bytes = load.backlog.allowed_bytes() / 3;
        let is_stale =
            self.estimate.is_stale(load.work.memory_bytes, portion_bytes, self.cause(now_ms).is_some());
        is_stale && !self.is_booting(now_ms)
    }

    /// Records that the changed memory of this load would have `encoded_bytes` in a checkpoint.
    pub(crate) const fn sampled(&mut self, load: &Load, encoded_bytes: u64) {
        self.estimate.sampled(load.work.memory_bytes, encoded_bytes);
    }

    /// The guest's changes count from here on, because it was paused for a checkpoint or a snapshot.
    pub(crate) fn checkpoint_taken(&mut self) {
        self.estimate = Estimate::default();
    }

    /// Decides for a guest with this load. Without a load there is no log, or no quorum, that throttling could help.
    pub(crate) fn decide(&mut self, now_ms: u64, load: Option<Load>) -> Decision {
        if self.braked_ms.is_some() {
            self.unreported_ms += now_ms.saturating_sub(self.decided_ms);
        }
        self.decided_ms = now_ms;
        self.decision = match load {
            Some(load) if !self.is_booting(now_ms) => self.regulate(now_ms, load),
            _ => {
                self.braked_ms = None;
                self.suspended_ms = None;
                Decision::default()
            }
        };
        self.decision
    }

    fn regulate(&mut self, now_ms: u64, Load { backlog, work, awaits_saving }: Load) -> Decision {
        let window_bytes = backlog.allowed_bytes();
        let portion_bytes = window_bytes / 3;
        let unlogged_bytes = work.disk_bytes + self.estimate.encoded_bytes();
        let total_bytes = backlog.checkpoint_bytes + unlogged_bytes;
        // While the link has work, a later checkpoint arrives just as soon, and replaces several.
        let is_link_busy = backlog.checkpoint_bytes >= portion_bytes;
        let is_large = work.disk_bytes + work.memory_bytes >= CHANGED_BYTES_DUE;
        let is_checkpoint_due = !is_link_busy && (is_large || unlogged_bytes >= portion_bytes);
        self.is_draining = total_bytes >= if self.is_draining { portion_bytes } else { window_bytes };
        let rests = backlog.is_resting && self.suspended_ms.is_some();
        let must_wait = self.is_draining || rests || awaits_saving;
        let is_braked = must_wait || is_link_busy || backlog.is_resting;
        let is_suspended = must_wait || is_large || is_checkpoint_due;
        if is_braked || is_suspended || work.wants_reads {
            self.busy_ms = Some(now_ms);
        }
        self.braked_ms = is_braked.then(|| self.braked_ms.unwrap_or(now_ms));
        self.suspended_ms = is_suspended.then(|| self.suspended_ms.unwrap_or(now_ms));
        if self.braked_ms.is_some_and(|since_ms| now_ms >= since_ms + NOTICEABLE_MS) {
            let awaits_snapshots = backlog.is_resting || awaits_saving || backlog.snapshot_bytes > 0;
            let cause = if awaits_snapshots { ThrottleCause::Snapshots } else { ThrottleCause::Replication };
            self.shown = Some((cause, now_ms));
        }
        // Replication has stopped, and a guest that never runs would not even answer its operator.
        if self.suspended_ms.is_some_and(|since_ms| now_ms >= since_ms + SUSPENSION_MS_MAX) {
            return Decision::default();
        }
        let read_bytes = Some(if is_braked || is_suspended { 0 } else { portion_bytes });
        let input_bytes = Some(portion_bytes);
        Decision { brake: Brake { read_bytes, input_bytes, is_suspended }, is_checkpoint_due, is_link_busy }
    }

    /// See [`Decision::is_link_busy`].
    pub(crate) const fn is_link_busy(&self) -> bool {
        self.decision.is_link_busy
    }

    /// The longest time until the next decision. A guest changes megabytes in a few milliseconds.
    pub(crate) fn poll_ms(&self, now_ms: u64) -> u64 {
        let is_within = |at_ms: Option<u64>, span_ms| at_ms.is_some_and(|at_ms| now_ms < at_ms + span_ms);
        if is_within(self.busy_ms, UNATTENDED_POLL_MS) {
            BUSY_POLL_MS
        } else if is_within(self.output_ms, CLIENT_RECENT_MS) || is_within(self.busy_ms, CLIENT_RECENT_MS) {
            ATTENDED_POLL_MS
        } else {
            UNATTENDED_POLL_MS
        }
    }

    /// Why the guest is slowed down, or was a moment ago.
    pub(crate) fn cause(&self, now_ms: u64) -> Option<ThrottleCause> {
        let (cause, at_ms) = self.shown?;
        (now_ms < at_ms + THROTTLE_SHOWN_MS).then_some(cause)
    }

    /// Returns the time for which the guest was slowed down since the last call.
    pub(crate) fn take_braked_ms(&mut self) -> u64 {
        std::mem::take(&mut self.unreported_ms)
    }
}
