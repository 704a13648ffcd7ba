//! The messages between a service's driver and its VM thread.

use std::sync::Arc;
use std::time::Instant;

use sustain_failover::handover::departure::Patience;
use sustain_failover::operation::Step;
use sustain_failover::pacing::Stretch;
use sustain_failover::{Input, SnapshotToken};
use sustain_gossip::RemoteSnapshot;
use sustain_proto::wire::Hardware;
use sustain_proto::{Held, PinName, SnapshotId, Term, TermOrigin};
use sustain_vmdriver::{ChannelInput, ChannelLink, GuestAgent, GuestError, KernelState, Vm, WakeReport};
use tokio::sync::oneshot;

use super::backfill::Remainder;
use super::rebase::Staging;
use super::replay::Tail;
use crate::service::commit::Ports;
use crate::service::types::requests::{Freed, Seed};
use crate::service::types::{ProblemKind, VmSettings};

/// A command to the VM thread.
pub(crate) enum VmCommand {
    Boot {
        term: Term,
    },
    Prepare {
        term: Term,
        snapshot: SnapshotId,
        /// The snapshot, if part of it is still on peers.
        remote: Option<Arc<RemoteSnapshot>>,
        cold_boot: ColdBoot,
        /// The checkpoints after the snapshot.
        tail: Option<Tail>,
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
    /// Take a snapshot that the guest requested. It begins after the request.
    Snapshot {
        token: SnapshotToken,
    },
    /// Take a snapshot now. The guest stays paused after the `last` one, and any other resumes it.
    Save {
        last: bool,
    },
    /// Let a guest in disk mode write its cache back.
    SyncGuest,
    /// Prepare a guest in disk mode for a handover.
    PrepareToLeave(Patience),
    /// Undo that preparation.
    CancelLeaving,
    /// Leave the guest paused after its next checkpoint, and take that now. [`VmCommand::Save`] resumes it.
    LastCheckpoint,
    /// Make `head` the second parent of the next snapshot, answer with that snapshot's number, and take it now if
    /// possible.
    SaveMerged {
        head: SnapshotId,
        answer: oneshot::Sender<u64>,
    },
    /// The service has passed its first probe, so its state is worth saving from now on.
    Healthy,
    /// Return the guest agent, which runs programs in the guest.
    Agent {
        answer: oneshot::Sender<Result<Arc<dyn GuestAgent>, GuestError>>,
    },
    /// Return the guest agent if the VM is on trial and powered on, and otherwise drop `answer`.
    TrialAgent {
        answer: oneshot::Sender<Result<Arc<dyn GuestAgent>, GuestError>>,
    },
    /// Replace the cloud-init seed, and then do a step that powers the VM on.
    StepWithSeed {
        id: u64,
        step: Step,
        seed: Seed,
    },
    /// Do a step of an operator's command.
    Step {
        id: u64,
        step: Step,
    },
    /// Call a function with the VM, if there is one.
    With(VmWork),
    /// Use these settings from now on.
    Reconfigure(Box<VmSettings>),
    /// Take another snapshot even if the VM is idle or powered off, so that its durability is assessed again.
    Refresh,
    /// Take a snapshot as soon as the pacer allows.
    Hasten,
    /// Free the space that no retained snapshot needs.
    Collect {
        answer: oneshot::Sender<Result<Freed, String>>,
    },
    /// A checkpoint may be due, or a snapshot complete.
    Wake,
    Stop,
}

pub(crate) type VmWork = Box<dyn FnOnce(&mut dyn Vm) + Send>;

/// When a takeover boots from the snapshot's disk instead of resuming its memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ColdBoot {
    Never,
    /// If this host cannot restore the memory, and disk mode has promised nothing that is only there.
    IfOptional,
    /// If this host cannot restore the memory.
    IfNeeded,
    Always,
    /// As `Always`, on an operator's order, which also applies pending hardware.
    Ordered,
}

impl ColdBoot {
    pub(super) const fn skips_memory(self) -> bool {
        matches!(self, Self::Always | Self::Ordered)
    }
}

/// A report from the VM thread.
pub(crate) enum VmReport {
    Input(Input),
    Renewed {
        term: Term,
        origin: Option<TermOrigin>,
    },
    /// The restore failed because of this node, not because of the snapshot.
    NodeFailed(Term, String),
    /// A snapshot failed because the disk is full.
    OutOfSpace,
    /// What is wrong with the guest's clock and network now.
    GuestWarnings(Vec<String>),
    Started(Box<Started>),
    /// The snapshot's memory cannot be restored here, for this reason, so its disk is booted.
    ColdBooting(String),
    /// A rollback has saved this state and paused the guest.
    Frozen(Held),
    /// The current command depends on the snapshot with this number.
    Awaits(u64),
    /// The current command has pinned the state that it leaves.
    Pinned(PinName),
    /// The bytes that a guest which is asked to shut down has written to its disk so far.
    DiskWritten(u64),
    /// The guest has panicked or reset its machine.
    Kernel(KernelState),
    /// The outcome of [`VmCommand::Step`].
    Stepped {
        id: u64,
        step: Step,
        outcome: Result<(), String>,
    },
    /// The restored snapshot is now complete in the store.
    Complete {
        snapshot: SnapshotId,
        bytes_fetched: u64,
    },
    Restored {
        snapshot: SnapshotId,
        seq: u64,
    },
    /// The adjustments made to a restored guest.
    Woken(WakeReport),
    /// Input on the channel of the guest that runs in this term.
    GuestInput {
        term: Term,
        input: ChannelInput,
    },
    /// Whether the guest is paused because its disk is unavailable.
    Stalled(bool),
    /// The outcome of a snapshot that the guest requested.
    SnapshotDone {
        token: SnapshotToken,
        outcome: Result<u64, String>,
    },
    /// The number of the snapshot taken for [`VmCommand::Save`]; none if it failed.
    Saved(Option<u64>),
    /// The outcome of [`VmCommand::PrepareToLeave`]: whether the successor can resume the guest's memory.
    ReadyToLeave {
        has_memory: bool,
    },
    /// The ticket whose release means that the checkpoint for [`VmCommand::LastCheckpoint`] is committed; none if no
    /// checkpoint will be taken.
    LastTicket(Option<u64>),
    Snapshot(Box<SnapshotReport>),
    /// The pace of snapshots. Sent when it changes, and repeated at the pacer's ticks while no snapshot fails.
    Paced(Option<Stretch>),
    Rebased {
        base: SnapshotId,
        newest: SnapshotId,
        dropped: usize,
        staging: Option<Arc<Staging>>,
    },
    Warning(String),
    /// A problem that the status shows until it is cleared.
    Problem(ProblemKind, String),
}

/// A VM that has started, was replaced, or has powered on or off.
pub(crate) struct Started {
    pub(crate) start: Start,
    /// None if it is powered off.
    pub(crate) ports: Option<Ports>,
    pub(crate) pid: u32,
    pub(crate) channel: Option<OpenChannel>,
    pub(crate) remainder: Option<Arc<Remainder>>,
    pub(crate) hardware: Option<Hardware>,
    /// The number of the first snapshot of this state.
    pub(crate) since_seq: u64,
}

/// How a VM came to its state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Start {
    Booted,
    Resumed,
    Off,
}

/// The channel of a guest that has just started.
pub(crate) struct OpenChannel {
    pub(crate) term: Term,
    pub(crate) link: ChannelLink,
    /// The number of the restored snapshot, if the guest had the channel open in it.
    pub(crate) restored: Option<u64>,
}

/// A snapshot that was taken and committed.
pub(crate) struct SnapshotReport {
    pub(crate) push: sustain_store::PushReport,
    pub(crate) pause_ms: f64,
    /// When the guest resumed.
    pub(crate) resumed_at: Instant,
    pub(crate) seconds: f64,
}
