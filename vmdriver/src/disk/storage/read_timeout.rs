//! The timeout of a guest read that waits for a missing chunk.
//!
//! A failed read is harmless: QEMU pauses the VM and retries the read on resume. However, QEMU completes a snapshot
//! pause only when no read is in flight, and the guest is already stopped meanwhile. The timeout is therefore
//! shortened before a pause, so that a read issued after the last check cannot prolong it.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::limits::{DISK_WAIT_MAX, HURRY_MAX};

/// The current read timeout.
#[derive(Debug)]
pub(crate) struct ReadPatience {
    longest: Duration,
    hurried_until: Mutex<Option<Instant>>,
}

impl ReadPatience {
    /// Creates a timeout with this normal length.
    pub(crate) const fn new(longest: Duration) -> Self {
        Self { longest, hurried_until: Mutex::new(None) }
    }

    /// Shortens the timeout to that of a successful fetch, until [`Self::relax`] or for [`HURRY_MAX`].
    pub(crate) fn hurry(&self, now: Instant) {
        *self.hurried_until.lock().unwrap_or_else(PoisonError::into_inner) = Some(now + HURRY_MAX);
    }

    /// Restores the normal timeout.
    pub(crate) fn relax(&self) {
        *self.hurried_until.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Whether a read that started at `since` has timed out.
    pub(crate) fn is_over(&self, since: Instant, now: Instant) -> bool {
        let hurried_until = *self.hurried_until.lock().unwrap_or_else(PoisonError::into_inner);
        let is_hurried = hurried_until.is_some_and(|until| now < until);
        let longest = if is_hurried { DISK_WAIT_MAX.min(self.longest) } else { self.longest };
        now.saturating_duration_since(since) >= longest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_are_hurried_for_a_while_and_patient_again_when_told_or_forgotten() {
        let start = Instant::now();
        let after = |ms: u64| start + Duration::from_millis(ms);
        let patience = ReadPatience::new(Duration::from_secs(2));
        assert!(!patience.is_over(start, after(1_999)) && patience.is_over(start, after(2_000)));
        patience.hurry(after(500));
        let short = DISK_WAIT_MAX.as_millis() as u64;
        assert!(patience.is_over(start, after(500)) && !patience.is_over(after(500), after(499 + short)));
        assert!(patience.is_over(after(500), after(500 + short)));
        patience.relax();
        assert!(!patience.is_over(start, after(600)));
        patience.hurry(after(600));
        assert!(!patience.is_over(after(600), after(600) + HURRY_MAX));
    }
}
