//! Small building blocks: task tracking, retry backoff and rate limiting.

pub(crate) mod backoff;
pub mod rate_limiter;
pub mod tasks;

use std::time::{SystemTime, UNIX_EPOCH};

/// Milliseconds since the Unix epoch.
pub fn wall_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
