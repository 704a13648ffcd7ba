//! Logic: measures how long output waits for its commit.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Without a quorum no ticket is released, and later ones are not timed.
const TIMED_MAX: usize = 256;

/// The waits of the first output under each ticket.
#[derive(Debug, Clone, Default)]
pub(crate) struct Waits {
    began: VecDeque<(u64, Instant)>,
    /// The number of waits that have ended, and their sum.
    pub(crate) count: u64,
    pub(crate) sum: Duration,
}

impl Waits {
    pub(super) fn begin(&mut self, ticket: u64, now: Instant) {
        if self.began.len() < TIMED_MAX {
            self.began.push_back((ticket, now));
        }
    }

    /// Ends the waits of all tickets up to this one.
    pub(super) fn release(&mut self, released: u64, now: Instant) {
        while let Some((_, since)) = self.began.front().filter(|(ticket, _)| *ticket <= released) {
            self.count += 1;
            self.sum += now.saturating_duration_since(*since);
            self.began.pop_front();
        }
    }

    /// Forgets the output that will never leave.
    pub(super) fn abandon(&mut self) {
        self.began.clear();
    }
}
