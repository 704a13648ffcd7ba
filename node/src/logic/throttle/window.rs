//! Measures how much of the log its quorum commits within the target delay, as a congestion window does for packets.
//!
//! The window is never assumed to hold for long. A link that was fast a moment ago may be shared now, and the first
//! burst would then keep all clients waiting.

use crate::limits::{
    BACKLOG_BYTES_MAX, BACKLOG_BYTES_MIN, BACKLOG_DELAY_MS, REST_MS_MAX, TAIL_BYTES_CALM, TAIL_BYTES_FULL,
};

/// A commit justifies a window of at most this many times its backlog. A shaped link passes short bursts at full speed.
const GROWTH_MAX: u64 = 16;

/// The delay of a commit with at most this backlog is due to the round trip and the sync, and not to the link's rate.
const SMALL_BYTES: u64 = 32 << 10;

/// The most time, in percent of its own, that the log leaves to snapshots.
const REST_PERCENT_MAX: u64 = 400;

/// The commit of one checkpoint.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Commit {
    pub(crate) appended_ms: u64,
    /// The uncommitted bytes when the checkpoint was appended, including its own.
    pub(crate) backlog_bytes: u64,
    /// When the oldest of those was appended. Most of them may have crossed the link before `appended_ms`.
    pub(crate) backlog_since_ms: u64,
}

#[derive(Debug, Default)]
pub(crate) struct CommitWindow {
    /// The best recent measurement, and its time.
    measured_bytes: u64,
    measured_ms: u64,
    /// The delays of the last small commits, newest first.
    small_delays_ms: [u64; 4],
    committed_ms: u64,
    /// The time until which the link is left to snapshots.
    rest_until_ms: u64,
}

/// The time that the log leaves to snapshots, in percent of its own. Snapshots yield the link to the log, but only they
/// shorten the tail that the replicas keep.
fn rest_percent(tail_bytes: u64) -> u64 {
    let excess = tail_bytes.saturating_sub(TAIL_BYTES_CALM);
    let room = TAIL_BYTES_FULL.saturating_sub(tail_bytes).max(1);
    (excess.saturating_mul(100) / room).min(REST_PERCENT_MAX)
}

impl CommitWindow {
    /// The delay to aim for. Throttling cannot shorten a slow sync or a long round trip, so it allows for those.
    fn target_ms(&self) -> u64 {
        BACKLOG_DELAY_MS.max(3 * self.small_delays_ms.into_iter().min().unwrap_or(0))
    }

    /// Records a commit. `tail_bytes` is the size of the log that the quorum keeps.
    pub(crate) fn committed(&mut self, now_ms: u64, commit: Commit, tail_bytes: u64) {
        let delay_ms = now_ms.saturating_sub(commit.backlog_since_ms).max(1);
        if commit.backlog_bytes <= SMALL_BYTES {
            self.small_delays_ms.rotate_right(1);
            self.small_delays_ms[0] = delay_ms;
        } else {
            let began_ms = commit.appended_ms.max(self.committed_ms);
            let share_ms = now_ms.saturating_sub(began_ms) * (100 + rest_percent(tail_bytes)) / 100;
            self.rest_until_ms = (self.rest_until_ms.max(began_ms) + share_ms).min(now_ms + REST_MS_MAX);
        }
        self.committed_ms = now_ms;
        let target_ms = self.target_ms();
        let bytes = (commit.backlog_bytes * target_ms / delay_ms).min(commit.backlog_bytes * GROWTH_MAX);
        if bytes >= self.measured_bytes || delay_ms > target_ms || now_ms >= self.measured_ms + 2 * target_ms
        {
            self.measured_bytes = bytes;
            self.measured_ms = now_ms;
        }
    }

    /// The bytes that may await their commit.
    pub(crate) fn bytes(&self, now_ms: u64, tail_bytes: u64) -> u64 {
        let is_recent = now_ms < self.measured_ms + 4 * self.target_ms();
        let measured_bytes = if is_recent { self.measured_bytes } else { 0 };
        (measured_bytes * 100 / (100 + rest_percent(tail_bytes))).clamp(BACKLOG_BYTES_MIN, BACKLOG_BYTES_MAX)
    }

    /// Whether the link is left to snapshots now.
    pub(crate) const fn is_resting(&self, now_ms: u64) -> bool {
        now_ms < self.rest_until_ms
    }
}
