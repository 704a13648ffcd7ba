//! Pauses or cancels the work of a rebase's threads.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use sustain_store::Progress;

use crate::limits;

#[derive(Default)]
pub(super) struct Interruption {
    is_cancelled: AtomicBool,
    paused_until: Mutex<Option<Instant>>,
}

impl Interruption {
    pub(super) fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Release);
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Acquire)
    }

    /// The pause ends by itself, so the rebase never depends on the caller.
    pub(super) fn pause(&self) {
        *self.paused_until.lock() = Some(Instant::now() + limits::REBASE_YIELD);
    }

    fn is_paused(&self) -> bool {
        self.paused_until.lock().is_some_and(|until| Instant::now() < until)
    }
}

impl Progress for Interruption {
    fn total(&self, _bytes: u64) {}

    fn advance(&self, _bytes: u64) {}

    /// The store asks before each chunk that it reads, so this is where a pause takes effect.
    fn cancelled(&self) -> bool {
        while self.is_paused() && !self.is_cancelled() {
            std::thread::sleep(limits::REBASE_YIELD_POLL);
        }
        self.is_cancelled()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_holds_the_work_up_and_ends_by_itself() {
        let interruption = Interruption::default();
        let began = Instant::now();
        interruption.pause();
        assert!(!interruption.cancelled());
        assert!(began.elapsed() >= limits::REBASE_YIELD);
        interruption.pause();
        interruption.cancel();
        assert!(interruption.cancelled());
    }
}
