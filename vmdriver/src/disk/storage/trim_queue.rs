//! Spreads the trims of a synchronous guest over many checkpoints.
//!
//! A checkpoint holds every zeroed block, so a large trim would not fit into one, and clients would wait for a
//! snapshot. The reply to a trim cannot be delayed, because QEMU completes all requests before a pause. NBD and virtio
//! leave the contents of trimmed blocks undefined, so the server replies at once and zeroes them later. Losing the
//! queue costs only space.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};

use crate::limits::{
    DISK_BLOCK_BYTES, QUEUED_TRIMS_MAX, TRIM_PACING_LIFETIME, TRIM_PIECE_BYTES, TRIM_PORTION_BYTES,
};

#[derive(Debug, Default)]
struct State {
    /// The end of each queued range, by its start. The ranges consist of whole blocks, and do not overlap.
    ranges: BTreeMap<u64, u64>,
    /// The piece that has left the queue and is being zeroed.
    current: Option<Range<u64>>,
    paced_until: Option<Instant>,
    is_held: bool,
    /// The size of the chunks that pieces have changed: in total, and up to the last freeze.
    changed_bytes: u64,
    frozen_bytes: u64,
}

impl State {
    /// Removes a range from the queue.
    fn remove(&mut self, range: &Range<u64>) {
        while let Some((&start, &end)) = self.ranges.range(..range.end).next_back() {
            if end <= range.start {
                return;
            }
            self.ranges.remove(&start);
            if start < range.start {
                self.ranges.insert(start, range.start);
            }
            if end > range.end && self.ranges.len() < 2 * QUEUED_TRIMS_MAX {
                self.ranges.insert(range.end, end);
            }
        }
    }

    fn is_paced(&self, now: Instant) -> bool {
        self.paced_until.is_some_and(|until| now < until)
    }

    /// Takes the piece that may be zeroed now, if there is one.
    fn take_piece(&mut self, now: Instant) -> Option<Range<u64>> {
        let is_full = self.changed_bytes - self.frozen_bytes >= TRIM_PORTION_BYTES;
        if self.is_paced(now) && (self.is_held || is_full) {
            return None;
        }
        let (&start, &end) = self.ranges.first_key_value()?;
        let piece = start..end.min((start + 1).next_multiple_of(TRIM_PIECE_BYTES));
        self.remove(&piece);
        Some(piece)
    }
}

#[derive(Debug, Default)]
pub(crate) struct TrimQueue {
    state: Mutex<State>,
    changed: Condvar,
}

impl TrimQueue {
    /// Makes trims wait in the queue for a while, because the node is taking checkpoints of the guest's memory. The
    /// node gives reads a quota of zero while its log is behind, which stops trims too until there is a larger one.
    pub(crate) fn pace(&self, now: Instant, read_quota: Option<u64>) {
        let mut state = self.state.lock();
        state.paced_until = Some(now + TRIM_PACING_LIFETIME);
        if let Some(bytes) = read_quota {
            state.is_held = bytes == 0;
        }
        self.wake(&state);
    }

    /// Allows another portion, because a checkpoint has the previous one.
    pub(crate) fn frozen(&self) {
        let mut state = self.state.lock();
        state.frozen_bytes = state.changed_bytes;
        self.wake(&state);
    }

    fn wake(&self, state: &State) {
        if !state.ranges.is_empty() {
            self.changed.notify_all();
        }
    }

    /// Queues a range of whole blocks. Returns false if the caller must zero it instead.
    pub(super) fn defer(&self, now: Instant, range: Range<u64>) -> bool {
        let mut state = self.state.lock();
        if range.is_empty() || !state.is_paced(now) || state.ranges.len() >= QUEUED_TRIMS_MAX {
            return false;
        }
        state.remove(&range);
        state.ranges.insert(range.start, range.end);
        self.wake(&state);
        true
    }

    /// Ensures that no earlier trim zeroes a block of this range from now on. Every write must call this first.
    pub(super) fn cancel(&self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        let blocks =
            range.start - range.start % DISK_BLOCK_BYTES..range.end.next_multiple_of(DISK_BLOCK_BYTES);
        let mut state = self.state.lock();
        state.remove(&blocks);
        self.changed.wait_while(&mut state, |state| {
            state.current.as_ref().is_some_and(|piece| piece.start < blocks.end && blocks.start < piece.end)
        });
    }

    /// Waits until a piece is due and passes it to `zero`, which returns the size of the chunks that it has changed.
    /// Only one thread may call this.
    pub(super) fn run_next(&self, zero: impl FnOnce(Range<u64>) -> u64) {
        let mut state = self.state.lock();
        let piece = loop {
            if let Some(piece) = state.take_piece(Instant::now()) {
                break piece;
            }
            self.changed.wait_for(&mut state, TRIM_PACING_LIFETIME);
        };
        state.current = Some(piece.clone());
        drop(state);
        let changed_bytes = zero(piece);
        let mut state = self.state.lock();
        state.current = None;
        state.changed_bytes += changed_bytes;
        self.changed.notify_all();
    }

    pub(crate) fn has_work(&self) -> bool {
        let state = self.state.lock();
        !state.ranges.is_empty() || state.current.is_some()
    }

    /// The size of the chunks that queued trims have changed so far.
    pub(crate) fn changed_bytes(&self) -> u64 {
        self.state.lock().changed_bytes
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    fn paced(now: Instant) -> TrimQueue {
        let queue = TrimQueue::default();
        assert!(!queue.defer(now, 0..DISK_BLOCK_BYTES));
        queue.pace(now, Some(1));
        queue
    }

    #[test]
    fn each_freeze_allows_one_portion_until_the_pacing_expires() {
        let now = Instant::now();
        let queue = paced(now);
        assert!(queue.defer(now, 0..1 << 30));
        let has_piece = |now| queue.state.lock().take_piece(now).is_some();
        queue.run_next(|_| 0);
        queue.run_next(|_| TRIM_PORTION_BYTES);
        assert!(!has_piece(now));
        queue.frozen();
        assert!(has_piece(now));
        queue.pace(now, Some(0));
        queue.pace(now, None);
        assert!(!has_piece(now));
        assert!(has_piece(now + TRIM_PACING_LIFETIME));
    }

    #[test]
    fn a_write_waits_only_for_a_piece_that_it_overlaps() {
        let now = Instant::now();
        let queue = paced(now);
        assert!(queue.defer(now, 0..DISK_BLOCK_BYTES));
        std::thread::scope(|scope| {
            queue.run_next(|piece| {
                queue.cancel(piece.end..piece.end + 1);
                let writer = scope.spawn(|| queue.cancel(7..8));
                std::thread::sleep(Duration::from_millis(50));
                assert!(!writer.is_finished());
                0
            });
        });
    }

    proptest! {
        #[test]
        fn exactly_the_blocks_without_a_later_write_are_zeroed(
            steps in prop::collection::vec((any::<bool>(), 0_u64..5_000_000, 1_u64..900_000), 0..20),
        ) {
            let now = Instant::now();
            let queue = paced(now);
            let mut expected = BTreeSet::new();
            for (is_trim, start, bytes) in steps {
                let blocks = start / DISK_BLOCK_BYTES..(start + bytes).div_ceil(DISK_BLOCK_BYTES);
                if is_trim {
                    prop_assert!(queue.defer(now, blocks.start * DISK_BLOCK_BYTES..blocks.end * DISK_BLOCK_BYTES));
                    expected.extend(blocks);
                } else {
                    queue.cancel(start..start + bytes);
                    expected.retain(|block| !blocks.contains(block));
                }
            }
            let mut zeroed = Vec::new();
            while let Some(piece) = queue.state.lock().take_piece(now) {
                zeroed.extend(piece.start / DISK_BLOCK_BYTES..piece.end.div_ceil(DISK_BLOCK_BYTES));
            }
            prop_assert_eq!(zeroed, Vec::from_iter(expected));
        }
    }
}
