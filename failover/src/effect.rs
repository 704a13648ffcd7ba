//! The outputs of a service's state machine.

use sustain_proto::wire::{BranchReport, Cursor, Heartbeat, SnapshotSummary};
use sustain_proto::{NodeId, SnapshotId, Term, TermOrigin};

use super::Role;
use super::synchronous::{Campaign, Elected, NotElected};

/// An instruction for the driver.
#[derive(Debug, Clone)]
pub enum Effect {
    /// Send a heartbeat to every node.
    Heartbeat(Heartbeat),
    /// Request a ballot from every node.
    Poll { round: u64, lost: Option<Term> },
    /// Announce to every node that this one is taking over.
    Claim { term: Term, origin: Option<TermOrigin> },
    /// Report that a snapshot failed on every node that could run it, and that the service resumes from an older one.
    PassedOver { passed: SnapshotSummary, instead: SnapshotSummary },
    /// Fetch the missing parts of a snapshot into the local store.
    Gather { term: Term, snapshot: SnapshotId },
    /// Load a snapshot into a VM without starting it.
    Prepare { term: Term, snapshot: SnapshotId },
    /// Start the VM that was prepared.
    Resume { term: Term, origin: Option<TermOrigin>, parent: SnapshotId },
    /// Boot the service's VM for the first time.
    Boot { term: Term },
    /// Take a last snapshot, leave the VM paused, and replicate the snapshot for another primary to merge.
    StandStill,
    /// Stop the prepared or running VM, and cancel its pending work.
    Stop,
    /// Route clients to this term's primary, or hold them if there is none.
    Follow { term: Option<Term> },
    /// Report a role change in logs, status and events.
    Changed { from: Role, to: Role, term: Option<Term>, why: &'static str },
    /// Request a peer's view of the service.
    AskView { peer: NodeId, cursor: Cursor },
    /// Send a report to a rival primary.
    Report { to: NodeId, report: BranchReport },
    /// Continue the running VM in this term.
    Renew(Term),
    /// Copy a snapshot into this node's store.
    Fetch(SnapshotId),
    /// Take a last snapshot and leave the VM paused.
    Pause,
    /// Undo [`Effect::Pause`].
    Unpause,
    /// Collect the promises of the checkpoint log's replicas. This replaces any earlier campaign.
    Campaign(Campaign),
    /// Lead the checkpoint log if the service is synchronous, and keep the entries that the takeover must replay.
    Lead(Box<Elected>),
    /// Report why a campaign has failed.
    NotElected { why: NotElected, is_takeover: bool },
}
