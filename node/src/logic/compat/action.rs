//! The released outputs of a service's state machine.

use sustain_proto::wire::{Heartbeat, SnapshotSummary};
use sustain_proto::{SnapshotId, Term, TermOrigin};

use crate::logic::Role;

/// An instruction for the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Send a heartbeat to every node.
    Heartbeat(Heartbeat),
    /// Request a ballot from every node. Responses arrive as [`Event::Ballot`](super::Event::Ballot).
    Poll {
        /// The poll's number, which identifies late responses.
        round: u64,
        /// The term of the lost primary.
        lost: Option<Term>,
    },
    /// Announce to every node that this one is taking over.
    Claim {
        /// The new term.
        term: Term,
        /// The point from which it continues.
        origin: Option<TermOrigin>,
    },
    /// Report that a snapshot failed on every node that could run it, and that the service resumes from an older one.
    PassedOver {
        /// The failed snapshot. It stays in the stores as a head.
        passed: SnapshotSummary,
        /// The snapshot that is restored instead.
        instead: SnapshotSummary,
    },
    /// Fetch the missing parts of a snapshot into the local store.
    Gather {
        /// The term of the takeover.
        term: Term,
        /// The snapshot.
        snapshot: SnapshotId,
    },
    /// Load a snapshot into a VM without starting it.
    Prepare {
        /// The term of the takeover.
        term: Term,
        /// The snapshot.
        snapshot: SnapshotId,
    },
    /// Start the VM that was prepared.
    Resume {
        /// The term.
        term: Term,
        /// The point from which it continues.
        origin: Option<TermOrigin>,
        /// The restored snapshot, parent of the term's first one.
        parent: SnapshotId,
    },
    /// Boot the service's VM for the first time.
    Boot {
        /// The term.
        term: Term,
    },
    /// Take a last snapshot, leave the VM paused, and replicate the snapshot for another primary to merge.
    StandStill,
    /// Stop the prepared or running VM, and cancel its pending work.
    Stop,
    /// Route clients to this term's primary.
    Follow {
        /// The primary's term, or `None` while there is no primary.
        term: Option<Term>,
    },
    /// Report a role change in logs, status and events.
    Changed {
        /// The old role.
        from: Role,
        /// The new role.
        to: Role,
        /// The term concerned.
        term: Option<Term>,
        /// The reason, for display.
        why: &'static str,
    },
}
