//! Estimates the size of the next checkpoint.
//!
//! The number of changed pages says little: a request rewrites a few bytes in each of hundreds, which cost the log
//! almost nothing. A checkpoint would tell, but the guest then faults on all of those pages again. So the estimate
//! comes from a sample of the pages, which is taken whenever enough further ones have changed.

use crate::limits::UNSAMPLED_BYTES_MIN;

#[derive(Debug, Default)]
pub(super) struct Estimate {
    /// The changed memory at the last sample, and its size in a checkpoint.
    sampled_bytes: u64,
    encoded_bytes: u64,
}

impl Estimate {
    /// Whether to take a sample. `is_throttled` asks for one sooner, because the changes are then likely to be costly.
    pub(super) fn is_stale(&self, memory_bytes: u64, portion_bytes: u64, is_throttled: bool) -> bool {
        let step_bytes = if is_throttled { portion_bytes } else { portion_bytes.max(UNSAMPLED_BYTES_MIN) };
        memory_bytes.saturating_sub(self.sampled_bytes) >= step_bytes
    }

    pub(super) const fn sampled(&mut self, memory_bytes: u64, encoded_bytes: u64) {
        self.sampled_bytes = memory_bytes;
        self.encoded_bytes = encoded_bytes;
    }

    pub(super) const fn encoded_bytes(&self) -> u64 {
        self.encoded_bytes
    }
}
