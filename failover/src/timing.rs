//! The timeouts and intervals of a service's state machine.

use serde::{Deserialize, Serialize};

/// Intervals and timeouts in milliseconds. The timeouts for heartbeats and elections grow with the measured round-trip
/// time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct Timing {
    /// Interval between a primary's heartbeats.
    pub heartbeat_ms: u64,
    /// The heartbeat timeout, after which the primary is suspected. Six intervals, so that a few late heartbeats
    /// cause no false alarm.
    pub suspect_ms: u64,
    /// A node that received a heartbeat within this time vetoes an election. It is below `suspect_ms` by more than
    /// one interval: all standbys receive the last heartbeat at about the same time, and none may veto the first that
    /// notices.
    pub fresh_ms: u64,
    /// How long an election waits for missing ballots.
    pub poll_ms: u64,
    /// How long a loser waits for the winner's first heartbeat before it calls another election.
    pub claim_ms: u64,
    /// How long a node listens for a primary at startup before it calls an election, unless it reaches all nodes
    /// earlier.
    pub quiet_ms: u64,
    /// How long a starting node that hears no primary waits for a majority, before it restores the newest snapshot
    /// that it can find without one.
    pub lonely_ms: u64,
    /// A node whose timer is delayed by more than this has stalled. It suspects no primary until it has listened for
    /// another `suspect_ms`.
    pub stall_ms: u64,
    /// How long a node stays out of elections after a failed restore.
    pub penalty_ms: u64,
}

impl Timing {
    /// Whether all values are the defaults.
    #[must_use]
    pub fn is_usual(&self) -> bool {
        *self == Self::default()
    }

    /// The profile for nearby nodes. It detects a lost primary within a second, unless heartbeats have been late.
    #[must_use]
    pub fn fast() -> Self {
        Self {
            heartbeat_ms: 100,
            suspect_ms: 600,
            fresh_ms: 350,
            poll_ms: 200,
            claim_ms: 800,
            stall_ms: 300,
            ..Self::default()
        }
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat_ms: 200,
            suspect_ms: 1_200,
            fresh_ms: 700,
            poll_ms: 400,
            claim_ms: 1_500,
            quiet_ms: 3_000,
            lonely_ms: 60_000,
            stall_ms: 600,
            penalty_ms: 30_000,
        }
    }
}
