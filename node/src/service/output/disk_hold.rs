//! What a guest's flushes, writes and output wait for while its checkpoints are cuts of its disk.

use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use sustain_vmdriver::internal::{DiskChange, is_test_switch_on};

use crate::clock::boot_ms;
use crate::limits::WRITE_GRANT_BYTES_MIN;
use crate::logic::lease::Lease;
use crate::logic::throttle::{Allowance, Writes};

/// A flush waits for its commit if the last commit has taken at most this long, and then for twice as long.
const QUICK_COMMIT_MS: u64 = 4;

/// After this time a write gets the smallest grant in any case, because a guest gives up on a disk that stands still.
const WRITE_PATIENCE: Duration = Duration::from_millis(200);

/// The grant while writes are not limited.
const FREE_GRANT_BYTES: u64 = 1 << 20;

/// Makes flushes protect nothing, to show that a test of the guarantee can fail.
const NO_FLUSH_VARIABLE: &str = "SUSTAIN_TEST_IGNORE_FLUSHES";

/// Makes every flush wait for its commit. A benchmark's client on the host needs that, because it passes no gate.
const FULL_FLUSH_VARIABLE: &str = "SUSTAIN_BENCH_FLUSH_AWAITS_COMMIT";
const FULL_FLUSH_PATIENCE: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
struct State {
    is_cutting: bool,
    /// The ticket of the first checkpoint after the last cut.
    memory_ticket: u64,
    lease: Lease,
    are_commits_quick: bool,
    released: u64,
    /// The ticket of the last flush that has completed before its commit.
    owed: u64,
    writes: Writes,
    allowance: Option<Allowance>,
}

/// What output waits for under a valid lease.
#[derive(Debug, Clone, Copy)]
pub(super) struct Leased {
    pub(super) ticket: u64,
    pub(super) is_renewal_due: bool,
}

#[derive(Debug)]
pub(crate) struct DiskHold {
    state: Mutex<State>,
    committed: Condvar,
    admitted: Condvar,
    ignores_flushes: bool,
    has_full_flushes: bool,
}

impl Default for DiskHold {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            committed: Condvar::new(),
            admitted: Condvar::new(),
            ignores_flushes: is_test_switch_on(NO_FLUSH_VARIABLE),
            has_full_flushes: std::env::var_os(FULL_FLUSH_VARIABLE).is_some(),
        }
    }
}

impl DiskHold {
    pub(super) fn start_cutting(&self) {
        self.state.lock().is_cutting = true;
    }

    /// Records that checkpoints have the whole VM from `next_ticket` on. Returns whether they were cuts.
    pub(super) fn stop_cutting(&self, next_ticket: u64) -> bool {
        self.reset();
        let mut state = self.state.lock();
        if state.is_cutting {
            state.memory_ticket = next_ticket;
        }
        std::mem::take(&mut state.is_cutting)
    }

    /// Whether the committed state may lack the guest's memory.
    pub(crate) fn is_disk_only(&self) -> bool {
        let state = self.state.lock();
        state.is_cutting || state.released < state.memory_ticket
    }

    /// Makes all output wait for a new checkpoint, and lets the guest's disk requests complete.
    pub(crate) fn reset(&self) {
        let mut state = self.state.lock();
        state.lease = Lease::default();
        state.are_commits_quick = false;
        state.allowance = None;
        self.admitted.notify_all();
    }

    /// Records the beginning of the checkpoint with this ticket.
    pub(super) fn begun(&self, ticket: u64) {
        let mut state = self.state.lock();
        state.writes = Writes::default();
        if state.is_cutting {
            state.lease.begun(boot_ms(), ticket);
        }
        self.admitted.notify_all();
    }

    /// Records the commit of all checkpoints up to a ticket.
    pub(super) fn commit(&self, ticket: u64) {
        let mut state = self.state.lock();
        state.released = state.released.max(ticket);
        if let Some(begun_ms) = state.lease.committed(ticket) {
            state.are_commits_quick = boot_ms() <= begun_ms + QUICK_COMMIT_MS;
        }
        self.committed.notify_all();
    }

    /// Returns none unless a lease proves that this node leads.
    pub(super) fn leased(&self) -> Option<Leased> {
        let state = self.state.lock();
        let now_ms = boot_ms();
        let leased = Leased { ticket: state.owed, is_renewal_due: state.lease.is_renewal_due(now_ms) };
        state.lease.is_valid(now_ms).then_some(leased)
    }

    /// Whether a flush needs a checkpoint. Otherwise all later output waits for one anyway.
    pub(super) fn follows_flushes(&self) -> bool {
        self.state.lock().is_cutting && !self.ignores_flushes
    }

    /// Waits briefly for the commit of a flush's ticket, or else makes all later output wait for it.
    pub(super) fn complete_flush(&self, ticket: u64) {
        let mut state = self.state.lock();
        if self.has_full_flushes || state.are_commits_quick {
            let patience = if self.has_full_flushes {
                FULL_FLUSH_PATIENCE
            } else {
                Duration::from_millis(2 * QUICK_COMMIT_MS)
            };
            self.committed.wait_while_for(&mut state, |state| state.released < ticket, patience);
        }
        if state.released < ticket {
            state.are_commits_quick = false;
            state.owed = state.owed.max(ticket);
        }
    }

    pub(crate) fn writes(&self) -> Writes {
        self.state.lock().writes
    }

    /// Limits the guest's writes between two cuts, or removes the limit.
    pub(crate) fn allow(&self, allowance: Option<Allowance>) {
        if std::mem::replace(&mut self.state.lock().allowance, allowance) != allowance {
            self.admitted.notify_all();
        }
    }

    /// Waits until the guest may change more of its disk, and returns the number of bytes.
    pub(super) fn admit(&self, change: DiskChange) -> u64 {
        let deadline = Instant::now() + WRITE_PATIENCE;
        let mut state = self.state.lock();
        let bytes = loop {
            let Some(allowance) = state.allowance else { break FREE_GRANT_BYTES };
            if let Some(bytes) = state.writes.next_grant(change, allowance) {
                break bytes;
            }
            if self.admitted.wait_until(&mut state, deadline).timed_out() {
                break WRITE_GRANT_BYTES_MIN;
            }
        };
        state.writes.add(change, bytes);
        bytes
    }
}
