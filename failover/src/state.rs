//! The states of the failover machine (Fig. 1 of the paper).

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use sustain_proto::wire::Ballot;
use sustain_proto::{NodeId, SnapshotId, Term, TermOrigin};

/// A node's role for one service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// Standby: follows a primary, or waits for one.
    Candidate,
    /// Has lost the primary and polls the other nodes.
    Electing,
    /// Has claimed the service and gathers the snapshot to restore.
    Gathering,
    /// Loads and starts the VM.
    Restoring,
    /// Primary: runs the VM.
    Server,
    /// Has lost to another primary, which will merge this branch. The VM is paused until the other nodes have the
    /// branch.
    Merging,
    /// Has lost to another primary and is stopping its VM.
    Yielding,
}

impl Role {
    /// The role's name in JSON and on the guest channel.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Candidate => "candidate",
            Self::Electing => "electing",
            Self::Gathering => "gathering",
            Self::Restoring => "restoring",
            Self::Server => "server",
            Self::Merging => "merging",
            Self::Yielding => "yielding",
        }
    }
}

/// A leadership that this node has claimed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leadership {
    /// Its term.
    pub term: Term,
    /// The point from which it continues. `None` for a service's first start.
    pub origin: Option<TermOrigin>,
    /// The snapshot that it continues. `None` for a service's first start.
    pub parent: Option<SnapshotId>,
}

impl Leadership {
    /// Number of the snapshot that it continues.
    #[must_use]
    pub fn begun_seq(&self) -> u64 {
        self.origin.map_or(0, |origin| origin.seq)
    }
}

/// A role with its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum State {
    /// See [`Role::Candidate`].
    Candidate {
        /// No election starts before this time.
        patient_until_ms: u64,
    },
    /// See [`Role::Electing`].
    Electing {
        /// The poll's number.
        round: u64,
        /// The term of the lost primary.
        lost: Option<Term>,
        /// Reachable peers that have not answered yet.
        awaited: BTreeSet<NodeId>,
        /// The ballots received.
        ballots: BTreeMap<NodeId, Ballot>,
        /// The time at which the ballots are counted, even if some are missing.
        deadline_ms: u64,
    },
    /// See [`Role::Gathering`].
    Gathering(Leadership),
    /// See [`Role::Restoring`].
    Restoring(Leadership),
    /// See [`Role::Server`].
    Server(Leadership),
    /// See [`Role::Merging`].
    Merging(Leadership),
    /// See [`Role::Yielding`].
    Yielding,
}

impl State {
    /// The role of this state.
    #[must_use]
    pub const fn role(&self) -> Role {
        match self {
            Self::Candidate { .. } => Role::Candidate,
            Self::Electing { .. } => Role::Electing,
            Self::Gathering(_) => Role::Gathering,
            Self::Restoring(_) => Role::Restoring,
            Self::Server(_) => Role::Server,
            Self::Merging(_) => Role::Merging,
            Self::Yielding => Role::Yielding,
        }
    }

    /// The leadership that this node has claimed, if any.
    #[must_use]
    pub const fn reign(&self) -> Option<&Leadership> {
        match self {
            Self::Gathering(leadership) | Self::Restoring(leadership) | Self::Server(leadership) => {
                Some(leadership)
            }
            Self::Candidate { .. } | Self::Electing { .. } | Self::Merging(_) | Self::Yielding => None,
        }
    }

    /// Returns the term of [`Self::reign`].
    pub fn leading_term(&self) -> Option<Term> {
        self.reign().map(|leadership| leadership.term)
    }

    /// The leadership whose snapshots this node replicates, including one that has ended and awaits its merge.
    #[must_use]
    pub const fn kept_reign(&self) -> Option<&Leadership> {
        match self {
            Self::Merging(leadership) => Some(leadership),
            other => other.reign(),
        }
    }
}

/// Whether a role transition is allowed. The diagram is in `machine.rs`.
#[must_use]
pub(crate) const fn is_legal(from: Role, to: Role) -> bool {
    use Role::{Candidate, Electing, Gathering, Merging, Restoring, Server, Yielding};
    matches!(
        (from, to),
        (Candidate, Electing)
            | (Electing, Candidate | Gathering | Restoring)
            | (Gathering, Restoring | Electing | Yielding)
            | (Restoring, Server | Electing | Yielding)
            | (Server, Electing | Merging | Yielding)
            | (Merging, Yielding)
            | (Yielding, Candidate)
    )
}
