//! Decides when a snapshot's pause waits for the guest's reads.
//!
//! QEMU completes a pause only when no read is in flight, so a snapshot is normally skipped while reads wait for
//! chunks. A guest that keeps reading over a slow link would then never be saved. If the chunks do arrive, the guest is
//! therefore paused now and then until its reads have drained.

use std::time::Instant;

use crate::limits::DRAIN_AFTER;

/// The attempts at a snapshot since the last freeze.
#[derive(Debug, Default)]
pub(crate) struct Overdue {
    /// When the wait began, and the number of chunks that had arrived by the last attempt.
    attempts: Option<(Instant, u64)>,
    drains: bool,
}

impl Overdue {
    /// Records an attempt, when this many chunks have arrived.
    pub(crate) fn attempt(&mut self, now: Instant, chunks: u64) {
        let (since, chunks_before) = self.attempts.unwrap_or((now, chunks));
        self.drains = now >= since + DRAIN_AFTER && chunks > chunks_before;
        // The guest gets time to run even if this attempt fails too.
        self.attempts = Some((if self.drains { now } else { since }, chunks));
    }

    /// Whether the present attempt waits for reads.
    pub(crate) const fn drains(&self) -> bool {
        self.drains
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_overdue_snapshot_waits_and_only_while_chunks_arrive() {
        let (start, mut overdue) = (Instant::now(), Overdue::default());
        let attempts = [(0, 1), (1, 2), (2, 2), (3, 3), (4, 4), (5, 5)];
        let drains = attempts.map(|(halves, chunks)| {
            overdue.attempt(start + DRAIN_AFTER * halves / 2, chunks);
            overdue.drains()
        });
        assert_eq!(drains, [false, false, false, true, false, true]);
    }
}
