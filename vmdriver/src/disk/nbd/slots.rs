//! Limits the number of connections, evicting an idle client when a new one arrives.

use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

/// The table of connected clients.
#[derive(Debug)]
pub(crate) struct Slots {
    max: usize,
    taken: Mutex<Vec<Arc<Slot>>>,
}

/// One connected client.
#[derive(Debug)]
pub(crate) struct Slot {
    /// Shut down on eviction.
    stream: UnixStream,
    state: Mutex<State>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct State {
    /// Requests that have started and are not answered yet.
    in_flight: usize,
    /// Whether the client has ever sent a request.
    is_used: bool,
    /// The time of the last reply, or of the connection.
    since: Instant,
}

/// Marks a request as in flight, from its first byte until its reply.
#[derive(Debug)]
pub(crate) struct InFlight(Arc<Slot>);

impl Slots {
    pub(crate) fn new(max: usize) -> Self {
        Self { max, taken: Mutex::new(Vec::new()) }
    }

    /// Allocates a slot. If the table is full, evicts an idle client: the oldest that never sent a request, or else
    /// the one idle for longest. An evicted QEMU reconnects at once. Returns `None` if all clients are busy or the
    /// stream cannot be cloned.
    pub(crate) fn take(&self, stream: &UnixStream) -> Option<Arc<Slot>> {
        let stream = stream.try_clone().ok()?;
        let state = State { in_flight: 0, is_used: false, since: Instant::now() };
        let slot = Arc::new(Slot { stream, state: Mutex::new(state) });
        let mut taken = self.taken.lock();
        if taken.len() >= self.max {
            let states: Vec<State> = taken.iter().map(|slot| *slot.state.lock()).collect();
            let evicted = taken.swap_remove(to_evict(&states)?);
            tracing::info!("evicting an idle NBD client");
            let _ = evicted.stream.shutdown(Shutdown::Both);
        }
        taken.push(Arc::clone(&slot));
        Some(slot)
    }

    /// Frees the slot of a disconnected client.
    pub(crate) fn leave(&self, slot: &Arc<Slot>) {
        self.taken.lock().retain(|other| !Arc::ptr_eq(other, slot));
    }
}

/// Chooses the client to evict.
fn to_evict(states: &[State]) -> Option<usize> {
    let idle = states.iter().enumerate().filter(|(_, state)| state.in_flight == 0);
    idle.min_by_key(|(_, state)| (state.is_used, state.since)).map(|(position, _)| position)
}

impl Slot {
    /// Records the start of a request.
    pub(crate) fn begin(self: &Arc<Self>) -> InFlight {
        let mut state = self.state.lock();
        state.in_flight += 1;
        state.is_used = true;
        InFlight(Arc::clone(self))
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.in_flight -= 1;
        state.since = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn eviction_prefers_unused_then_longest_idle_clients_and_spares_busy_ones() {
        let now = Instant::now();
        let state = |in_flight, is_used, ago| State {
            in_flight,
            is_used,
            since: now.checked_sub(Duration::from_secs(ago)).unwrap(),
        };
        let all = [state(1, true, 9), state(0, true, 8), state(0, false, 2), state(0, false, 3)];
        assert_eq!(to_evict(&all), Some(3));
        assert_eq!(to_evict(&all[..3]), Some(2));
        assert_eq!(to_evict(&all[..2]), Some(1));
        assert_eq!(to_evict(&all[..1]), None);
    }
}
