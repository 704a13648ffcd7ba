//! Rate limiting for the snapshots that a guest requests.

use std::time::Duration;

use super::SnapshotToken;
use crate::limits::{ASKED_GAP_MAX, ASKED_GAP_MIN, ASKED_GAP_SHARE};

/// Enforces a minimum gap between requested snapshots, so that a guest cannot keep itself and a host core busy with
/// nothing but snapshots. One snapshot serves all requests that arrive during the gap.
#[derive(Debug)]
pub struct AskedPace {
    gap_ms: u64,
    not_before_ms: u64,
    /// The newest request. A snapshot started with its token also serves all earlier ones.
    wanted: Option<SnapshotToken>,
    /// The token of the snapshot in progress.
    in_progress: Option<SnapshotToken>,
}

impl AskedPace {
    /// Creates a limiter for a VM with regular snapshots every `interval`.
    #[must_use]
    pub fn new(interval: Duration) -> Self {
        let gap = (interval / ASKED_GAP_SHARE).clamp(ASKED_GAP_MIN, ASKED_GAP_MAX);
        let gap_ms = u64::try_from(gap.as_millis()).unwrap_or(u64::MAX);
        Self { gap_ms, not_before_ms: 0, wanted: None, in_progress: None }
    }

    /// Records a request.
    pub fn ask(&mut self, token: SnapshotToken) {
        self.wanted = self.wanted.max(Some(token));
    }

    /// Returns the token of the snapshot to start now, if any. Call [`AskedPace::done`] afterwards.
    pub fn begin(&mut self, now_ms: u64) -> Option<SnapshotToken> {
        if self.in_progress.is_some() || now_ms < self.not_before_ms {
            return None;
        }
        self.in_progress = self.wanted.take();
        self.in_progress
    }

    /// Records that the started snapshot succeeded or failed.
    pub fn done(&mut self, now_ms: u64) {
        self.in_progress = None;
        self.not_before_ms = now_ms.saturating_add(self.gap_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: a guest that sent `{"ask":"snapshot"}` continuously got 13 snapshots per second and used a host
    /// core.
    #[test]
    fn continuous_requests_get_one_snapshot_per_gap() {
        let mut limiter = AskedPace::new(Duration::from_secs(1));
        let (mut begun, mut answered) = (Vec::new(), 0);
        for now_ms in 0..10_000 {
            limiter.ask(now_ms + 1);
            if let Some(token) = limiter.begin(now_ms) {
                // The snapshot covers all requests so far, and no older token is used again.
                assert_eq!(token, now_ms + 1);
                assert!(token > answered);
                answered = token;
                begun.push(now_ms);
                limiter.done(now_ms + 50);
            }
        }
        assert_eq!(begun.len(), 34, "one every 300 ms: {begun:?}");
        assert!(begun.windows(2).all(|pair| pair[1] - pair[0] == 300));
    }

    #[test]
    fn a_single_request_does_not_wait_and_concurrent_ones_share_a_snapshot() {
        let mut limiter = AskedPace::new(Duration::from_secs(1));
        limiter.ask(1);
        assert_eq!(limiter.begin(5_000), Some(1));
        // The snapshot in progress started before these requests.
        limiter.ask(2);
        limiter.ask(3);
        assert_eq!(limiter.begin(5_400), None);
        limiter.done(5_400);
        assert_eq!(limiter.begin(5_649), None);
        assert_eq!(limiter.begin(5_650), Some(3));
        limiter.done(5_700);
        assert_eq!(limiter.begin(9_000), None, "no request is pending");
    }

    #[test]
    fn the_gap_is_bounded_for_very_short_and_very_long_intervals() {
        assert_eq!(AskedPace::new(Duration::from_millis(20)).gap_ms, 50);
        assert_eq!(AskedPace::new(Duration::from_secs(3_600)).gap_ms, 1_000);
    }
}
