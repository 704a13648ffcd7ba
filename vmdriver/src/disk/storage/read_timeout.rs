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
    shortened_until: Mutex<Option<Instant>>,
}

impl ReadTimeout {
    /// Creates a timeout with this normal length.
    pub(crate) const fn new(longest: Duration) -> Self {
        Self { longest, shortened_until: Mutex::new(None) }
    }

    /// Shortens the timeout to that of a successful fetch, until [`Self::relax`] or for [`HURRY_MAX`].
    pub(crate) fn shorten(&self, now: Instant) {
        *self.shortened_until.lock() = Some(now + HURRY_MAX);
    }

    /// Restores the normal timeout.
    pub(crate) fn relax(&self) {
        *self.shortened_until.lock() = None;
    }

    /// Whether a read that started at `since` has timed out.
    pub(crate) fn is_over(&self, since: Instant, now: Instant) -> bool {
        let shortened_until = *self.shortened_until.lock();
        let is_shortened = shortened_until.is_some_and(|until| now < until);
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
        timeout.relax();
        assert!(!timeout.is_over(start, after(600)));
        timeout.shorten(after(600));
        assert!(!timeout.is_over(after(600), after(600) + HURRY_MAX));
    }
}
