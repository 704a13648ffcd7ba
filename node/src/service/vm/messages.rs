//! What the thread that owns a service's VM is told, and what it says.

use std::sync::Arc;
use std::time::Instant;

use sustain_gossip::RemoteSnapshot;
use sustain_proto::{SnapshotId, Term, TermOrigin};
use sustain_vmdriver::{ChannelInput, ChannelLink, GuestAgent, GuestError, WakeReport};
use tokio::sync::oneshot;

use crate::logic::{Event, SnapshotToken};
use crate::service::types::{Ports, ProblemKind};

/// What the thread is told.
pub(crate) enum VmCommand {
    Boot {
        term: Term,
    },
    Prepare {
        term: Term,
        snapshot: SnapshotId,
        /// The snapshot, where a part of it is elsewhere.
        remote: Option<Arc<RemoteSnapshot>>,
    },
    Resume {
        term: Term,
        origin: Option<TermOrigin>,
        parent: SnapshotId,
    },
    /// Take the next snapshots in this term, if it belongs to the running VM.
    Renew {
        term: Term,
    },
    /// The guest asks for a snapshot: one that is begun from now on.
    Snapshot {
        token: SnapshotToken,
    },
    /// Take a snapshot to hand the service over with. After the last one the guest stands still.
    Save {
        last: bool,
    },
    /// What this snapshot has is in the running service: the next one continues both. Tell its number, and take it now
    /// if that is possible.
    SaveMerged {
        head: SnapshotId,
        answer: oneshot::Sender<u64>,
    },
    /// The service has given its first answer: it is worth a snapshot from now on.
    Healthy,
    /// Tell how programs are run in the guest.
    Agent {
        answer: oneshot::Sender<Result<Arc<dyn GuestAgent>, GuestError>>,
    },
    Stop,
}

/// What the thread says.
pub(crate) enum VmReport {
    Event(Event),
    Renewed {
        term: Term,
        origin: Option<TermOrigin>,
    },
    /// The VM could not be restored, for a reason that lies in this node.
    NodeFailed(Term, String),
    /// A snapshot failed because the disk is full.
    OutOfSpace,
    /// Why the guest's clock is not corrected; none once it is again.
    ClockWarning(Option<String>),
    Running {
        ports: Ports,
        pid: u32,
        channel: Option<OpenChannel>,
        incomplete: Option<Arc<RemoteSnapshot>>,
    },
    /// All of the snapshot that the VM was restored from is here now.
    Complete {
        snapshot: SnapshotId,
        bytes_fetched: u64,
    },
    Restored {
        snapshot: SnapshotId,
        seq: u64,
    },
    /// What a restored guest was told of where and when it is.
    Woken(WakeReport),
    /// The guest of this reign's VM says something.
    GuestInput {
        term: Term,
        input: ChannelInput,
    },
    /// The guest stands still by itself, since its disk cannot be used now; or no longer.
    Stalled(bool),
    /// What became of a snapshot that the guest asked for.
    SnapshotDone {
        token: SnapshotToken,
        outcome: Result<u64, String>,
    },
    /// The number of the snapshot that was to be taken for a hand-over; none if it could not be.
    Saved(Option<u64>),
    Snapshot(Box<SnapshotReport>),
    Rebased {
        base: SnapshotId,
        newest: SnapshotId,
        dropped: usize,
    },
    Warning(String),
    /// A problem that lasts until something else is said.
    Problem(ProblemKind, String),
}

/// The channel of a guest that runs from now on.
pub(crate) struct OpenChannel {
    pub(crate) term: Term,
    pub(crate) link: ChannelLink,
    /// The number of the snapshot that it was restored from, if it had the channel open then.
    pub(crate) restored: Option<u64>,
}

/// A snapshot that was taken and committed.
pub(crate) struct SnapshotReport {
    pub(crate) push: sustain_store::PushReport,
    pub(crate) pause_ms: f64,
    /// When the guest went on after it.
    pub(crate) resumed_at: Instant,
    pub(crate) seconds: f64,
}
