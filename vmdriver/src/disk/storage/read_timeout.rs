//! The timeout of a guest read that waits for a missing chunk.
//!
//! A failed read is harmless: QEMU pauses the VM and retries the read on resume. However, QEMU completes a snapshot
//! pause only when no read is in flight, and the guest is already stopped meanwhile. The timeout is therefore
//! shortened before a pause, so that a read issued after the last check cannot prolong it.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::limits::{DISK_WAIT_MAX, HURRY_MAX};

/// The current read timeout.
#[derive(Debug)]
pub(crate) struct ReadTimeout {
    longest: Duration,
    shortened_from: Mutex<Option<Instant>>,
}

impl ReadTimeout {
    /// Creates a timeout with this normal length.
    pub(crate) const fn new(longest: Duration) -> Self {
        Self { longest, shortened_from: Mutex::new(None) }
    }

    /// Shortens the timeout to that of a successful fetch, from this time until [`Self::relax`] or for [`HURRY_MAX`].
    pub(crate) fn shorten(&self, from: Instant) {
        *self.shortened_from.lock() = Some(from);
    }

    /// Restores the normal timeout.
    pub(crate) fn relax(&self) {
        *self.shortened_from.lock() = None;
    }

    /// Whether a read that started at `since` has timed out.
    pub(crate) fn is_over(&self, since: Instant, now: Instant) -> bool {
        let shortened_from = *self.shortened_from.lock();
        let is_shortened = shortened_from.is_some_and(|from| (from..from + HURRY_MAX).contains(&now));
        let longest = if is_shortened { DISK_WAIT_MAX.min(self.longest) } else { self.longest };
        now.saturating_duration_since(since) >= longest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortened_timeout_ends_on_request_or_expiry() {
        let start = Instant::now();
        let after = |ms: u64| start + Duration::from_millis(ms);
        let timeout = ReadTimeout::new(Duration::from_secs(2));
        assert!(!timeout.is_over(start, after(1_999)) && timeout.is_over(start, after(2_000)));
        timeout.shorten(after(500));
        let short = DISK_WAIT_MAX.as_millis() as u64;
        assert!(timeout.is_over(start, after(500)) && !timeout.is_over(after(500), after(499 + short)));
        assert!(timeout.is_over(after(500), after(500 + short)));
        assert!(!timeout.is_over(start, after(499)));
        timeout.relax();
        assert!(!timeout.is_over(start, after(600)));
        timeout.shorten(after(600));
        assert!(!timeout.is_over(after(600), after(600) + HURRY_MAX));
    }
}
