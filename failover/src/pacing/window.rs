//! Limits the snapshots that are on their way to the peers, as a congestion window limits packets.
//!
//! A page that changes twice between two snapshots is sent once, so fewer snapshots need less of a saturated link,
//! while a queue of them only adds to the lag.

use std::collections::VecDeque;

use crate::limits::{PACE_HOLD_MS_MAX, PACE_PENDING_MAX, PACE_QUEUE_MS, PACE_WINDOW_MIN};

#[derive(Debug, Default)]
pub(super) struct Window {
    /// The snapshots that are not durable yet, oldest first: number and time of the commit.
    pending: VecDeque<(u64, u64)>,
    /// When recent snapshots were found to be durable, oldest first.
    arrivals_ms: VecDeque<u64>,
    sent_ms: u64,
}

impl Window {
    pub(super) fn sent(&mut self, now_ms: u64, seq: u64) {
        if self.pending.len() < PACE_PENDING_MAX {
            self.pending.push_back((seq, now_ms));
        }
        self.sent_ms = now_ms;
    }

    pub(super) fn observe(&mut self, now_ms: u64, durable_seq: Option<u64>) {
        // With too few peers there is nothing to wait for, and local snapshots still survive a crash of the VM.
        let Some(durable_seq) = durable_seq else { return self.pending.clear() };
        let arrived = self.pending.partition_point(|(seq, _)| *seq <= durable_seq);
        self.arrivals_ms.extend(self.pending.drain(..arrived).map(|_| now_ms));
        let old = self.arrivals_ms.partition_point(|at_ms| at_ms + PACE_QUEUE_MS <= now_ms);
        self.arrivals_ms.drain(..old);
    }

    /// Whether the next snapshot must wait. The window is what has arrived in the last [`PACE_QUEUE_MS`], so it grows
    /// for as long as a snapshot arrives sooner than that. While nothing arrives, each wait is twice the last.
    pub(super) fn is_full(&self, now_ms: u64) -> bool {
        let Some((_, oldest_ms)) = self.pending.front() else { return false };
        let hold_ms = self.sent_ms.saturating_sub(*oldest_ms).clamp(PACE_QUEUE_MS, PACE_HOLD_MS_MAX);
        self.pending.len() >= self.arrivals_ms.len().max(PACE_WINDOW_MIN) && now_ms < self.sent_ms + hold_ms
    }
}
