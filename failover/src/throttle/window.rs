//! Measures how much of the log its quorum commits within the target delay, as a congestion window does for packets.
//!
//! The window is never assumed to hold for long. A link that was fast a moment ago may be shared now, and the first
//! burst would then keep all clients waiting.

use crate::limits::{
    BACKLOG_BYTES_MAX, BACKLOG_BYTES_MIN, BACKLOG_DELAY_MS, TAIL_BYTES_CALM, TAIL_BYTES_FULL,
};

/// A commit justifies a window of at most this many times its backlog. A shaped link passes short bursts at full speed.
const GROWTH_MAX: u64 = 16;

/// The delay of a commit with at most this backlog is due to the round trip and the sync, and not to the link's rate.
const SMALL_BYTES: u64 = 32 << 10;

/// The least that a link is assumed to carry in the target delay: 4.5 Mbit/s. The smallest window is larger.
const CARRIED_BYTES_MIN: u64 = 560 * BACKLOG_DELAY_MS;

/// The most time, in percent of its own, that the log leaves to snapshots.
const REST_PERCENT_MAX: u64 = 400;

/// How long a measurement stands against worse ones, and how long it is used at all, in target delays.
const BEST_TARGETS: u64 = 3;
const RECENT_TARGETS: u64 = 8;

/// The commit of one checkpoint.
#[derive(Debug, Clone, Copy)]
pub struct Commit {
    /// The uncommitted bytes when the checkpoint was appended, including its own.
    pub backlog_bytes: u64,
    /// When the link began to carry the oldest of those.
    pub backlog_since_ms: u64,
}

#[derive(Debug, Default)]
pub struct CommitWindow {
    /// The best recent measurement, and its time.
    measured_bytes: u64,
    measured_ms: u64,
    /// The delays of the last small commits, newest first.
    small_delays_ms: [u64; 4],
    /// When the link began to carry the oldest uncommitted checkpoint.
    sending_since_ms: u64,
    /// When the log's share of the link will have carried all checkpoints, if snapshots need the rest.
    shared_until_ms: u64,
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

    /// Records a checkpoint behind `earlier_bytes` of uncommitted ones. `tail_bytes` is the size of the log that the
    /// quorum keeps.
    pub fn appended(&mut self, now_ms: u64, bytes: u64, earlier_bytes: u64, tail_bytes: u64) -> Commit {
        if earlier_bytes == 0 {
            self.sending_since_ms = now_ms;
        }
        if rest_percent(tail_bytes) > 0 {
            let share_ms = bytes * self.target_ms() / self.share_bytes(now_ms, tail_bytes);
            let latest_ms = now_ms + RECENT_TARGETS * self.target_ms();
            self.shared_until_ms = (self.shared_until_ms.max(now_ms) + share_ms).min(latest_ms);
        }
        Commit { backlog_bytes: earlier_bytes + bytes, backlog_since_ms: self.sending_since_ms }
    }

    pub fn committed(&mut self, now_ms: u64, commit: Commit) {
        let delay_ms = now_ms.saturating_sub(commit.backlog_since_ms).max(1);
        if commit.backlog_bytes <= SMALL_BYTES {
            self.small_delays_ms.rotate_right(1);
            self.small_delays_ms[0] = delay_ms;
        }
        self.sending_since_ms = now_ms;
        let target_ms = self.target_ms();
        let bytes = (commit.backlog_bytes * target_ms / delay_ms).min(commit.backlog_bytes * GROWTH_MAX);
        let is_outdated = delay_ms > target_ms || now_ms >= self.measured_ms + BEST_TARGETS * target_ms;
        if bytes >= self.measured_bytes || is_outdated {
            self.measured_bytes = bytes;
            self.measured_ms = now_ms;
        }
    }

    /// The bytes that may await their commit.
    pub fn bytes(&self, now_ms: u64) -> u64 {
        self.carried_bytes(now_ms).max(BACKLOG_BYTES_MIN)
    }

    /// The bytes that the link carries in the target delay.
    pub fn carried_bytes(&self, now_ms: u64) -> u64 {
        let is_recent = now_ms < self.measured_ms + RECENT_TARGETS * self.target_ms();
        let measured_bytes = if is_recent { self.measured_bytes } else { 0 };
        measured_bytes.clamp(CARRIED_BYTES_MIN, BACKLOG_BYTES_MAX)
    }

    /// The part of the carried bytes that snapshots leave to the log.
    fn share_bytes(&self, now_ms: u64, tail_bytes: u64) -> u64 {
        self.carried_bytes(now_ms) * 100 / (100 + rest_percent(tail_bytes))
    }

    /// Estimates how much of the oldest uncommitted checkpoint, which has this size, has crossed the link. The backlog
    /// thus shrinks steadily, and not in one step at each commit.
    pub fn sent_bytes(&self, now_ms: u64, oldest_bytes: u64) -> u64 {
        let elapsed_ms = now_ms.saturating_sub(self.sending_since_ms);
        (self.carried_bytes(now_ms).saturating_mul(elapsed_ms) / self.target_ms()).min(oldest_bytes)
    }

    /// The bytes by which the log is ahead of its share of the link.
    pub fn ahead_bytes(&self, now_ms: u64, tail_bytes: u64) -> u64 {
        self.shared_until_ms.saturating_sub(now_ms) * self.share_bytes(now_ms, tail_bytes) / self.target_ms()
    }
}
