//! A timeout that counts only the time during which this process was able to run.
//!
//! When the host stalls (suspend, swapping, CPU starvation), this process and the one that it waits for stall
//! together. A plain deadline would expire before the other could respond. Time is therefore counted in short steps,
//! and each step's contribution is capped.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// Maximum length of one wait.
pub(crate) const STEP: Duration = Duration::from_millis(250);

/// Maximum time counted between two checks: one step, and as much again for a busy host.
const COUNTED_MAX: Duration = Duration::from_millis(500);

/// The remaining time of a wait.
#[derive(Debug)]
pub(crate) struct ActiveTimeout {
    left: Cell<Duration>,
    checked: Cell<Instant>,
}

impl ActiveTimeout {
    /// Starts the timeout.
    pub(crate) fn new(timeout: Duration, now: Instant) -> Self {
        Self { left: Cell::new(timeout), checked: Cell::new(now) }
    }

    /// Returns the remaining time. Must be called at least once per [`STEP`].
    pub(crate) fn left(&self, now: Instant) -> Duration {
        let passed = now.saturating_duration_since(self.checked.replace(now)).min(COUNTED_MAX);
        self.left.set(self.left.get().saturating_sub(passed));
        self.left.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_stall_counts_as_one_short_step() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let timeout = ActiveTimeout::new(Duration::from_secs(10), start);
        assert_eq!(timeout.left(at(250)), Duration::from_millis(9_750));
        // A stall of one hour.
        assert_eq!(timeout.left(at(3_600_250)), Duration::from_millis(9_250));
        for step in 1..=37 {
            assert!(timeout.left(at(3_600_250 + step * 250)) > Duration::ZERO || step == 37);
        }
        assert_eq!(timeout.left(at(3_600_250 + 37 * 250)), Duration::ZERO);
        // An earlier instant counts as no elapsed time.
        assert_eq!(timeout.left(start), Duration::ZERO);
    }
}
