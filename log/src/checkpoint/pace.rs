//! Logic: decides when waiting output starts a checkpoint.
//!
//! A checkpoint takes processor time from the guest. If the guest has no use for that time, the checkpoint begins at
//! once. Otherwise the guest runs first, so that its other work advances and more output shares the checkpoint.

use std::time::Duration;

/// While the guest is busy, it runs this many times as long as the last checkpoint took. A longer rest leaves it
/// idle, because a client may be waiting for a lock that another releases only after it has been answered.
const REST_FACTOR: u32 = 2;

/// The longest wait for more output. A guest that rewrites tens of megabytes needs this long to get work done.
const REST_MAX: Duration = Duration::from_millis(400);

/// A checkpoint that takes longer than this has megabytes of pages. The excess counts twice, because every standby
/// replays those pages and the guest faults on them again.
const SMALL_COST: Duration = Duration::from_millis(30);

/// The pace of one VM's checkpoints. Times are those of any monotonic clock.
#[derive(Debug, Clone, Copy, Default)]
pub struct CheckpointPace {
    ended: Duration,
    /// The lesser of the last two checkpoints' durations, and the last one's.
    costs: (Duration, Duration),
    retry: Duration,
}

impl CheckpointPace {
    /// When the next checkpoint may begin. `is_busy`: the guest has work, such as a request that it has not answered.
    #[must_use]
    pub fn due(&self, is_busy: bool) -> Duration {
        let cost = self.costs.0 + self.costs.0.saturating_sub(SMALL_COST);
        let rest = if is_busy { (cost * REST_FACTOR).min(REST_MAX) } else { Duration::ZERO };
        self.retry.max(self.ended + rest)
    }

    /// Records a checkpoint.
    pub fn taken(&mut self, begun: Duration, ended: Duration) {
        let cost = ended.saturating_sub(begun);
        (self.ended, self.costs) = (ended, (cost.min(self.costs.1), cost));
    }

    /// No checkpoint begins before this time, because the last one failed.
    pub const fn failed(&mut self, retry: Duration) {
        self.retry = retry;
    }
}
