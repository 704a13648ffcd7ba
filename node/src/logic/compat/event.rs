//! The released inputs of a service's state machine.

use std::collections::BTreeSet;

use sustain_proto::wire::{Ballot, Heartbeat, SnapshotSummary};
use sustain_proto::{NodeId, SnapshotId, Term, TermOrigin};

/// An input to the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// Time has passed. Sent at least every half heartbeat interval.
    Tick,
    /// A primary's heartbeat arrived.
    Heartbeat(Heartbeat),
    /// A peer's reachability changed.
    Peer {
        /// The peer.
        node: NodeId,
        /// Whether it responds.
        reachable: bool,
    },
    /// The current set of other members.
    Members(BTreeSet<NodeId>),
    /// A peer requested a ballot because it lost contact with a primary.
    Polled {
        /// The peer.
        from: NodeId,
        /// The term of the lost primary, or `None` if the peer never heard one.
        lost: Option<Term>,
    },
    /// A peer answered this node's poll.
    Ballot {
        /// The peer.
        from: NodeId,
        /// The poll's number.
        round: u64,
        /// Its ballot, or `None` if the request failed.
        ballot: Option<Ballot>,
    },
    /// A peer is taking over, or answered this node's claim with the greatest term that it knows.
    Claimed {
        /// The term.
        term: Term,
        /// The point from which it continues. `None` if unknown, or for a service's first term.
        origin: Option<TermOrigin>,
    },
    /// A peer received this node's claim and knows of no greater term.
    Acknowledged {
        /// The peer.
        from: NodeId,
        /// The claimed term.
        term: Term,
    },
    /// The snapshots of the service in this node's own store, oldest first.
    Known(Vec<SnapshotSummary>),
    /// Whether this node has the key of the newest snapshot in its store. Without it, the node cannot run the
    /// service.
    Readable(bool),
    /// The data needed for the restore is in this node's store.
    Gathered {
        /// The term for which it was gathered.
        term: Term,
    },
    /// The snapshot could not be gathered.
    GatherFailed {
        /// The term of the takeover.
        term: Term,
        /// The snapshot.
        snapshot: SnapshotId,
    },
    /// The VM is loaded and ready to start.
    Prepared {
        /// The term for which it was prepared.
        term: Term,
    },
    /// The VM runs.
    Running {
        /// The term in which it was started.
        term: Term,
    },
    /// The VM could not be restored or started.
    StartFailed {
        /// The term.
        term: Term,
    },
    /// The VM of this term exited unexpectedly.
    Exited {
        /// The term.
        term: Term,
    },
    /// The VM of this term is running, but its service fails the health check.
    Silent {
        /// The term.
        term: Term,
    },
    /// This node is shutting down. It abandons any takeover in progress and starts no new one.
    Leaving,
    /// The primary of this term will hand the service over to this node.
    Favoured {
        /// The term.
        term: Term,
    },
    /// The VM of this term is paused, and the other nodes have the data needed to resume it.
    HandedOver {
        /// The term.
        term: Term,
    },
    /// The other nodes have stored everything from this node's term, for the winning primary to merge.
    Kept {
        /// The term.
        term: Term,
    },
    /// The VM was stopped as requested.
    Stopped,
    /// A snapshot was taken and committed to the node's own store.
    Taken {
        /// Its number.
        seq: u64,
    },
    /// A snapshot became durable.
    Durable {
        /// The snapshot.
        snapshot: SnapshotId,
        /// Its number.
        seq: u64,
        /// Losses that it survives.
        level: u32,
    },
}
