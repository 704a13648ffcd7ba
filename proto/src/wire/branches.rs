//! Messages about the branches of a service and each node's ability to run it (wire version 5).

use serde::{Deserialize, Serialize};

use super::{Lifecycle, SnapshotSummary};
use crate::{PinName, SnapshotId, Term, TermOrigin, bounded, limits};

/// Facts about one run of a service's VM. Every field only grows, so records merge in any order.
/// Fields that end in `_seq` are snapshot numbers, and 0 means none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunRecord {
    /// The latest term of the run.
    pub term: Term,
    /// The snapshot that the run was restored from, if there is one and it is known.
    pub origin: Option<TermOrigin>,
    /// The first snapshot that covers all output released to clients.
    pub traffic_seq: u64,
    /// The snapshot up to which `traffic_seq` is complete; none if the run's output is not fully observed.
    pub observed_seq: Option<u64>,
    /// The newest snapshot that was reported durable.
    pub durable_seq: u64,
    /// The newest snapshot that a node retains outside the running branch.
    pub retained_seq: u64,
    /// The snapshot up to which the run was merged, resolved or declared lost.
    pub settled_seq: u64,
    /// The snapshot that `snapctl resolve` has every node pin.
    pub pinned_seq: u64,
    /// The newest snapshot that an election skipped because it failed on every node.
    pub failed_seq: u64,
    /// The verdict against the run: the snapshot up to which it lost (`u64::MAX` if it ended), and the winner.
    pub defeat: Option<(u64, Term)>,
}

impl RunRecord {
    /// A record without any facts.
    #[must_use]
    pub const fn new(term: Term) -> Self {
        Self {
            term,
            origin: None,
            traffic_seq: 0,
            observed_seq: None,
            durable_seq: 0,
            retained_seq: 0,
            settled_seq: 0,
            pinned_seq: 0,
            failed_seq: 0,
            defeat: None,
        }
    }

    /// The facts of two records of the same run.
    #[must_use]
    pub fn join(self, other: Self) -> Self {
        Self {
            term: self.term.max(other.term),
            origin: self.origin.max(other.origin),
            traffic_seq: self.traffic_seq.max(other.traffic_seq),
            observed_seq: self.observed_seq.max(other.observed_seq),
            durable_seq: self.durable_seq.max(other.durable_seq),
            retained_seq: self.retained_seq.max(other.retained_seq),
            settled_seq: self.settled_seq.max(other.settled_seq),
            pinned_seq: self.pinned_seq.max(other.pinned_seq),
            failed_seq: self.failed_seq.max(other.failed_seq),
            defeat: self.defeat.max(other.defeat),
        }
    }
}

/// A position in a node's sequence of changes to its run records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// Chosen at random when the node starts.
    pub incarnation: u64,
    /// The number of changes since then.
    pub changes: u64,
}

/// Whether a node could run a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readiness {
    /// Why it could not take over now.
    pub obstacle: Option<String>,
    /// Whether it lacks the space to store snapshots.
    pub is_full: bool,
    /// On the primary: a problem that every node should show.
    pub problem: Option<String>,
    /// The settings that must be equal on all nodes, as names and values.
    #[serde(deserialize_with = "bounded::list::<_, _, { limits::DEFINITION_SETTINGS_MAX }>")]
    pub definition: Vec<(String, String)>,
    /// On the primary: how the service is doing.
    pub health_report: HealthReport,
    /// Its priority in an election, if it could win one now.
    pub priority: Option<u32>,
    /// Whether it has the guest's memory loaded, as the hot standby.
    pub is_hot: bool,
    /// Whether it has failed to load that memory.
    pub stays_cold: bool,
    /// The number of the last snapshot whose memory it has loaded completely, or 0.
    pub loaded_seq: u64,
}

/// What only one node can observe of a service. Most of it comes from the primary, for display on the other nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthReport {
    /// A set of conditions, one per bit. The node defines them, and ignores those that it does not know.
    pub conditions: u32,
    /// The guest's pause for the newest snapshot, in microseconds.
    pub pause_us: Option<u32>,
    /// The time from the start of the newest snapshot to its commit, in milliseconds.
    pub snapshot_ms: u32,
    /// The time between snapshots in milliseconds, while a condition says why it exceeds the configured one.
    pub interval_ms: u32,
}

/// A node's view of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// The cursor for the next request.
    pub cursor: Cursor,
    /// The records that changed since the requested cursor.
    #[serde(deserialize_with = "bounded::list::<_, _, { limits::RUNS_MAX }>")]
    pub runs: Vec<RunRecord>,
    /// The primary that the node follows, or is.
    pub primary: Option<Term>,
    /// Whether the node counts towards that primary's majority.
    pub backs_primary: bool,
    /// Whether a client is waiting at the node for a primary.
    pub has_waiting_client: bool,
    /// The newest snapshot of each branch in the node's store.
    #[serde(deserialize_with = "bounded::list::<_, _, { limits::TIPS_MAX }>")]
    pub tips: Vec<SnapshotSummary>,
    /// Whether it could run the service.
    pub readiness: Readiness,
    /// The service's power state, and the node's part in changes to it.
    pub lifecycle: Lifecycle,
}

/// A primary's report to a rival primary. The sender holds its output until the verdict or a timeout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BranchReport {
    /// The sender's term.
    pub term: Term,
    /// Increases with each report. A report voids all earlier ones.
    pub attempt: u64,
    /// Whether more than half of the members back the sender.
    pub has_majority: bool,
    /// The sender's priority.
    pub priority: u32,
    /// All run records of the sender.
    #[serde(deserialize_with = "bounded::list::<_, _, { limits::RUNS_MAX }>")]
    pub runs: Vec<RunRecord>,
}

/// The outcome of `snapctl resolve`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resolution {
    /// The term in which the service continues.
    pub term: Term,
    /// The snapshot that the service is restored from; none if the running branch was kept.
    pub restored: Option<SnapshotSummary>,
    /// The pins that hold the other branches.
    #[serde(deserialize_with = "bounded::list::<_, _, { limits::RUNS_MAX }>")]
    pub pinned: Vec<(PinName, SnapshotId)>,
}
