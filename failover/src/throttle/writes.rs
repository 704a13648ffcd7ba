//! Bounds the backlog in disk mode. The guest is never suspended; its writes to the disk wait instead.

use std::time::Duration;

use sustain_proto::DiskChange;
use sustain_proto::limits::DELTA_CHUNKS_MAX;

use super::{Backlog, Decision, NOTICEABLE_MS, Throttle, ThrottleCause};
use crate::limits::{
    COPIED_BYTES_MAX, DISK_COPIED_BYTES_MAX, TAIL_BYTES_FULL, WRITE_GRANT_BYTES_MIN, WRITE_PAUSE_MICROS,
};

/// The most data between two cuts. If each block is in a chunk of its own, a replay needs 16 times as much memory.
const DATA_BYTES_MAX: u64 = 2 << 20;

/// The same while the guest writes whole chunks. A cut divides the chunks that are being written, which are then not
/// sealed.
const BULK_BYTES_MAX: u64 = 4 << 20;

/// The most zeroed blocks between two cuts. They cost the link almost nothing, but must fit into the checkpoint.
const ZERO_BYTES_MAX: u64 = 8 << 20;

/// The same if a cut lists them as ranges.
const ZERO_RANGES_BYTES_MAX: u64 = 256 << 20;

/// A quota is granted in this many parts, so that concurrent requests take turns.
const GRANTS: u64 = 8;

/// The changes to the disk that have been admitted since the last cut began.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Writes {
    data_bytes: u64,
    zero_bytes: u64,
}

/// The changes to the disk that are admitted between two cuts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WriteQuota {
    pub data_bytes: u64,
    zero_bytes: u64,
    /// How long each grant waits.
    pub pause: Duration,
}

/// The pause before each grant. It grows without bound between half of a limit and all of it, so that writes slow down
/// to the rate at which snapshots are stored, instead of stopping until the next one is.
fn pause_at(bytes: u64, bytes_max: u64) -> Duration {
    let excess_bytes = bytes.saturating_sub(bytes_max / 2);
    let room_bytes = bytes_max.saturating_sub(bytes).max(1);
    Duration::from_micros(WRITE_PAUSE_MICROS.saturating_mul(excess_bytes) / room_bytes)
}

impl WriteQuota {
    /// What remains after these writes.
    pub const fn less(self, writes: Writes) -> Self {
        Self {
            data_bytes: self.data_bytes.saturating_sub(writes.data_bytes),
            zero_bytes: self.zero_bytes.saturating_sub(writes.zero_bytes),
            pause: self.pause,
        }
    }
}

impl Writes {
    /// The next part of a quota, or none if that is used up.
    pub fn next_grant(&self, change: DiskChange, quota: WriteQuota) -> Option<u64> {
        let (used, allowed) = match change {
            DiskChange::Data => (self.data_bytes, quota.data_bytes),
            DiskChange::Zeros => (self.zero_bytes, quota.zero_bytes),
        };
        let is_paced = change == DiskChange::Data && !quota.pause.is_zero();
        let bytes = if is_paced { 0 } else { allowed / GRANTS };
        (used < allowed).then_some(bytes.max(WRITE_GRANT_BYTES_MIN))
    }

    pub const fn add(&mut self, change: DiskChange, bytes: u64) {
        match change {
            DiskChange::Data => self.data_bytes += bytes,
            DiskChange::Zeros => self.zero_bytes += bytes,
        }
    }
}

/// The inputs of a decision in disk mode.
#[derive(Debug, Clone, Copy, Default)]
pub struct WriteLoad {
    pub backlog: Backlog,
    pub writes: Writes,
    /// Further changes would not fit into memory before the snapshot that is being written is stored.
    pub awaits_saving: bool,
    /// Cuts carry the guest's memory too, as fast as the link allows.
    pub sends_memory: bool,
    /// The next cut lists zeroed blocks as ranges.
    pub has_ranges: bool,
    /// Recent cuts have sealed whole chunks.
    pub is_bulk: bool,
    /// The chunks of the newest delta while a rebase runs that must rewrite many of them, and otherwise 0.
    pub rebasing_chunks: u64,
    /// The busy services that share the voters' memory. Zero counts as one.
    pub sharers: u64,
}

impl Throttle {
    /// Returns what the guest may write, and whether a cut is due. It takes the place of [`Throttle::decide`].
    pub fn decide_writes(&mut self, now_ms: u64, load: WriteLoad) -> (WriteQuota, bool) {
        let WriteLoad {
            backlog,
            writes,
            awaits_saving,
            sends_memory,
            has_ranges,
            is_bulk,
            rebasing_chunks,
            sharers,
        } = load;
        self.count_throttled_time(now_ms);
        self.decision = Decision::default();
        self.suspended_ms = None;
        let zero_bytes = if has_ranges { ZERO_RANGES_BYTES_MAX } else { ZERO_BYTES_MAX };
        let copied_bytes_max =
            if sends_memory { COPIED_BYTES_MAX } else { DISK_COPIED_BYTES_MAX / sharers.max(1) };
        // Snapshots do not compete with sealed chunks for the link, so only the pause limits them in the logs.
        let tail_bytes = if is_bulk { backlog.tail_bytes } else { 0 };
        let is_full =
            awaits_saving || backlog.copied_bytes >= copied_bytes_max || tail_bytes >= TAIL_BYTES_FULL;
        // Writes fill a delta faster than a rebase rewrites the chunks of scattered ones. The snapshot that finds
        // the delta full must write a base itself, and all writes would wait for that.
        let delta_chunks = rebasing_chunks.min(DELTA_CHUNKS_MAX / 32 * 31);
        let pause = pause_at(backlog.copied_bytes, copied_bytes_max)
            .max(pause_at(tail_bytes, TAIL_BYTES_FULL))
            .max(pause_at(delta_chunks.saturating_sub(DELTA_CHUNKS_MAX / 2), DELTA_CHUNKS_MAX / 2));
        let bytes_max = if is_bulk && pause.is_zero() { BULK_BYTES_MAX } else { DATA_BYTES_MAX };
        let portion_bytes = (backlog.allowed_bytes() / 2).min(bytes_max);
        let quota = if is_full {
            WriteQuota::default()
        } else {
            WriteQuota { data_bytes: backlog.room_bytes().min(portion_bytes), zero_bytes, pause }
        };
        let has_volume = writes.data_bytes >= portion_bytes / 2 || writes.zero_bytes >= zero_bytes / 2;
        let has_queue = backlog.unsent_bytes() >= backlog.allowed_bytes() / 2;
        let has_room = quota.data_bytes == portion_bytes;
        let is_paced = !pause.is_zero() && writes != Writes::default();
        let is_throttled = is_paced || writes.data_bytes >= quota.data_bytes;
        if is_throttled || has_volume || sends_memory {
            self.busy_ms = Some(now_ms);
        }
        self.throttled_ms = is_throttled.then(|| self.throttled_ms.unwrap_or(now_ms));
        if self.throttled_ms.is_some_and(|since_ms| now_ms >= since_ms + NOTICEABLE_MS) {
            let awaits_snapshots = is_full || is_paced || backlog.ahead_bytes + backlog.snapshot_bytes > 0;
            let cause = if awaits_snapshots { ThrottleCause::Snapshots } else { ThrottleCause::Replication };
            self.shown = Some((cause, now_ms));
        }
        (quota, !has_queue && (has_volume || (sends_memory && has_room)))
    }

    /// The longest time until the next decision in disk mode, in which the guest's writes announce themselves.
    pub fn write_poll_ms(&self) -> u64 {
        if self.busy_ms == Some(self.decided_ms) {
            super::ATTENDED_POLL_MS
        } else {
            super::UNATTENDED_POLL_MS
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_writer_fills_a_slow_link_and_stays_within_half_a_second_of_it() {
        const BYTES_PER_MS: u64 = 2_500;
        let mut throttle = Throttle::default();
        let mut load = WriteLoad::default();
        load.backlog.window_bytes = 250 * BYTES_PER_MS;
        for now_ms in 0..10_000 {
            let (quota, is_due) = throttle.decide_writes(now_ms, load);
            if is_due {
                load.backlog.checkpoint_bytes += std::mem::take(&mut load.writes).data_bytes;
            }
            while let Some(bytes) = load.writes.next_grant(DiskChange::Data, quota) {
                load.writes.add(DiskChange::Data, bytes);
            }
            assert!(load.backlog.checkpoint_bytes + load.writes.data_bytes <= 500 * BYTES_PER_MS);
            assert!(now_ms == 0 || load.backlog.checkpoint_bytes >= BYTES_PER_MS);
            load.backlog.checkpoint_bytes = load.backlog.checkpoint_bytes.saturating_sub(BYTES_PER_MS);
        }
        assert_eq!(throttle.cause(10_000), Some(ThrottleCause::Replication));
    }

    #[test]
    fn a_scattered_writer_slows_down_to_the_rate_of_snapshots_without_a_long_wait() {
        const SNAPSHOT_PERIOD: Duration = Duration::from_millis(800);
        let mut throttle = Throttle::default();
        let mut load = WriteLoad::default();
        load.backlog.window_bytes = 4 << 20;
        let mut now = Duration::ZERO;
        // Each snapshot has what was written until the one before it was stored.
        let mut saving_bytes = 0;
        for number in 1..30 {
            while now < number * SNAPSHOT_PERIOD {
                let (quota, _) = throttle.decide_writes(now.as_millis() as u64, load);
                let bytes = load.writes.next_grant(DiskChange::Data, quota).unwrap();
                assert!(quota.pause < Duration::from_millis(50), "{quota:?}");
                now += quota.pause + Duration::from_micros(100);
                load.backlog.copied_bytes += 8 * bytes;
            }
            load.backlog.copied_bytes -= saving_bytes;
            saving_bytes = load.backlog.copied_bytes;
        }
        assert!(saving_bytes > DISK_COPIED_BYTES_MAX / 8);
    }

    fn quota_of(mut load: WriteLoad) -> WriteQuota {
        load.backlog.window_bytes = 4 << 20;
        Throttle::default().decide_writes(0, load).0
    }

    #[test]
    fn writes_slow_down_before_they_fill_the_delta_that_a_rebase_is_ending() {
        for is_bulk in [false, true] {
            let pause = |sixteenths| {
                let rebasing_chunks = DELTA_CHUNKS_MAX / 16 * sixteenths;
                quota_of(WriteLoad { rebasing_chunks, is_bulk, ..WriteLoad::default() }).pause
            };
            assert_eq!(pause(12), Duration::ZERO);
            assert!(pause(13) > Duration::ZERO);
            assert!(pause(15) > pause(13));
            assert!(pause(32) < Duration::from_millis(50));
        }
    }

    #[test]
    fn busy_services_divide_what_the_voters_may_have_to_hold() {
        let backlog = Backlog { copied_bytes: DISK_COPIED_BYTES_MAX / 4, ..Backlog::default() };
        let data_bytes =
            |sharers| quota_of(WriteLoad { backlog, sharers, ..WriteLoad::default() }).data_bytes;
        assert!(data_bytes(1) > 0);
        assert_eq!(data_bytes(4), 0);
    }

    #[test]
    fn discards_wait_for_snapshots_but_not_for_the_link() {
        let admits_zeros = |load: WriteLoad| {
            let (quota, _) = Throttle::default().decide_writes(0, load);
            load.writes.next_grant(DiskChange::Zeros, quota).is_some()
        };
        let backlog = Backlog { checkpoint_bytes: 2 << 20, window_bytes: 1 << 20, ..Backlog::default() };
        assert!(admits_zeros(WriteLoad { backlog, ..WriteLoad::default() }));
        assert!(!admits_zeros(WriteLoad { backlog, awaits_saving: true, ..WriteLoad::default() }));
    }
}
