//! Decides when a guest is dead rather than on a bad host, and how often a dead guest may be rebooted.
//!
//! Every node probes the primary, so each knows by itself on which nodes the guest has failed.

use std::collections::VecDeque;

use sustain_proto::{NodeId, Term};

/// The most primaries on which a guest is tried. Each attempt keeps its clients waiting for several probes.
const ATTEMPTS_MAX: usize = 3;

/// The wait after the first reboot, which doubles with each further one.
const BACKOFF_MIN_MS: u64 = 30_000;
const BACKOFF_MAX_MS: u64 = 15 * 60_000;

/// The back-off begins anew if no reboot was needed for this long after one was allowed.
const CALM_MS: u64 = 30 * 60_000;

/// How long a panicked kernel has to print its report, or to reset the machine by itself.
const PANIC_GRACE_MS: u64 = 2_000;

/// One node's record of a guest's failures.
#[derive(Debug, Default)]
pub struct Revival {
    /// The latest terms in which the guest has answered nobody, unless it has answered since.
    failed: VecDeque<Term>,
    /// When that silence began.
    silent_since_ms: u64,
    halted_since_ms: Option<u64>,
    backoff_ms: u64,
    /// The earliest time of the next reboot.
    due_ms: u64,
}

impl Revival {
    /// Records a probe of the VM that runs in `term`.
    pub fn probed(&mut self, now_ms: u64, term: Term, is_alive: bool) {
        if self.failed.is_empty() {
            self.silent_since_ms = now_ms;
        }
        if is_alive {
            self.failed.clear();
        } else if self.failed.iter().all(|failed| failed.run() != term.run()) {
            self.failed.push_front(term);
            self.failed.truncate(ATTEMPTS_MAX);
        }
    }

    /// Whether the guest has had as many attempts as there are `hosts` that can run it now. A probe of a primary that
    /// has since disappeared says nothing about the guest.
    pub fn has_failed_everywhere(&self, hosts: &[NodeId]) -> bool {
        let attempts = self.failed.iter().filter(|term| hosts.contains(&term.node)).count();
        attempts >= hosts.len().min(ATTEMPTS_MAX)
    }

    /// Whether the silence has lasted as long as the most attempts of `attempt_ms` each would take. A guest must not
    /// get less time because a node is down.
    pub const fn has_waited(&self, now_ms: u64, attempt_ms: u64) -> bool {
        now_ms.saturating_sub(self.silent_since_ms) >= attempt_ms.saturating_mul(ATTEMPTS_MAX as u64)
    }

    /// Records whether the kernel is halted by a panic, and returns whether it will stay so.
    pub fn stays_halted(&mut self, now_ms: u64, is_halted: bool) -> bool {
        if !is_halted {
            self.halted_since_ms = None;
            return false;
        }
        now_ms >= *self.halted_since_ms.get_or_insert(now_ms) + PANIC_GRACE_MS
    }

    /// The time until the next reboot is allowed.
    pub const fn wait_ms(&self, now_ms: u64) -> u64 {
        self.due_ms.saturating_sub(now_ms)
    }

    pub fn rebooted(&mut self, now_ms: u64) {
        if now_ms >= self.due_ms + CALM_MS {
            self.backoff_ms = 0;
        }
        self.backoff_ms = (2 * self.backoff_ms).clamp(BACKOFF_MIN_MS, BACKOFF_MAX_MS);
        self.due_ms = now_ms + self.backoff_ms;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn term(number: u8) -> Term {
        Term { counter: number.into(), node: node(number), nonce: number.into() }
    }

    #[test]
    fn a_guest_is_dead_only_after_every_remaining_host_has_tried() {
        let mut revival = Revival::default();
        for number in [1, 1, 2, 2] {
            revival.probed(0, term(number), false);
        }
        assert!(!revival.has_failed_everywhere(&[1, 2, 3].map(node)));
        assert!(!revival.has_failed_everywhere(&[2, 3].map(node)), "the first node was lost, not the guest");
        assert!(revival.has_failed_everywhere(&[1, 2].map(node)));
        revival.probed(0, term(3), false);
        assert!(revival.has_failed_everywhere(&[1, 2, 3, 4, 5].map(node)));
        revival.probed(0, term(3), true);
        assert!(!revival.has_failed_everywhere(&[node(3)]));
    }

    #[test]
    fn a_guest_on_the_last_host_gets_the_time_of_three_attempts() {
        let mut revival = Revival::default();
        for now_ms in [100_000, 105_000, 110_000] {
            revival.probed(now_ms, term(1), false);
        }
        assert!(revival.has_failed_everywhere(&[node(1)]));
        assert!(!revival.has_waited(144_000, 15_000));
        assert!(revival.has_waited(145_000, 15_000));
    }

    #[test]
    fn reboots_back_off_until_the_guest_has_been_calm() {
        let mut revival = Revival::default();
        let mut now_ms = 0;
        for seconds in [0, 30, 60, 120, 240, 480, 900, 900] {
            assert_eq!(revival.wait_ms(now_ms), seconds * 1_000);
            now_ms += seconds * 1_000;
            revival.rebooted(now_ms);
        }
        now_ms += BACKOFF_MAX_MS + CALM_MS;
        revival.rebooted(now_ms);
        assert_eq!(revival.wait_ms(now_ms), 30_000);
    }
}
