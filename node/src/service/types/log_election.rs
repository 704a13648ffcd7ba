//! The outcome of an election among the replicas of a checkpoint log.

use sustain_log::{Chain, NoQuorum, Point, Voter};
use sustain_proto::Term;
use sustain_proto::wire::SnapshotSummary;

/// This node may lead the log.
#[derive(Debug)]
pub(crate) struct Elected {
    pub(crate) voters: Vec<Voter>,
    /// The last index that a replica has reported.
    pub(crate) last_index: u64,
    pub(crate) origin: Origin,
    /// An operator accepts the loss of data.
    pub(crate) is_forced: bool,
}

/// The state from which a term continues.
#[derive(Debug)]
pub(crate) enum Origin {
    /// That of the VM that runs on this node.
    Running,
    /// A snapshot that includes the whole log.
    Snapshot(SnapshotSummary),
    /// The snapshot of the restore point `from`, and the chain's entries after it. The chain may begin earlier.
    Log { chain: Box<Chain>, from: Point },
}

#[derive(Debug)]
pub(crate) enum NotElected {
    Superseded(Term),
    /// The log continues this snapshot, not the proposed one.
    Propose(SnapshotSummary),
    NoQuorum(NoQuorum),
    /// The log cannot be fetched, for this reason.
    Fetch(String),
}
