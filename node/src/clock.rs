//! The node's two clocks. Only drivers read them; logic receives the time as an argument.

use std::ffi::OsString;
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio::time::{Interval, MissedTickBehavior};

/// Milliseconds since 1970, for display and for records. The wall clock may jump, so failover never depends on it.
#[must_use]
pub fn wall_ms() -> u64 {
    millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()).saturating_add(test_offset_ms())
}

/// The time by which a test has advanced the wall clock: the length of a sparse file, in seconds. A release build
/// ignores the variable that names the file.
fn test_offset_ms() -> u64 {
    static FILE: LazyLock<Option<OsString>> = LazyLock::new(|| std::env::var_os("SUSTAIN_TEST_CLOCK_FILE"));
    if !cfg!(debug_assertions) {
        return 0;
    }
    let metadata = FILE.as_ref().and_then(|path| std::fs::metadata(path).ok());
    metadata.map_or(0, |metadata| metadata.len().saturating_mul(1_000))
}

/// Milliseconds since the host booted. Unlike [`Instant`], this clock runs while the host is suspended.
pub(crate) fn boot_ms() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    now.tv_sec.unsigned_abs() * 1_000 + now.tv_nsec.unsigned_abs() / 1_000_000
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

/// A timer that fires at once, and then together with all others whose period it divides. The node thus wakes as often
/// for twenty services as for one.
pub(crate) fn shared_ticks(period: Duration) -> Interval {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    let mut ticks = tokio::time::interval_at((*ORIGIN).into(), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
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

/// A duration in one unit, for sentences.
pub(crate) fn duration(ms: u64) -> String {
    sustain_proto::Span(ms).to_string()
}
