//! The messages in the inbox of a service's driver: requests from the handle, and results of the jobs' tasks.

use std::collections::BTreeSet;
use std::sync::Arc;

use sustain_failover::branches::PeerAnswer;
use sustain_failover::pins::{Mirror, PinReport, PinTable};
use sustain_failover::{Head, Input};
use sustain_gossip::RemoteSnapshot;
use sustain_proto::wire::{Ballot, Call, Reply, SnapshotSummary};
use sustain_proto::{Forks, Held, KeyId, NodeId, SnapshotId, Stored, Term, TermOrigin};
use sustain_store::Store;
use tokio::sync::oneshot;

use super::commit::Ports;
use super::status::{DrillOutcome, Fate, Loss, ServiceStatus};
use super::types::requests::{Request, Response};
use super::types::service_health::ServiceHealth;
use super::types::{Addendum, ProblemKind};
use super::vm::VmCommand;
use super::vm::proof::Examination;

/// The refusal for a request that the driver will never answer.
pub(crate) const STOPPING: &str = "the node is stopping";

/// Receives the result of a request, or the reason for its refusal.
pub(crate) type Answer<T> = oneshot::Sender<Result<T, String>>;

/// Why a probe has failed.
pub(crate) struct ProbeFailure {
    pub(crate) why: String,
    /// The guest has sent something, such as an error status.
    pub(crate) is_answer: bool,
}

pub(crate) enum Command {
    /// An input for the state machine.
    Input(Input),
    /// A call from a peer or from the admin API.
    Call(Call, oneshot::Sender<Reply>),
    /// A peer asks for this node's ballot.
    Poll { from: NodeId, lost: Option<Term>, answer: oneshot::Sender<Ballot> },
    /// A peer claims a term. The answer is the greatest term known here.
    Claim { term: Term, origin: Option<TermOrigin>, answer: oneshot::Sender<Option<Term>> },
    /// A peer refuses requests about the service.
    Refused(NodeId),
    /// A peer has answered the request for its view.
    Viewed { from: NodeId, answer: PeerAnswer, addendum: Addendum },
    /// This node has tried to load a snapshot. There is no result if that snapshot has gone meanwhile.
    Proven(Option<Box<Examination>>),
    /// Enough of a snapshot is here to restore it, and the rest is on peers.
    Startable { term: Term, remote: Arc<RemoteSnapshot> },
    /// The takeover in this term failed because of this node, not because of the snapshot.
    NodeFailed(Term, String),
    /// A task has found a problem.
    Problem(ProblemKind, String),
    /// Asks for the service's status.
    Status { answer: oneshot::Sender<ServiceStatus> },
    /// Asks for the facts that monitoring needs.
    ServiceHealth { answer: oneshot::Sender<ServiceHealth> },

    /// A snapshot now survives this many node losses.
    Level { snapshot: SnapshotId, level: Option<u32> },
    /// The store's snapshots of this service may have changed.
    Refresh,
    /// The store was listed, unless that failed.
    Listed(Option<Listing>),
    /// This node's catalog of a term lacks the term's last snapshot.
    Unlisted(SnapshotSummary),
    /// The tail of an abandoned log was saved as this snapshot.
    Salvaged(SnapshotId),
    /// Asks for the first snapshot that includes all work done so far.
    Mark { answer: Answer<Held> },
    /// Asks whether a mark is durable.
    Fate { mark: Held, answer: oneshot::Sender<Fate> },

    /// The node is shutting down. `done` is signalled when the service may stop here.
    Leave { done: oneshot::Sender<()> },
    /// A peer is shutting down. The answer is whether it may go.
    Release { peer: NodeId, answer: oneshot::Sender<bool> },
    /// The driver is about to end. `done` is signalled when a primary has taken its last snapshot.
    Retire { done: oneshot::Sender<()> },
    /// Asks this primary to hand the service over to a node.
    Move { to: NodeId, answer: Answer<()> },
    /// The primary of this term offers the service to this node. The answer is whether it can take over.
    Offer { term: Term, answer: oneshot::Sender<bool> },
    /// The chosen standby is ready to take over from this term.
    HandOver { to: NodeId, term: Term, answer: Answer<()> },

    /// An operator's request, from this node or authenticated.
    Request(Request, oneshot::Sender<Response>),
    /// The program of the update with this ID has ended.
    Applied { id: u64, outcome: Result<(), String> },
    /// An operator orders this node to take over. The answer is false if there was a primary already.
    TakeOver { cold_boot: bool, accepts_loss: bool, answer: Answer<bool> },
    /// Concerns the shared pins.
    Pins(PinCommand),

    /// Asks for the stored snapshots that the running service descends from.
    GetBranch { answer: oneshot::Sender<BTreeSet<Held>> },
    /// Asks for the running branch.
    GetRunningBranch { answer: oneshot::Sender<Option<RunningBranch>> },
    /// A message for the jobs that merge, resolve or give up other branches.
    Merge(MergeCommand),
    /// A command to pass on to the VM thread.
    ForVm(VmCommand),
    /// A raw part of an upload. The answer is the offset to continue at, unless the ticket is unknown.
    Supply { ticket: u64, offset: u64, bytes: Vec<u8>, answer: oneshot::Sender<Option<u64>> },
    /// A peer sends an upload, which fills its uplink.
    SpareUplink { peer: NodeId, answer: oneshot::Sender<()> },

    /// A probe has ended: of the local VM of `term`, or of a remote primary.
    Probed { term: Option<Term>, outcome: Result<(), ProbeFailure> },
    /// A request for the containers in the VM of `term` has ended.
    Containers { term: Term, report: String },
    /// Asks for a drill of a downloaded snapshot, or else of this node's own state.
    Drill { downloaded: Option<Downloaded>, answer: Answer<DrillOutcome> },
    /// A drill has ended. There is no report if it was cancelled.
    Drilled(Option<DrillOutcome>),
    /// Sets whether this node runs a copy.
    Copy { is_wanted: bool, answer: Answer<()> },
    /// This node's copy has started or ended.
    Copied(CopyUpdate),
}

pub(crate) enum MergeCommand {
    /// The forks that a peer knows.
    Forks(Box<Forks>),
    /// Asks for the forks that this node knows.
    GetForks { answer: oneshot::Sender<Forks> },
    /// A merge has ended, with the number of the first snapshot that includes it and the size of the export.
    Merged { term: Term, head: Head, outcome: Result<(u64, u64), String> },
    /// These heads of other branches are not in this node's store.
    Missing(Vec<Head>),
    /// Asks this primary to declare a branch lost.
    DeclareLost(LossRequest),
    /// The snapshots from number `seq` on have the lost head as an ancestor; none if the VM thread did not answer.
    DeclaredLost { term: Term, head: Head, seq: Option<u64>, loss: Box<Loss>, answer: Option<Answer<Loss>> },
    /// The outcome of pinning a branch that a resolution has left behind.
    Pinned(Result<Held, String>),
    /// The snapshots from number `seq` on have this head as an ancestor, so the stores may prune it.
    Pruned { term: Term, head: Head, seq: Option<u64> },
}

/// The service's snapshots in the store.
pub(crate) struct Listing {
    pub(crate) stored: Vec<Stored>,
    /// The heads that were merged, as the primaries report.
    pub(crate) merged: BTreeSet<Held>,
    /// The pinned snapshots that the nodes of another cluster have taken, from which this one was recovered.
    pub(crate) inherited: BTreeSet<Held>,
    /// The key of the newest snapshot, if this node lacks it.
    pub(crate) missing_key: Option<KeyId>,
    /// Whether the store has any snapshot, including the damaged and incomplete ones that `stored` omits.
    pub(crate) has_manifests: bool,
}

/// A snapshot from the archive, in a store of its own.
pub(crate) struct Downloaded {
    pub(crate) store: Store,
    pub(crate) snapshot: SnapshotId,
    pub(crate) seq: u64,
}

/// The branch of a primary that no other node can be known to have replaced.
pub(crate) struct RunningBranch {
    pub(crate) term: Term,
    /// Whether this node reaches a majority of the members.
    pub(crate) has_majority: bool,
    /// The stored snapshots that the service descends from.
    pub(crate) stored: BTreeSet<Held>,
    /// The number of the primary's newest snapshot; none if the next one is overdue.
    pub(crate) current_seq: Option<u64>,
}

pub(crate) struct LossRequest {
    pub(crate) head: Head,
    pub(crate) why: String,
    pub(crate) answer: Option<Answer<Loss>>,
}

pub(crate) enum CopyUpdate {
    Running(Ports),
    /// With the reason, unless it was stopped on purpose.
    Ended(Result<(), String>),
}

/// The messages for the shared pins.
pub(crate) enum PinCommand {
    /// Merges a table into this node's. The answer follows the next comparison with the store.
    Merge { table: PinTable, answer: oneshot::Sender<PinReport> },
    /// The pins were compared with the store.
    Checked(Box<CheckedPins>),
}

/// The result of a comparison of the shared pins with the store.
pub(crate) struct CheckedPins {
    pub(crate) mirror: Mirror,
    /// None if the store's pins are unreadable.
    pub(crate) report: Option<PinReport>,
    pub(crate) error: Option<String>,
}
