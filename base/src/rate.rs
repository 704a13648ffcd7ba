//! Logic: a token bucket that limits a byte rate. The balance may go negative, and the caller then waits until it has
//! recovered.

use std::time::Duration;

/// The maximum burst, in seconds of the rate.
const BURST_SECONDS: u64 = 1;

/// A limit on bytes per second. Times are measured from any fixed instant and must not decrease.
#[derive(Debug, Clone)]
pub struct Bucket {
    rate_bytes: u64,
    /// The time up to which the rate has been used.
    paid_until: Duration,
}

impl Bucket {
    /// Creates a full bucket. A rate of zero counts as one byte per second.
    #[must_use]
    pub fn new(rate_bytes: u64, now: Duration) -> Self {
        Self {
            rate_bytes: rate_bytes.max(1),
            paid_until: now.saturating_sub(Duration::from_secs(BURST_SECONDS)),
        }
    }

    /// Takes `bytes` from the bucket, and returns how long to wait before continuing.
    pub fn take(&mut self, bytes: u64, now: Duration) -> Duration {
        let oldest = now.saturating_sub(Duration::from_secs(BURST_SECONDS));
        let seconds = bytes as f64 / self.rate_bytes as f64;
        // A duration that overflows is effectively infinite.
        let cost = Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX);
        self.paid_until = self.paid_until.max(oldest).saturating_add(cost);
        self.paid_until.saturating_sub(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const START: Duration = Duration::from_secs(1_000);

    #[test]
    fn a_second_is_free_and_then_the_rate_holds() {
        let mut bucket = Bucket::new(1_000, START);
        assert_eq!(bucket.take(1_000, START), Duration::ZERO);
        assert_eq!(bucket.take(500, START), Duration::from_millis(500));
        assert_eq!(bucket.take(0, START + Duration::from_millis(500)), Duration::ZERO);
        assert_eq!(bucket.take(0, START + Duration::from_secs(100)), Duration::ZERO);
        // A long idle period saves up at most one second.
        assert_eq!(bucket.take(3_000, START + Duration::from_secs(100)), Duration::from_secs(2));
    }

    #[test]
    fn nothing_overflows() {
        let mut bucket = Bucket::new(0, Duration::ZERO);
        bucket.take(u64::MAX, Duration::ZERO);
        bucket.take(u64::MAX, Duration::MAX);
        assert!(bucket.take(1, Duration::ZERO) > Duration::from_secs(1 << 40));
    }

    proptest! {
        /// A caller that waits as instructed stays within the rate plus the burst.
        #[test]
        fn waiting_as_instructed_keeps_to_the_rate(
            rate in 1_u64..1 << 30,
            parts in proptest::collection::vec((1_u64..1 << 20, 0_u64..50), 1..200),
        ) {
            let (mut bucket, mut now, mut taken) = (Bucket::new(rate, START), START, 0);
            for (bytes, work_ms) in parts {
                now += Duration::from_millis(work_ms);
                now += bucket.take(bytes, now);
                taken += bytes;
                let allowed = (now - START).as_secs_f64().mul_add(rate as f64, rate as f64 * BURST_SECONDS as f64);
                prop_assert!(taken as f64 <= allowed * 1.000_001 + 1.0, "{taken} of {allowed}");
            }
        }
    }
}
