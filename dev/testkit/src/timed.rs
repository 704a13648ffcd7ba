//! Bounds on real time. A tight bound holds only on a quiet machine, so only `make test-timed` and
//! `make test-sites` enforce it. Other runs take the same steps, and fail only if a client stalls.

use std::time::Duration;

/// A wait of this length is a stall even on a slow and busy machine.
const STALL: Duration = Duration::from_secs(30);

/// Whether this run enforces tight times and rates.
pub fn is_timed() -> bool {
    std::env::var_os("SUSTAIN_TIMED").is_some_and(|value| !value.is_empty())
}

/// The bound that this run enforces on something that takes at most `tight` on a quiet machine.
pub fn time_max(tight: Duration) -> Duration {
    if is_timed() { tight } else { tight.max(STALL) }
}
