//! Decides how a primary gives up its service: by a handover, or at once because its disk is broken.
//!
//! [`HandOver`] orders the rounds of snapshots. [`Departure`] adds what depends on the cluster and on the mode: the
//! wait for the target of a move, and a last checkpoint in place of the last snapshot.

use sustain_proto::NodeId;

use crate::disk_health::DiskFault;
use crate::limits;
use crate::{HandOver, HandOverStep, Machine, Role};

/// How long a handover waits for the commit of its last checkpoint, before it takes a last snapshot instead.
const COMMIT_MS: u64 = 2_000;

/// How long the disk of an asynchronous service may hang. Leaving it loses work, which a disk that recovers would keep.
const ASYNC_HUNG_SECONDS: u32 = 30;

/// The circumstances in which a handover begins.
#[derive(Debug, Clone, Copy)]
pub struct Circumstances {
    /// The standby that has agreed to take over.
    pub target: Option<NodeId>,
    /// The node losses that a durable snapshot must survive.
    pub tolerance: u32,
    /// The service stays on this node if it cannot be saved.
    pub may_stay: bool,
    pub is_powered: bool,
    pub is_disk_full: bool,
}

/// How long a guest in disk mode gets to send its memory before a handover, and after that to shut down instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Patience {
    pub memory_ms: u64,
    pub shutdown_ms: u64,
}

impl Patience {
    /// The guest serves its clients while a move sends its memory, so only the operator waits.
    const MOVE: Self = Self { memory_ms: 600_000, shutdown_ms: 180_000 };

    /// Together with the handover itself, this fits into the 90 s that systemd gives a service to stop.
    const HURRIED: Self = Self { memory_ms: 15_000, shutdown_ms: 25_000 };

    /// The time that the VM thread gets beyond its deadlines.
    const MARGIN_MS: u64 = 3_000;

    /// `is_unreachable` tells that clients cannot reach the guest on this node.
    pub const fn of(circumstances: Circumstances, has_quorum: bool, is_unreachable: bool) -> Self {
        if circumstances.is_disk_full || (!has_quorum && circumstances.target.is_none()) {
            Self { memory_ms: 0, ..Self::HURRIED }
        } else if circumstances.target.is_none() || is_unreachable {
            Self::HURRIED
        } else {
            Self::MOVE
        }
    }

    pub const fn total_ms(self) -> u64 {
        self.memory_ms + self.shutdown_ms + Self::MARGIN_MS
    }
}

/// The state of the VM that the driver samples before each step.
#[derive(Debug, Clone, Copy)]
pub struct VmFacts {
    /// The guest runs, so it can take a checkpoint.
    pub is_running: bool,
    /// The number of the snapshot that the last mark waits for.
    pub marked_seq: u64,
    /// The last ticket whose output the log has released.
    pub released_ticket: u64,
    /// The log has a quorum, which has yet to commit the newest snapshot.
    pub awaits_commit: bool,
}

/// The next step of a handover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Take a snapshot while the guest keeps running.
    Snapshot,
    /// Hold the clients, take a checkpoint and leave the guest paused.
    LastCheckpoint,
    /// Hold the clients, take a snapshot and leave the guest paused.
    LastSnapshot,
    /// End the term. With `is_committed`, the log has everything that follows the last durable snapshot.
    Resign { is_committed: bool },
    /// Keep the service, because its state could not be saved or replicated.
    Stay,
    /// The handover is over, and the node may exit.
    Done,
}

/// How the guest's last state reaches the other nodes.
#[derive(Debug, Clone, Copy)]
enum Ending {
    Snapshot,
    /// The handover will try a checkpoint, before which a move's target should load the guest's memory.
    Checkpoint,
    /// The last checkpoint awaits its commit. It has no ticket until the VM thread has answered.
    Committing {
        ticket: Option<u64>,
        until_ms: u64,
    },
}

/// A handover in progress.
#[derive(Debug)]
pub struct Departure {
    pub rounds: HandOver,
    /// The standby that has accepted a move.
    pub target: Option<NodeId>,
    ending: Ending,
    /// How long a demoted primary waits for the peers to fetch its branch.
    merge_until_ms: u64,
}

impl Departure {
    pub fn begin(now_ms: u64, machine: &Machine, circumstances: Circumstances) -> Self {
        let Circumstances { target, tolerance, may_stay, is_powered, is_disk_full } = circumstances;
        // The log protects a synchronous service, so its handover need not wait for the slowest standby.
        let has_log = machine.is_logging() && is_powered;
        let mut rounds = HandOver::new(now_ms, if has_log { 0 } else { tolerance }, may_stay);
        if is_disk_full {
            rounds.disk_filled(now_ms);
        }
        if has_log && target.is_some() {
            rounds = rounds.awaiting_target(now_ms);
        }
        let ending = if has_log { Ending::Checkpoint } else { Ending::Snapshot };
        Self { rounds, target, ending, merge_until_ms: now_ms + limits::MERGE_LEAVE_MS }
    }

    /// Whether the handover ends with a checkpoint, so that no further snapshot follows.
    pub const fn is_committing(&self) -> bool {
        matches!(self.ending, Ending::Committing { .. })
    }

    /// Records the ticket of the last checkpoint, or that the VM takes none.
    pub const fn checkpoint_begun(&mut self, begun: Option<u64>) {
        if let Ending::Committing { ticket, until_ms } = &mut self.ending {
            *ticket = begun;
            if begun.is_none() {
                *until_ms = 0;
            }
        }
    }

    /// Returns the next step, if one is due.
    pub fn next(&mut self, now_ms: u64, machine: &Machine, vm: VmFacts) -> Option<Step> {
        match self.ending {
            Ending::Checkpoint if self.rounds.awaits_target(now_ms) => {
                self.check_target(machine);
            }
            Ending::Committing { ticket, until_ms } if machine.role() == Role::Server => {
                // The end of synchronous mode releases tickets that are not committed.
                if !machine.is_logging() || now_ms >= until_ms {
                    self.ending = Ending::Snapshot;
                    return Some(Step::LastSnapshot);
                }
                if ticket.is_some_and(|ticket| vm.released_ticket >= ticket) {
                    self.rounds.committed();
                }
            }
            _ => {}
        }
        match machine.role() {
            // The next takeover continues from the log, whichever snapshots are stored.
            Role::Server if vm.awaits_commit && self.rounds.is_replicating_last(now_ms) => return None,
            Role::Server => {}
            // The peers are still fetching the demoted primary's last snapshot.
            Role::Merging if now_ms < self.merge_until_ms => return None,
            _ => self.rounds.gone(now_ms),
        }
        // After stepping down, this node may succeed itself. Its new VM sends no output until the handover has ended.
        let has_successor = machine.following().is_some() || machine.state().leading_term().is_some();
        // A peer with a full disk will not store the last snapshot, however long the clients wait.
        Some(match self.rounds.next(now_ms, machine.healthy_stores(now_ms), has_successor)? {
            HandOverStep::Save => Step::Snapshot,
            HandOverStep::SaveLast => self.choose_ending(now_ms, machine, vm),
            HandOverStep::GiveUp => {
                let is_committed = self.is_committing();
                self.ending = Ending::Snapshot;
                Step::Resign { is_committed }
            }
            HandOverStep::Stay => Step::Stay,
            HandOverStep::Done => Step::Done,
        })
    }

    /// Ends the wait for a move's target once the target has loaded the guest's memory, or never will.
    fn check_target(&mut self, machine: &Machine) {
        let Some(target) = self.target else { return };
        match machine.last_view(&target) {
            Some(view) if machine.reaches(&target) && !view.readiness.stays_cold => {
                self.rounds.target_loaded(view.readiness.loaded_seq);
            }
            _ => self.rounds.target_ready(),
        }
    }

    /// Puts the guest's last state into the log if that suffices, and otherwise into a snapshot.
    fn choose_ending(&mut self, now_ms: u64, machine: &Machine, vm: VmFacts) -> Step {
        if !matches!(self.ending, Ending::Checkpoint) {
            return Step::LastSnapshot;
        }
        // A mark becomes durable only with the snapshot that it names.
        let is_marked = machine.watermark().is_none_or(|mark| mark.running_seq < vm.marked_seq);
        // When the whole cluster stops, the last snapshot is what `export` and `recover` find.
        let has_successor =
            self.target.is_some() || machine.views(now_ms).any(|(_, view)| view.readiness.priority.is_some());
        if machine.is_logging() && vm.is_running && has_successor && !is_marked {
            self.ending = Ending::Committing { ticket: None, until_ms: now_ms + COMMIT_MS };
            Step::LastCheckpoint
        } else {
            self.ending = Ending::Snapshot;
            Step::LastSnapshot
        }
    }
}

/// Whether a node whose disk has this fault ends its term, because the other nodes can run the service without it.
pub fn must_leave_disk(now_ms: u64, machine: &Machine, fault: &DiskFault) -> bool {
    let has_log = machine.is_logging();
    let is_hopeless = match fault {
        DiskFault::Slow => false,
        DiskFault::Hung { seconds } => has_log || *seconds >= ASYNC_HUNG_SECONDS,
        DiskFault::Failed(_) => true,
    };
    is_hopeless && can_continue_elsewhere(now_ms, machine)
}

/// Whether the other nodes can run the service without this node's disk.
pub fn can_continue_elsewhere(now_ms: u64, machine: &Machine) -> bool {
    let has_log = machine.is_logging();
    let is_ready = machine.views(now_ms).any(|(_, view)| view.readiness.obstacle.is_none());
    let has_quorum = !has_log || 2 * machine.healthy_peers(now_ms) > machine.config.peers.len() + 1;
    let has_state = machine.views(now_ms).any(|(_, view)| !view.tips.is_empty());
    is_ready && has_quorum && has_state
}
