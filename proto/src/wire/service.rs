//! Messages about a service: snapshot summaries, heartbeats and ballots.

use serde::{Deserialize, Serialize};

use crate::{ServiceName, SnapshotId, Term, TermOrigin, bounded, limits};

/// The description of a snapshot that peers exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SnapshotSummary {
    /// Its id.
    pub id: SnapshotId,
    /// The term in which it was taken.
    pub term: Term,
    /// The origin of that term.
    pub origin: Option<TermOrigin>,
    /// Its sequence number.
    pub seq: u64,
    /// Whether the sender knows that it is durable.
    pub durable: bool,
    /// Whether the sender has a complete copy.
    pub whole: bool,
}

/// Sent periodically by the primary to every standby. It carries the durability watermark that clients may rely on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The service.
    pub service: ServiceName,
    /// The primary's term, which also identifies its node.
    pub term: Term,
    /// The origin of the term.
    pub origin: Option<TermOrigin>,
    /// Sequence number of the newest snapshot.
    pub running_seq: u64,
    /// The newest durable snapshot and its sequence number.
    pub durable: Option<(SnapshotId, u64)>,
    /// The number of node losses that the newest durable snapshot survives.
    pub level: u32,
}

/// A standby's answer in an election.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ballot {
    /// The term of a primary from which the voter still receives heartbeats. This vetoes the election.
    pub hears: Option<Term>,
    /// The greatest term that the voter knows, live or not.
    pub term_known: Option<Term>,
    /// The voter's static priority; higher wins.
    pub priority: u32,
    /// Whether the voter may and can run the service now. A node backs off after a failure.
    pub eligible: bool,
    /// Whether the voter may and can run the service at all.
    pub able: bool,
    /// Snapshots from which the voter's VM failed to start or soon exited since the service last ran; at most
    /// [`limits::CONTROL_FAILED_MAX`].
    #[serde(deserialize_with = "bounded::list::<_, _, { limits::CONTROL_FAILED_MAX }>")]
    pub failed: Vec<SnapshotId>,
    /// The snapshots that the voter knows, newest last, at most [`limits::CONTROL_SNAPSHOTS_MAX`].
    #[serde(deserialize_with = "bounded::list::<_, _, { limits::CONTROL_SNAPSHOTS_MAX }>")]
    pub snapshots: Vec<SnapshotSummary>,
}
