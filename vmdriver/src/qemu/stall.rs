//! Logic: when to resume a VM that a disk I/O error has paused.
//!
//! QEMU pauses the VM on such an error and retries the request on resume, so the guest never sees the error. A failed
//! retry pauses the VM again.

use std::time::Duration;

use crate::limits::{IO_RETRY_MAX, IO_RETRY_MIN};

/// The backoff state. Times are relative to an arbitrary fixed instant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stall {
    /// When to resume the VM, if it is stalled.
    due: Option<Duration>,
    /// When it was last resumed, and after what delay.
    resumed_at: Option<Duration>,
    backoff: Duration,
}

impl Stall {
    /// The initial state, without errors.
    pub(crate) fn none() -> Self {
        Self { due: None, resumed_at: None, backoff: IO_RETRY_MIN }
    }

    /// Records that a disk error paused the VM.
    pub(crate) fn stopped(&mut self, now: Duration) {
        if self.due.is_some() {
            // Several requests can fail together; only the first counts.
            return;
        }
        let is_new = self.resumed_at.is_none_or(|at| now.saturating_sub(at) > 2 * IO_RETRY_MAX);
        self.backoff = if is_new { IO_RETRY_MIN } else { (2 * self.backoff).min(IO_RETRY_MAX) };
        self.due = Some(now + self.backoff);
    }

    /// Whether a disk error has paused the VM.
    pub(crate) fn is_stalled(&self) -> bool {
        self.due.is_some()
    }

    /// Whether it is time to resume.
    pub(crate) fn is_due(&self, now: Duration) -> bool {
        self.due.is_some_and(|due| now >= due)
    }

    /// Records that the VM was resumed.
    pub(crate) fn resumed(&mut self, now: Duration) {
        self.due = None;
        self.resumed_at = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_grows_with_failures_and_resets_after_success() {
        let mut stall = Stall::none();
        let mut now = Duration::ZERO;
        let mut backoffs = Vec::new();
        for _ in 0..8 {
            stall.stopped(now);
            stall.stopped(now + Duration::from_millis(1));
            assert!(stall.is_stalled() && !stall.is_due(now));
            let begun = now;
            while !stall.is_due(now) {
                now += Duration::from_millis(250);
            }
            backoffs.push((now - begun).as_millis());
            stall.resumed(now);
            assert!(!stall.is_stalled());
            now += Duration::from_secs(2);
        }
        assert_eq!(backoffs, [250, 500, 1_000, 2_000, 4_000, 5_000, 5_000, 5_000]);
        now += 3 * IO_RETRY_MAX;
        stall.stopped(now);
        assert!(stall.is_due(now + IO_RETRY_MIN));
    }
}
