//! Logic: a token bucket.

/// Allows a burst of events, and a sustained rate per minute.
#[derive(Debug, Clone, Copy)]
pub struct RateLimiter {
    per_minute: u64,
    burst: u64,
    /// Remaining tokens, in units of 1/60,000.
    left: u64,
    at_ms: u64,
}

const ONE: u64 = 60_000;

impl RateLimiter {
    /// Creates a full bucket.
    pub fn new(burst: u64, per_minute: u64, now_ms: u64) -> Self {
        Self { per_minute, burst, left: burst * ONE, at_ms: now_ms }
    }

    /// Takes a token. Returns false if none is available.
    pub fn take(&mut self, now_ms: u64) -> bool {
        let since_ms = now_ms.saturating_sub(self.at_ms);
        self.left = self.left.saturating_add(since_ms.saturating_mul(self.per_minute)).min(self.burst * ONE);
        self.at_ms = self.at_ms.max(now_ms);
        let may = self.left >= ONE;
        if may {
            self.left -= ONE;
        }
        may
    }

    /// Whether the bucket is full, and therefore equivalent to a new one.
    pub(crate) fn is_full(&self, now_ms: u64) -> bool {
        let since_ms = now_ms.saturating_sub(self.at_ms);
        self.left.saturating_add(since_ms.saturating_mul(self.per_minute)) >= self.burst * ONE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_passes_and_then_the_sustained_rate() {
        let mut limiter = RateLimiter::new(4, 6, 1_000);
        assert_eq!((0..10).filter(|_| limiter.take(1_000)).count(), 4);
        assert!(!limiter.is_full(1_000));
        let hour = (0..3_600).filter(|second| limiter.take(1_000 + second * 1_000)).count();
        assert_eq!(hour, 6 * 60 - 1);
        assert!(limiter.is_full(10_000_000) && limiter.take(10_000_000));
        assert!(limiter.take(0), "a clock that goes back removes no tokens");
    }
}
