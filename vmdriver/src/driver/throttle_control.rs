//! The means by which the primary of a synchronous service slows down a guest that outruns its replication.

use std::time::Duration;

use sustain_proto::{CpuTimes, ThrottleSetting, Work};

/// Some of the pages of memory that a guest has written since the last snapshot. They may be torn.
#[derive(Debug, Default)]
pub struct MemorySample {
    /// The number of written pages for which each sampled one stands.
    pub weight: u64,
    /// The offsets and contents of the sampled pages.
    pub pages: Vec<(u64, Vec<u8>)>,
    /// The number of chunks that have written pages.
    pub chunks: u64,
}

/// Measures and limits the rate at which a guest changes its state.
pub trait ThrottleControl {
    /// Looks at the guest without pausing it, and admits further reads. Reads are not limited any more if the next look
    /// takes a second.
    fn look(&mut self) -> Work;

    /// Samples the written pages, without a pause and without protecting them again. None unless the kernel tracks
    /// them. Without `rescans`, the call only reads the pages of the previous sample again, which is faster.
    fn sample(&mut self, rescans: bool) -> Option<MemorySample>;

    /// Reads the times of the virtual processors. They stay zero on a kernel that does not count them.
    fn cpu_times(&self) -> CpuTimes;

    /// Returns the time for which the guest was paused, suspended or paced since the last call.
    fn take_held_time(&mut self) -> Duration;

    /// Applies a throttle setting. Any other operation on the VM may end a suspension, until this is called again.
    fn apply(&mut self, setting: ThrottleSetting);
}
