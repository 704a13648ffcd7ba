//! Adapts the failure timeout to heartbeat jitter, so that a lossy network or a loaded machine gets more time.
//!
//! A fixed timeout is either slow everywhere or causes false alarms somewhere. Accrual detectors (Hayashibara et al.,
//! The φ accrual failure detector, SRDS 2004) use the distribution of observed intervals. This module uses the
//! largest recent gap instead: it needs no model, and one delay counts until it leaves the window.

use std::collections::VecDeque;

/// Number of heartbeats in the window: 20 s at the default interval.
const WINDOW: usize = 100;

/// A primary is suspected after a silence of this many times the largest gap.
const FACTOR: u64 = 2;

/// The maximum factor by which a timeout is extended.
const STRETCH_MAX: u64 = 4;

/// The gaps between the recent heartbeats of one primary.
#[derive(Debug, Default)]
pub(crate) struct Jitter(VecDeque<u64>);

impl Jitter {
    /// Resets the window for a new primary.
    pub(crate) fn forget(&mut self) {
        self.0.clear();
    }

    pub(crate) fn add(&mut self, gap_ms: u64) {
        if self.0.len() == WINDOW {
            self.0.pop_front();
        }
        self.0.push_back(gap_ms);
    }

    /// Scales `wait_ms` by the factor by which jitter extends the configured timeout `suspect_ms`.
    pub(crate) fn stretch(&self, wait_ms: u64, suspect_ms: u64) -> u64 {
        let greatest_ms = self.0.iter().max().copied().unwrap_or(0);
        let timeout_ms =
            greatest_ms.saturating_mul(FACTOR).clamp(suspect_ms, suspect_ms.saturating_mul(STRETCH_MAX));
        wait_ms.saturating_mul(timeout_ms) / suspect_ms.max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_heartbeats_extend_timeouts_temporarily() {
        let mut jitter = Jitter::default();
        assert_eq!(jitter.stretch(700, 1_200), 700);
        (0..50).for_each(|_| jitter.add(210));
        assert_eq!(jitter.stretch(1_200, 1_200), 1_200, "regular heartbeats change nothing");
        jitter.add(900);
        assert_eq!((jitter.stretch(1_200, 1_200), jitter.stretch(600, 1_200)), (1_800, 900));
        jitter.add(60_000);
        assert_eq!(jitter.stretch(1_200, 1_200), 4_800, "the extension is capped");
        (0..WINDOW).for_each(|_| jitter.add(210));
        assert_eq!(jitter.stretch(1_200, 1_200), 1_200, "the gap has left the window");
    }
}
