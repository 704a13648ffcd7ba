//! The node's two clocks. Only drivers read them; logic receives the time as an argument.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Milliseconds since 1970, for display and for records. The wall clock may jump, so failover never depends on it.
#[must_use]
pub fn wall_ms() -> u64 {
    millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

/// Milliseconds elapsed since `then`.
#[must_use]
pub fn since_ms(then: Instant) -> u64 {
    millis(then.elapsed())
}

/// A duration in milliseconds, saturating.
pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// A monotonic clock that counts from its creation.
#[derive(Debug, Clone, Copy)]
pub struct Monotonic {
    start: Instant,
}

impl Monotonic {
    /// A clock that reads 0 now.
    #[must_use]
    pub fn start() -> Self {
        Self { start: Instant::now() }
    }

    /// Milliseconds since its creation.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        since_ms(self.start)
    }
}
