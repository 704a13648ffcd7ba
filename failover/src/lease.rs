//! The lease under which a primary in disk mode sends output that waits for no commit.
//!
//! A checkpoint is committed only if it began before any successor was elected. Its primary may therefore answer for
//! [`LEASE_MS`] from that beginning, because a successor that boots from a cut stays silent for [`SUCCESSOR_WAIT_MS`].

use std::collections::VecDeque;

/// The length of a lease. Nodes of different releases rely on the same value.
const LEASE_MS: u64 = 1_000;

/// The time after its election for which a successor stays silent. The nodes' clock rates may differ by a tenth.
pub const SUCCESSOR_WAIT_MS: u64 = LEASE_MS + LEASE_MS / 10;

/// The time between renewals while there is output. It leaves the rest of the lease to the commit.
const RENEWAL_MS: u64 = 400;

/// The uncommitted checkpoints that are remembered.
const UNCOMMITTED_MAX: usize = 16;

/// The default is no lease.
#[derive(Debug, Default)]
pub struct Lease {
    /// The tickets of the uncommitted checkpoints, and when each began.
    uncommitted: VecDeque<(u64, u64)>,
    until_ms: u64,
    renewal_ms: u64,
}

impl Lease {
    /// Records the beginning of the checkpoint with this ticket.
    pub fn begun(&mut self, now_ms: u64, ticket: u64) {
        if self.uncommitted.len() == UNCOMMITTED_MAX {
            self.uncommitted.pop_front();
        }
        self.uncommitted.push_back((ticket, now_ms));
        self.renewal_ms = now_ms + RENEWAL_MS;
    }

    /// Records the commit of all checkpoints up to a ticket. Returns when the last one began, if that is known.
    pub fn committed(&mut self, ticket: u64) -> Option<u64> {
        let count = self.uncommitted.iter().take_while(|(begun, _)| *begun <= ticket).count();
        let (_, begun_ms) = self.uncommitted.drain(..count).next_back()?;
        self.until_ms = begun_ms + LEASE_MS;
        Some(begun_ms)
    }

    pub const fn is_valid(&self, now_ms: u64) -> bool {
        now_ms < self.until_ms
    }

    pub const fn is_renewal_due(&self, now_ms: u64) -> bool {
        now_ms >= self.renewal_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_counts_from_the_beginning_of_a_committed_checkpoint() {
        let mut lease = Lease::default();
        lease.begun(100, 7);
        lease.begun(900, 8);
        assert_eq!(lease.committed(6), None);
        assert!(!lease.is_valid(900));
        assert_eq!(lease.committed(7), Some(100));
        assert!(lease.is_valid(1_099));
        assert!(!lease.is_valid(1_100));
        assert!(!lease.is_renewal_due(1_299));
        assert!(lease.is_renewal_due(1_300));
    }
}
