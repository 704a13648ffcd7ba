//! Hands the service over to another node: at a shutdown, on `snapctl move`, or when the disk is full.

use sustain_failover::handover::departure::{Circumstances, Departure, Patience, Step, VmFacts};
use sustain_failover::{Input, Role};
use sustain_proto::{NodeId, SnapshotId, Term};
use sustain_vmdriver::OutputHold;
use tokio::sync::oneshot;
use tokio_util::task::TaskTracker;

use super::Driver;
use crate::events::Happening;
use crate::service::command::Answer;
use crate::service::commit::Target;
use crate::service::errand::sync_briefly;
use crate::service::jobs::peers;
use crate::service::types::ProblemKind;
use crate::service::vm::VmCommand;

/// How long a guest on a full disk gets to continue on the freed reserve.
const RESERVE_MS: u64 = 3_000;

/// How long the primary of a deleted service waits for its last snapshot to be committed.
const RETIREMENT_MS: u64 = 10_000;

/// A handover that begins when a guest in disk mode is ready for it, or else at `until_ms`.
#[derive(Debug, Clone, Copy)]
struct Preparation {
    circumstances: Circumstances,
    since_ms: u64,
    until_ms: u64,
}

/// The end of a primary whose service is being deleted.
#[derive(Debug)]
struct Retirement {
    /// Dropping this lets the service stop.
    _done: oneshot::Sender<()>,
    /// The number of the last snapshot once it is stored, and the end of the wait for its commit.
    saved: Option<(u64, u64)>,
}

/// The driver's state for giving the service up.
#[derive(Debug, Default)]
pub(super) struct Handover {
    prepared: Option<Preparation>,
    current: Option<Departure>,
    /// Is signalled when the handover of a node that shuts down has ended.
    shutdown: Option<oneshot::Sender<()>>,
    retiring: Option<Retirement>,
    /// The withdrawals of offers that peers have not answered yet.
    withdrawals: TaskTracker,
}

impl Handover {
    /// The standby to which the service is being moved.
    fn target(&self) -> Option<NodeId> {
        match &self.prepared {
            Some(preparation) => preparation.circumstances.target,
            None => self.current.as_ref()?.target,
        }
    }

    pub(super) const fn is_active(&self) -> bool {
        self.current.is_some() || self.prepared.is_some()
    }

    /// Whether the handover is that of a shutdown, of this node or of its majority.
    pub(super) const fn is_shutdown(&self) -> bool {
        self.shutdown.is_some()
    }

    pub(super) const fn is_retiring(&self) -> bool {
        self.retiring.is_some()
    }

    /// Whether the guest's last state was requested, after which the VM stays paused.
    pub(super) fn is_final(&self) -> bool {
        self.current.as_ref().is_some_and(|departure| departure.rounds.is_last())
    }

    /// Whether a handover ends with a checkpoint, so that no further snapshot follows.
    pub(super) fn is_committing(&self) -> bool {
        self.current.as_ref().is_some_and(Departure::is_committing)
    }
}

impl Driver {
    /// Whether the VM takes or has taken its last snapshot on this node, so that clients must wait.
    pub(super) fn is_saving_last(&self) -> bool {
        self.machine.primary_term().is_some() && (self.handover.is_retiring() || self.handover.is_final())
    }

    /// The node is shutting down.
    pub(super) fn leave(&mut self, done: oneshot::Sender<()>) {
        self.input(Input::Leaving);
        // A standby has nothing to hand over. Dropping the sender lets the shutdown proceed.
        if self.handover.is_shutdown() {
            self.handover.shutdown = Some(done);
        } else if matches!(self.machine.role(), Role::Server | Role::Merging) {
            self.begin_handover(Some(done), None);
        }
    }

    /// The service is being deleted. Its last snapshot keeps every acknowledged write, in case that is undone.
    pub(super) fn retire(&mut self, done: oneshot::Sender<()>) {
        self.input(Input::Leaving);
        if self.machine.role() == Role::Server {
            self.interrupt_operation();
            self.handover.retiring = Some(Retirement { _done: done, saved: None });
            self.route_clients(None);
            self.vm.send(VmCommand::SyncGuest);
            self.save(true);
        }
    }

    /// Lets a deleted service stop after its last snapshot. In disk mode, the voters must first have the guest's last
    /// sync in their logs, from which an undeletion continues.
    fn advance_retirement(&mut self) {
        let Some(Retirement { saved: Some((seq, until_ms)), .. }) = self.handover.retiring else { return };
        let has_quorum = self.cx.log.backlog().is_some();
        if !self.is_disk_only() || self.cx.log.covers(seq) {
            self.handover.retiring = None;
        } else if !has_quorum || self.cx.now_ms() >= until_ms {
            self.cx.warn("the last snapshot is not committed, so an undeletion may lack unsynced writes");
            self.handover.retiring = None;
        }
    }

    /// This primary's term if it can hand the service over now, or else the reason.
    pub(super) fn movable_term(&self) -> Result<Term, String> {
        let refusal = match self.machine.primary_term() {
            None => "this node is not its primary",
            Some(_) if self.handover.is_active() || self.machine.is_switching() => {
                "a handover is already in progress"
            }
            Some(_) if self.operations.logic().is_some() => {
                "it is being stopped, started, updated or rolled back"
            }
            Some(_) if self.cx.problems.has(ProblemKind::Snapshot) && !self.host.is_disk_full() => {
                "no snapshot of it can be taken now"
            }
            Some(_) if self.local.awaits_remainder() => {
                "part of its state is still being fetched from other nodes"
            }
            Some(term) => return Ok(term),
        };
        Err(refusal.to_owned())
    }

    /// Offers the service to another node, or answers why it cannot be moved. A repeated request joins the move that
    /// is in progress.
    pub(super) fn move_to(&mut self, to: NodeId, answer: Answer<()>) {
        if self.handover.target() == Some(to) {
            let _ = answer.send(Ok(()));
            return;
        }
        match self.movable_term() {
            Ok(term) => peers::offer_handover(&self.cx, self.handover.withdrawals.clone(), to, term, answer),
            Err(refusal) => _ = answer.send(Err(refusal)),
        }
    }

    /// Begins the handover of `term` to the standby that has accepted it, unless something else has begun meanwhile.
    pub(super) fn offer_accepted(&mut self, to: NodeId, term: Term) -> Result<(), String> {
        if self.handover.target() == Some(to) {
            return Ok(());
        }
        let movable = self.movable_term();
        if movable != Ok(term) {
            peers::withdraw_offers(&self.cx, &self.handover.withdrawals, self.handover.target());
            return Err(movable.err().unwrap_or_else(|| "its term has changed meanwhile".to_owned()));
        }
        // Another standby may have accepted an earlier offer too late, and would compete with this one.
        peers::withdraw_offers(&self.cx, &self.handover.withdrawals, Some(to));
        self.begin_handover(None, Some(to));
        Ok(())
    }

    pub(super) fn begin_handover(&mut self, shutdown: Option<oneshot::Sender<()>>, target: Option<NodeId>) {
        self.interrupt_operation();
        let circumstances = Circumstances {
            target,
            tolerance: self.cx.tolerance,
            may_stay: shutdown.is_none(),
            is_powered: self.is_powered(),
            is_disk_full: self.host.is_disk_full(),
        };
        self.handover.shutdown = shutdown;
        let now_ms = self.cx.now_ms();
        let has_guest = self.machine.role() == Role::Server && self.local.ports.is_some();
        if self.is_disk_only() && has_guest && self.handover.current.is_none() {
            let has_quorum = self.cx.log.backlog().is_some();
            let patience =
                Patience::of(circumstances, has_quorum, self.cx.problems.has(ProblemKind::LanLink));
            if self.vm.send(VmCommand::PrepareToLeave(patience)) {
                let until_ms = now_ms + patience.total_ms();
                self.handover.prepared = Some(Preparation { circumstances, since_ms: now_ms, until_ms });
                return;
            }
        }
        self.handover.prepared = None;
        self.handover.current = Some(Departure::begin(now_ms, &self.machine, circumstances));
        self.advance_handover();
    }

    /// Begins the handover of a guest in disk mode, whose successor resumes it if the log `has_memory`.
    pub(super) fn end_preparation(&mut self, has_memory: bool) {
        let Some(Preparation { circumstances, .. }) = self.handover.prepared.take() else { return };
        let mut departure = Departure::begin(self.cx.now_ms(), &self.machine, circumstances);
        if !circumstances.may_stay {
            departure.rounds.hurry(self.cx.now_ms());
            if !has_memory {
                // A guest that has ignored the power button still has writes in its cache.
                self.routing.send_to(Target::Hold, None);
                self.vm.signals().request_sync();
            }
        }
        if !has_memory {
            departure.rounds.target_ready();
        }
        self.handover.current = Some(departure);
        self.advance_handover();
    }

    /// Takes the next step of a handover, if one is due.
    pub(super) fn advance_handover(&mut self) {
        self.advance_retirement();
        if let Some(Preparation { circumstances, since_ms, until_ms }) = self.handover.prepared {
            if self.machine.role() != Role::Server || self.cx.now_ms() >= until_ms {
                self.end_preparation(false);
            } else if circumstances.target.is_some_and(|target| !self.machine.reaches(&target)) {
                // The guest must not be shut down for a target that is gone.
                self.abort_handover();
            } else if self.local.is_stalled
                && self.cx.now_ms() >= since_ms + RESERVE_MS
                && self.may_leave_full_disk()
            {
                // The guest cannot complete its shutdown.
                self.leave_full_disk();
            }
            return;
        }
        let Some(departure) = &mut self.handover.current else { return };
        let newest_seq = self.machine.watermark().map_or(0, |mark| mark.running_seq);
        let vm = VmFacts {
            awaits_commit: self.cx.log.backlog().is_some() && !self.cx.log.covers(newest_seq),
            is_running: self.local.ports.is_some() && !self.admission.is_vm_paused(),
            marked_seq: self.local.marked_seq,
            released_ticket: self.cx.log.released(),
        };
        let Some(step) = departure.next(self.cx.now_ms(), &self.machine, vm) else { return };
        if matches!(step, Step::LastCheckpoint | Step::LastSnapshot) {
            // Clients wait from now on: this VM would process their requests and lose them.
            self.routing.send_to(Target::Hold, None);
        }
        match step {
            Step::Snapshot => self.save(false),
            Step::LastSnapshot => {
                // The successor boots the disk if it cannot resume the memory.
                if self.handover.is_shutdown() && self.policy.cold_boot && !self.machine.is_logging() {
                    self.vm.send(VmCommand::With(Box::new(sync_briefly)));
                }
                self.save(true);
            }
            Step::LastCheckpoint => {
                if !self.vm.send(VmCommand::LastCheckpoint) {
                    self.await_commit(None);
                }
            }
            Step::Resign { is_committed } => self.step_down(is_committed),
            Step::Stay if self.may_leave_full_disk() => {
                self.handover.current = None;
                self.leave_full_disk();
            }
            Step::Stay => self.abort_handover(),
            Step::Done => {
                self.handover.current = None;
                if let Some(shutdown) = self.handover.shutdown.take() {
                    // The caller may have stopped waiting.
                    let _ = shutdown.send(());
                }
            }
        }
    }

    /// Records the ticket of the last checkpoint, or that the VM thread takes none.
    pub(super) fn await_commit(&mut self, ticket: Option<u64>) {
        if let Some(departure) = &mut self.handover.current {
            departure.checkpoint_begun(ticket);
            self.advance_handover();
        }
    }

    /// Requests a snapshot. The VM stays paused after the `last` one, and any other resumes it.
    pub(super) fn save(&mut self, last: bool) {
        if !self.vm.send(VmCommand::Save { last }) {
            self.saved(None);
        }
    }

    /// A requested snapshot was taken with this number, or failed.
    pub(super) fn saved(&mut self, seq: Option<u64>) {
        if seq.is_none() {
            self.handover.retiring = None;
        } else if self.vm.next_seq().is_none()
            && let Some(retirement) = &mut self.handover.retiring
        {
            retirement.saved = seq.map(|seq| (seq, self.cx.now_ms() + RETIREMENT_MS));
        }
        self.input(Input::Paused(seq));
        self.merging.demotion.saved(self.cx.now_ms(), seq.is_some());
        // The log needs no snapshot, and the guest's writes would wait for as long as that is retried.
        let lacks_room = seq.is_none() && self.may_leave_full_disk();
        if let Some(departure) = &mut self.handover.current {
            departure.rounds.saved(self.cx.now_ms(), seq);
            if lacks_room {
                departure.rounds.disk_filled(self.cx.now_ms());
            }
        }
        self.advance_handover();
    }

    /// A snapshot now survives `level` node losses. A handover or the end of synchronous mode may be waiting for it.
    pub(super) fn snapshot_replicated(&mut self, snapshot: SnapshotId, level: Option<u32>) {
        if !self.handover.is_active() && !self.machine.sync_mode().awaits_snapshot() {
            return;
        }
        let Some(leadership) = self.machine.state().reign() else { return };
        let Ok((manifest, _)) = self.cx.store.manifest(snapshot) else { return };
        if manifest.term != leadership.term {
            return;
        }
        if level.is_some() {
            self.machine.snapshot_replicated(manifest.seq);
        }
        if let Some(departure) = &mut self.handover.current {
            departure.rounds.spread(manifest.seq, level);
            self.advance_handover();
        }
    }

    fn step_down(&mut self, is_committed: bool) {
        let Some(term) = self.machine.state().leading_term() else { return };
        let mark = self.machine.watermark();
        let durable_seq = mark.and_then(|mark| mark.durable).map(|(_, seq)| seq);
        let mut seq = mark.map_or(0, |mark| mark.running_seq);
        if is_committed {
            tracing::info!(service = %self.cx.service, "the last checkpoint is committed");
            // After a commit, the log has everything that follows the last durable snapshot.
            seq = durable_seq.unwrap_or(seq);
        }
        self.cx.events.add(Happening::HandedOver { service: self.cx.service.clone(), seq, durable_seq });
        if let Some(target) = self.handover.target() {
            self.machine.expect_successor(self.cx.now_ms(), term, target);
        }
        self.input(Input::HandedOver { term });
    }

    /// An optional handover has failed, so the service resumes here.
    fn abort_handover(&mut self) {
        let is_paused = self.handover.is_final();
        self.handover.prepared = None;
        self.handover.current = None;
        self.vm.send(VmCommand::CancelLeaving);
        if is_paused {
            self.route_clients(self.machine.following());
            self.save(false);
        }
        peers::withdraw_offers(&self.cx, &self.handover.withdrawals, None);
        self.cx.warn("the service cannot be moved: its state could not be saved and replicated in time");
    }
}
