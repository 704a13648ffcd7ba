//! Decides when a guest that cannot be told to sync has had the time to write its cache back by itself.

/// Linux writes its cache back within 35 s by default.
const WRITE_BACK_MS: u64 = 40_000;

/// A throttled guest gets this many times as long. It must not wait forever, because the wait is what throttles it.
const THROTTLED_FACTOR: u64 = 8;

/// The most that counts between two calls. After a longer time, the guest may have been paused.
const STEP_MS_MAX: u64 = 500;

#[derive(Debug, Default)]
pub struct WriteBackWait {
    looked_ms: u64,
    /// The time so far, in milliseconds of a throttled guest.
    waited: u64,
}

impl WriteBackWait {
    /// Counts the time since the last call, which must be made only while the guest runs.
    pub fn is_over(&mut self, now_ms: u64, is_throttled: bool) -> bool {
        let step_ms = now_ms.saturating_sub(self.looked_ms).min(STEP_MS_MAX);
        self.looked_ms = now_ms;
        self.waited += if is_throttled { step_ms } else { step_ms * THROTTLED_FACTOR };
        self.waited >= WRITE_BACK_MS * THROTTLED_FACTOR
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_does_not_count_and_a_throttle_counts_little() {
        let end_ms = |is_throttled| {
            let mut wait = WriteBackWait::default();
            (0..).step_by(100).find(|now_ms| wait.is_over(*now_ms, is_throttled))
        };
        assert_eq!([end_ms(false), end_ms(true)], [Some(40_000), Some(320_000)]);
        assert!(!WriteBackWait::default().is_over(3_600_000, false));
    }
}
