//! Small building blocks: task tracking, retry backoff and rate limiting.

pub(crate) mod backoff;
pub(crate) mod rate_limiter;
pub(crate) mod tasks;
