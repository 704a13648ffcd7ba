//! Estimates the size of the next checkpoint.
//!
//! The number of changed pages says little: a request rewrites a few bytes in each of hundreds, which cost the log
//! almost nothing. A checkpoint would tell, but the guest then faults on all of those pages again. So the estimate
//! comes from a sample of the pages. The guest can also fill pages that it has changed before, as it does with a huge
//! page that it has cleared, so a sample ages with the guest's processor time as well.

use sustain_log::limits::PAGE_BYTES;
use sustain_proto::{ThrottleSetting, Work};

use crate::limits::{
    REREAD_MS, UNSAMPLED_CPU_MS, UNSCANNED_BYTES_FREE, UNSCANNED_BYTES_MAX, UNSCANNED_BYTES_THROTTLED,
};

/// How to take a sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sampling {
    /// Find the changed pages anew.
    Scan,
    /// Read the pages of the last sample again.
    Reread,
}

/// What a sample says about the changed memory.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sample {
    /// Its size in a checkpoint.
    pub encoded_bytes: u64,
    /// The chunks over which it is spread.
    pub chunks: u64,
}

#[derive(Debug, Default)]
pub(super) struct Estimate {
    /// The changed memory at the last scan.
    scanned_bytes: u64,
    sample: Sample,
    /// The time of the last sample, and the guest's processor time then.
    sampled_ms: u64,
    cpu_ms: u64,
}

impl Estimate {
    /// The sample that is needed to tell whether the changed memory exceeds `room_bytes` in a checkpoint, after the
    /// guest has had this throttle setting.
    pub(super) fn sampling(
        &self,
        now_ms: u64,
        work: &Work,
        room_bytes: u64,
        setting: ThrottleSetting,
    ) -> Option<Sampling> {
        let unscanned_bytes = work.memory_bytes.saturating_sub(self.scanned_bytes);
        let step_bytes = if setting.is_tight { UNSCANNED_BYTES_THROTTLED } else { UNSCANNED_BYTES_FREE };
        let is_urgent = setting.is_tight && !setting.is_suspended && now_ms >= self.sampled_ms + REREAD_MS;
        let scan_bytes =
            room_bytes.saturating_sub(self.encoded_bytes()).clamp(step_bytes, UNSCANNED_BYTES_MAX);
        if work.memory_bytes < room_bytes {
            None
        } else if unscanned_bytes >= scan_bytes {
            Some(Sampling::Scan)
        } else if self.scanned_bytes > 0 && (is_urgent || work.cpu_ms >= self.cpu_ms + UNSAMPLED_CPU_MS) {
            Some(Sampling::Reread)
        } else {
            None
        }
    }

    pub(super) fn sampled(&mut self, now_ms: u64, sampling: Sampling, work: &Work, sample: Sample) {
        if sampling == Sampling::Scan {
            self.scanned_bytes = work.memory_bytes;
        }
        self.sample = sample;
        self.sampled_ms = now_ms;
        self.cpu_ms = work.cpu_ms;
    }

    pub(super) const fn encoded_bytes(&self) -> u64 {
        self.sample.encoded_bytes
    }

    /// The most chunks that this work can have changed. Each page that no scan has seen may be in a chunk of its own.
    pub(super) const fn chunks(&self, work: &Work) -> u64 {
        let unseen_bytes = work.memory_bytes.saturating_sub(self.scanned_bytes) + work.disk_bytes;
        self.sample.chunks + unseen_bytes / PAGE_BYTES as u64
    }
}
