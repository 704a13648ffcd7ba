//! Read-only views of a state machine: its ballot, and the information for status and clients.

use sustain_proto::wire::{Ballot, Heartbeat};
use sustain_proto::{Lineage, NodeId, Term, TermOrigin, limits};

use super::machine::{Heard, Machine};
use super::{Role, State};

/// The reason that there is no primary and this node does not take over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// Too few nodes respond: the newest snapshot, or a healthy primary, may be elsewhere.
    TooFewAnswer {
        /// Number of nodes that responded, including this one.
        answered: usize,
        /// Number of members.
        nodes: usize,
        /// Whether the node waits indefinitely, because the service requires a quorum.
        for_ever: bool,
    },
    /// The node that ran the service when the others shut down is away, and may have a newer state than they do.
    PrimaryAway(NodeId),
    /// No snapshot is available, and the first start belongs to another node or is not allowed now.
    NothingToRestore,
    /// No responding node is eligible to run the service now.
    NobodyStands,
}

impl Machine {
    /// This node's response to a poll.
    #[must_use]
    pub fn ballot(&self, now_ms: u64) -> Ballot {
        let fresh_ms = self.adaptive_timeout_ms(self.config.timing.fresh_ms);
        let fresh = |heard: &Heard| now_ms.saturating_sub(heard.at_ms) <= fresh_ms;
        let first = self.known.len().saturating_sub(limits::CONTROL_SNAPSHOTS_MAX);
        Ballot {
            hears: self.state.leading_term().or_else(|| self.heard.filter(fresh).map(|heard| heard.term)),
            term_known: self.greatest,
            priority: self.priority(),
            eligible: self.stands(now_ms),
            able: self.able(),
            failed: self.failures.list(),
            snapshots: self.known[first..].to_vec(),
        }
    }

    /// The greatest term known for the service.
    #[must_use]
    pub fn greatest(&self) -> Option<Term> {
        self.greatest
    }

    /// The point from which a term continues, if known.
    #[must_use]
    pub fn origin(&self, term: &Term) -> Option<TermOrigin> {
        self.lineage.origin(term).flatten()
    }

    /// The known term records.
    #[must_use]
    pub fn lineage(&self) -> &Lineage {
        &self.lineage
    }

    /// The state, for status and tests.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// The number of reachable peers.
    #[must_use]
    pub fn reachable(&self) -> usize {
        self.reachable.len()
    }

    pub fn reaches(&self, node: &NodeId) -> bool {
        self.reachable.contains(node)
    }

    /// The role, for status.
    #[must_use]
    pub fn role(&self) -> Role {
        self.state.role()
    }

    /// This node's term, if it is the primary.
    pub const fn primary_term(&self) -> Option<Term> {
        match &self.state {
            State::Server(leadership) => Some(leadership.term),
            _ => None,
        }
    }

    /// The term of the primary that this node follows or is.
    #[must_use]
    pub fn following(&self) -> Option<Term> {
        match &self.state {
            State::Server(leadership) => Some(leadership.term),
            _ => self.heard.map(|heard| heard.term),
        }
    }

    /// The last heartbeat received or sent, which reports the durability that clients may rely on.
    #[must_use]
    pub fn watermark(&self) -> Option<&Heartbeat> {
        self.watermark.as_ref()
    }

    /// The number of the newest snapshot of the followed term. A claim precedes its term's first heartbeat, and until
    /// then the watermark has a number of the former primary.
    pub fn running_seq(&self) -> Option<u64> {
        let watermark = self.watermark.as_ref()?;
        let claimed = self.following().filter(|term| *term > watermark.term);
        match claimed.and_then(|term| self.origin(&term)) {
            Some(origin) => Some(origin.seq),
            None => Some(watermark.running_seq),
        }
    }

    /// The reason that the last election here produced no primary. `None` while there is one.
    #[must_use]
    pub fn obstacle(&self) -> Option<Obstacle> {
        self.obstacle
    }
}
