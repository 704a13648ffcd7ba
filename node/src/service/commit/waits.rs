//! Logic: measures how long output waits for its commit.

use std::collections::VecDeque;

/// Without a quorum no ticket is released, and later ones are not timed.
const TIMED_MAX: usize = 256;

/// The waits of the first output under each ticket.
#[derive(Debug, Clone, Default)]
pub(crate) struct Waits {
    /// The tickets that are awaited, each with the start of its wait.
    began: VecDeque<(u64, u64)>,
    /// The number of waits that have ended, and their sum.
    pub(crate) count: u64,
    pub(crate) sum_ms: u64,
}

impl Waits {
    pub(super) fn begin(&mut self, ticket: u64, now_ms: u64) {
        if self.began.len() < TIMED_MAX {
            self.began.push_back((ticket, now_ms));
        }
    }

    /// Ends the waits of all tickets up to this one.
    pub(super) fn release(&mut self, released: u64, now_ms: u64) {
        while let Some((_, since_ms)) = self.began.front().filter(|(ticket, _)| *ticket <= released) {
            self.count += 1;
            self.sum_ms += now_ms.saturating_sub(*since_ms);
            self.began.pop_front();
        }
    }

    /// Forgets the output that will never leave.
    pub(super) fn abandon(&mut self) {
        self.began.clear();
    }
}
