//! The inputs of a service's state machine.

use std::collections::BTreeSet;

use sustain_proto::wire::{Ballot, Heartbeat, SnapshotSummary};
use sustain_proto::{NodeId, SnapshotId, Term, TermOrigin};

use super::branches::PeerAnswer;
use super::synchronous::{Elected, NotElected};

/// An input to the state machine.
#[derive(Debug, Clone)]
pub enum Input {
    /// Time has passed. Sent at least every half heartbeat interval.
    Tick,
    /// A primary's heartbeat arrived.
    Heartbeat(Heartbeat),
    /// A peer's reachability changed.
    Peer { node: NodeId, reachable: bool },
    /// The current set of other members.
    Members(BTreeSet<NodeId>),
    /// A peer requested a ballot because it lost contact with a primary.
    Polled { from: NodeId, lost: Option<Term> },
    /// A peer answered this node's poll. There is no ballot if the request failed.
    Ballot { from: NodeId, round: u64, ballot: Option<Ballot> },
    /// A peer is taking over, or answered this node's claim with the greatest term that it knows.
    Claimed { term: Term, origin: Option<TermOrigin> },
    /// A peer received this node's claim and knows of no greater term.
    Acknowledged { from: NodeId, term: Term },
    /// The snapshots of the service in this node's own store, oldest first.
    Known(Vec<SnapshotSummary>),
    /// Whether this node has the key of the newest snapshot in its store. Without it, the node cannot run the
    /// service.
    Readable(bool),
    /// Whether this node's store has any snapshot of the service, even a damaged or incomplete one.
    HasManifests(bool),
    /// The data needed for the restore is in this node's store.
    Gathered { term: Term },
    /// The snapshot could not be gathered.
    GatherFailed { term: Term, snapshot: SnapshotId },
    /// The snapshot could not be gathered, because a rebase has replaced its ID `former` with `current` in this node's
    /// store.
    Renamed { term: Term, former: SnapshotId, current: SnapshotId },
    /// The VM is loaded and ready to start.
    Prepared { term: Term },
    /// The VM runs.
    Running { term: Term },
    /// The VM could not be restored or started.
    StartFailed { term: Term },
    /// The VM of this term exited unexpectedly.
    Exited { term: Term },
    /// The VM of this term is running, but its service fails the health check.
    Silent { term: Term },
    /// This node is shutting down. It abandons any takeover in progress and starts no new one.
    Leaving,
    /// The primary of this term will hand the service over to this node.
    Favoured { term: Term },
    /// The VM of this term is paused, and the other nodes have the data needed to resume it.
    HandedOver { term: Term },
    /// The other nodes have stored everything from this node's term, for the winning primary to merge.
    Kept { term: Term },
    /// The VM was stopped as requested.
    Stopped,
    /// A snapshot was taken and committed to the node's own store.
    Taken { seq: u64 },
    /// A snapshot became durable.
    Durable { snapshot: SnapshotId, seq: u64, level: u32 },
    /// A peer answered a request for its view.
    Answer { from: NodeId, answer: PeerAnswer },
    /// A rival primary answered this node's report.
    Verdict { attempt: u64, winner: Option<Term> },
    /// The VM takes its snapshots in this term from now on.
    Renewed { term: Term, origin: Option<TermOrigin> },
    /// A requested snapshot was taken with this number, or failed.
    Paused(Option<u64>),
    /// The takeover in this term failed for a reason that lies in this node, not in the snapshot.
    NodeFailed { term: Term },
    /// The replicas of the checkpoint log have answered this node's campaign in a term.
    LogElection { term: Term, outcome: Box<Result<Elected, NotElected>> },
    /// A replica has told the leader of the checkpoint log that it has promised this greater term.
    Superseded(Term),
}
