//! What a guest's flushes, writes and output wait for while its checkpoints are cuts of its disk. In every mode, its
//! writes also wait for free space.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use sustain_failover::lease::Lease;
use sustain_failover::space::{Level, Room};
use sustain_failover::throttle::{WriteQuota, Writes};
use sustain_proto::DiskChange;
use sustain_vmdriver::is_test_switch_on;

use super::cutter::Cutter;
use crate::clock::boot_ms;
use crate::limits::WRITE_GRANT_BYTES_MIN;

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
    quota: Option<WriteQuota>,
    /// The writes that are waiting for a larger quota.
    waiting_count: usize,
    /// Set while cuts are taken from the stream of writes, and not by the VM's thread.
    cutter: Option<Weak<Cutter>>,
    room: Room,
    /// The guest is being paused, so its writes in flight are postponed instead of waiting for room.
    is_pausing: bool,
    /// When the next write may draw on the reserve.
    portion_due: Option<Instant>,
    /// All data that have been admitted so far.
    admitted_bytes: u64,
    /// The space of the fullest peer that a commit needs.
    majority_level: Option<Level>,
}

impl State {
    fn begin(&mut self, ticket: u64) {
        let writes = std::mem::take(&mut self.writes);
        // What is left must last until the VM's thread has seen this cut in the backlog.
        self.quota = self.quota.map(|quota| quota.less(writes));
        if self.is_cutting {
            self.lease.begun(boot_ms(), ticket);
        }
    }
}

/// What output waits for under a valid lease.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Leased {
    pub(crate) ticket: u64,
    pub(crate) is_renewal_due: bool,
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
    pub(crate) fn start_cutting(&self) {
        self.state.lock().is_cutting = true;
    }

    /// Records that checkpoints have the whole VM from the next ticket on. Returns whether they were cuts.
    pub(crate) fn stop_cutting(&self, next_ticket: impl FnOnce() -> u64) -> bool {
        // After this, no cut from the stream can take that ticket.
        self.reset();
        let mut state = self.state.lock();
        if state.is_cutting {
            state.memory_ticket = next_ticket();
        }
        std::mem::take(&mut state.is_cutting)
    }

    /// Lets a cutter take the cuts, or with none leaves them to the VM's thread. Returns whether that is a change.
    pub(crate) fn set_cutter(&self, cutter: Option<&Arc<Cutter>>) -> bool {
        let before = std::mem::replace(&mut self.state.lock().cutter, cutter.map(Arc::downgrade));
        before.is_some() != cutter.is_some()
    }

    pub(crate) fn cutter(&self) -> Option<Arc<Cutter>> {
        self.state.lock().cutter.as_ref()?.upgrade()
    }

    /// Whether the committed state may lack the guest's memory.
    pub(crate) fn is_disk_only(&self) -> bool {
        let state = self.state.lock();
        state.is_cutting || state.released < state.memory_ticket
    }

    /// Makes all output wait for a new checkpoint from the VM's thread, and lets the guest's disk requests complete.
    pub(crate) fn reset(&self) {
        let mut state = self.state.lock();
        state.lease = Lease::default();
        state.are_commits_quick = false;
        state.quota = None;
        state.room = Room::default();
        state.cutter = None;
        self.admitted.notify_all();
    }

    /// Records the beginning of the checkpoint with this ticket.
    pub(crate) fn begun(&self, ticket: u64) {
        self.state.lock().begin(ticket);
    }

    /// Begins a cut from the stream with a new ticket, unless the cuts are left to the VM's thread. Also returns
    /// whether the cut uses up some of the quota.
    pub(crate) fn begin_streamed(&self, new_ticket: impl FnOnce() -> u64) -> Option<(u64, bool)> {
        let mut state = self.state.lock();
        state.cutter.as_ref()?;
        let ticket = new_ticket();
        let has_grants = state.writes != Writes::default();
        state.begin(ticket);
        Some((ticket, has_grants))
    }

    /// Records the commit of all checkpoints up to a ticket. Returns whether writes wait for a larger quota.
    pub(crate) fn commit(&self, ticket: u64) -> bool {
        let mut state = self.state.lock();
        state.released = state.released.max(ticket);
        if let Some(begun_ms) = state.lease.committed(ticket) {
            state.are_commits_quick = boot_ms() <= begun_ms + QUICK_COMMIT_MS;
        }
        let has_waiting = state.waiting_count > 0;
        drop(state);
        self.committed.notify_all();
        has_waiting
    }

    /// Returns none unless a lease proves that this node leads.
    pub(crate) fn leased(&self) -> Option<Leased> {
        let state = self.state.lock();
        let now_ms = boot_ms();
        let leased = Leased { ticket: state.owed, is_renewal_due: state.lease.is_renewal_due(now_ms) };
        state.lease.is_valid(now_ms).then_some(leased)
    }

    /// Whether a flush needs a checkpoint. Otherwise all later output waits for one anyway.
    pub(crate) fn follows_flushes(&self) -> bool {
        self.state.lock().is_cutting && !self.ignores_flushes
    }

    /// Waits briefly for the commit of a flush's ticket, or else makes all later output wait for it.
    pub(crate) fn complete_flush(&self, ticket: u64) {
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
    pub(crate) fn allow(&self, quota: Option<WriteQuota>) {
        if std::mem::replace(&mut self.state.lock().quota, quota) != quota {
            self.admitted.notify_all();
        }
    }

    pub(crate) fn room(&self) -> Room {
        self.state.lock().room
    }

    pub(crate) fn set_room(&self, room: Room) {
        if std::mem::replace(&mut self.state.lock().room, room).is_short() {
            self.admitted.notify_all();
        }
    }

    pub(crate) fn set_pausing(&self, is_pausing: bool) {
        self.state.lock().is_pausing = is_pausing;
        self.admitted.notify_all();
    }

    pub(crate) fn admitted_bytes(&self) -> u64 {
        self.state.lock().admitted_bytes
    }

    pub(crate) fn majority_level(&self) -> Option<Level> {
        self.state.lock().majority_level
    }

    pub(crate) fn set_majority_level(&self, level: Option<Level>) {
        self.state.lock().majority_level = level;
    }

    /// Waits until there is room for data, and returns the most bytes that may be granted. None during a pause.
    fn await_room(&self, state: &mut MutexGuard<'_, State>) -> Option<u64> {
        loop {
            let now = Instant::now();
            let due = state.portion_due.unwrap_or(now);
            match state.room {
                Room::Bytes(_) => return Some(u64::MAX),
                Room::Scarce if now >= due => {
                    state.portion_due = Some(now + WRITE_PATIENCE);
                    return Some(WRITE_GRANT_BYTES_MIN);
                }
                _ if state.is_pausing => return None,
                Room::Scarce => _ = self.admitted.wait_until(state, due),
                Room::Exhausted => self.admitted.wait(state),
            }
        }
    }

    /// Waits until the guest may change more of its disk, and returns the number of bytes. Zero postpones the change.
    pub(crate) fn admit(&self, change: DiskChange) -> u64 {
        let began = Instant::now();
        let mut state = self.state.lock();
        let is_data = change == DiskChange::Data;
        let room = if is_data { self.await_room(&mut state) } else { Some(u64::MAX) };
        let Some(bytes_max) = room else { return 0 };
        state.waiting_count += 1;
        let bytes = loop {
            let Some(quota) = state.quota else { break FREE_GRANT_BYTES };
            let grant = state.writes.next_grant(change, quota);
            let wait = if grant.is_some() { quota.pause.min(WRITE_PATIENCE) } else { WRITE_PATIENCE };
            if began.elapsed() >= wait {
                break grant.unwrap_or(WRITE_GRANT_BYTES_MIN);
            }
            self.admitted.wait_until(&mut state, began + wait);
        };
        let bytes = bytes.clamp(1, bytes_max);
        state.waiting_count -= 1;
        if is_data {
            state.room = state.room.less(bytes);
            state.admitted_bytes += bytes;
        }
        state.writes.add(change, bytes);
        bytes
    }
}
