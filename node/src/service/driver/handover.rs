//! Hands the service over to another node: at shutdown, on `snapctl move`, or when the disk is full.

use sustain_proto::{NodeId, SnapshotId};
use sustain_vmdriver::OutputHold;
use tokio::sync::oneshot;

use super::Driver;
use crate::events::Happening;
use crate::limits;
use crate::logic::branches::Input;
use crate::logic::{Event, HandOver, HandOverStep, Role};
use crate::service::command::Answer;
use crate::service::jobs::peers;
use crate::service::types::{ProblemKind, Target};
use crate::service::vm::VmCommand;

/// How long a handover waits for the commit of its last checkpoint, before it takes a last snapshot instead.
const COMMIT_MS: u64 = 2_000;

/// A handover in progress.
#[derive(Debug)]
pub(super) struct Handover {
    logic: HandOver,
    /// Signalled when a shutdown may proceed.
    done: Option<oneshot::Sender<()>>,
    /// How long a demoted primary waits for the peers to fetch its branch.
    merge_until_ms: u64,
    /// The target, if this is the move of a synchronous service.
    target: Option<NodeId>,
    /// The handover of a synchronous service may end with a checkpoint, and has not tried that yet.
    may_commit: bool,
    commit: Option<Commit>,
}

/// The wait for the commit of the last checkpoint.
#[derive(Debug, Clone, Copy)]
struct Commit {
    /// None until the VM thread has answered.
    ticket: Option<u64>,
    until_ms: u64,
}

impl Handover {
    /// Whether the final snapshot was requested, after which the VM stays paused.
    pub(super) fn is_final(&self) -> bool {
        self.logic.is_last()
    }
}

impl Driver {
    /// Whether the VM takes or has taken its last snapshot on this node, so that clients must wait.
    pub(super) fn is_saving_last(&self) -> bool {
        self.primary_term().is_some()
            && (self.retiring.is_some() || self.handover.as_ref().is_some_and(Handover::is_final))
    }

    /// Whether a handover ends with a checkpoint, so that no further snapshot follows.
    pub(super) fn is_committing_last(&self) -> bool {
        self.handover.as_ref().is_some_and(|handover| handover.commit.is_some())
    }

    /// The node is shutting down.
    pub(super) fn leave(&mut self, done: oneshot::Sender<()>) {
        self.event(Event::Leaving);
        // A standby has nothing to hand over. Dropping the sender lets the shutdown proceed.
        if matches!(self.machine.role(), Role::Server | Role::Merging) {
            self.begin_handover(Some(done), None);
        }
    }

    /// The service is being deleted. Its last snapshot keeps every acknowledged write, in case that is undone.
    pub(super) fn retire(&mut self, done: oneshot::Sender<()>) {
        self.event(Event::Leaving);
        if self.machine.role() == Role::Server {
            self.interrupt_operation();
            self.retiring = Some(done);
            self.route_clients(None);
            self.save(true);
        }
    }

    /// Offers the service to another node, or answers why it cannot be moved.
    pub(super) fn move_to(&mut self, to: NodeId, answer: Answer<()>) {
        let refusal = match self.primary_term() {
            None => "this node is not its primary",
            Some(_) if self.handover.is_some() || self.machine.is_switching() => {
                "a handover is already in progress"
            }
            Some(_) if self.operations.logic().is_some() => "it is being stopped, started or rolled back",
            Some(_) if self.cx.problems.has(ProblemKind::Snapshot) && !self.host.is_disk_full() => {
                "no snapshot of it can be taken now"
            }
            Some(_) if self.local.awaits_remainder() => {
                "part of its state is still being fetched from other nodes"
            }
            Some(term) => {
                self.offered_to = Some(to);
                return peers::offer_handover(&self.cx, to, term, answer);
            }
        };
        let _ = answer.send(Err(refusal.to_owned()));
    }

    pub(super) fn begin_handover(&mut self, done: Option<oneshot::Sender<()>>, target: Option<NodeId>) {
        let now_ms = self.cx.now_ms();
        self.interrupt_operation();
        // The log protects a synchronous service, so its handover need not wait for the slowest standby.
        let may_commit = self.policy.is_sync && self.is_powered();
        let tolerance = if may_commit { 0 } else { self.cx.tolerance };
        let logic = HandOver::new(now_ms, tolerance, done.is_none());
        let logic = if self.host.is_disk_full() { logic.urgent(now_ms) } else { logic };
        let target = if may_commit { target } else { None };
        let logic = if target.is_some() { logic.awaiting_target(now_ms) } else { logic };
        let merge_until_ms = now_ms + limits::MERGE_LEAVE_MS;
        self.handover = Some(Handover { logic, done, merge_until_ms, target, may_commit, commit: None });
        self.advance_handover();
    }

    /// Takes the next step of a handover, if one is due.
    pub(super) fn advance_handover(&mut self) {
        self.check_target();
        self.check_commit();
        let Some(handover) = &mut self.handover else { return };
        let now_ms = self.cx.now_ms();
        // The peers are still fetching the demoted primary's last snapshot.
        if self.machine.role() == Role::Merging && now_ms < handover.merge_until_ms {
            return;
        }
        if self.machine.role() != Role::Server {
            handover.logic.gone(now_ms);
        }
        let own = self.cx.cluster.node_id();
        let has_successor = self.machine.following().is_some_and(|term| term.node != own);
        // A peer with a full disk will not store the last snapshot, however long the clients wait.
        let full = self.machine.views(now_ms).filter(|(_, view)| view.readiness.is_full).count();
        let others = self.machine.reachable().saturating_sub(full);
        let Some(step) = handover.logic.next(now_ms, others, has_successor) else { return };
        match step {
            HandOverStep::Save => self.save(false),
            HandOverStep::SaveLast => {
                // Clients wait from now on: this VM would process their requests and lose them.
                self.target.send_replace(self.diversion.clone().unwrap_or(Target::Hold));
                self.save_last();
            }
            HandOverStep::GiveUp => self.step_down(),
            HandOverStep::Stay => self.abort_handover(),
            HandOverStep::Done => {
                if let Some(done) = self.handover.take().and_then(|handover| handover.done) {
                    // The caller may have stopped waiting.
                    let _ = done.send(());
                }
            }
        }
    }

    /// Ends the wait for a move's target once that has loaded the guest's memory, or never will.
    fn check_target(&mut self) {
        let now_ms = self.cx.now_ms();
        let Some(handover) = self.handover.as_mut().filter(|it| it.logic.awaits_target(now_ms)) else {
            return;
        };
        let Some(target) = handover.target else { return };
        let view = self.machine.last_view(&target).filter(|_| self.machine.reaches(&target));
        match view.filter(|view| !view.readiness.stays_cold) {
            Some(view) => handover.logic.target_loaded(view.readiness.loaded_seq),
            None => handover.logic.target_ready(),
        }
    }

    /// Pauses the guest for good. Its last state goes to the log if that suffices, and else into a snapshot.
    fn save_last(&mut self) {
        // A mark becomes durable only with the snapshot that it names.
        let is_marked = self.machine.watermark().is_none_or(|mark| mark.running_seq < self.local.marked_seq);
        let has_log = self.policy.is_sync && self.local.ports.is_some() && !self.admission.is_vm_paused();
        // When the whole cluster stops, the last snapshot is what `export` and `recover` find.
        let has_successor =
            self.machine.views(self.cx.now_ms()).any(|(_, view)| view.readiness.priority.is_some());
        let Some(handover) = &mut self.handover else { return };
        let has_target = handover.target.take().is_some();
        if std::mem::take(&mut handover.may_commit)
            && (has_target || has_successor)
            && has_log
            && !is_marked
            && self.vm.send(VmCommand::LastCheckpoint)
        {
            handover.commit = Some(Commit { ticket: None, until_ms: self.cx.now_ms() + COMMIT_MS });
        } else {
            self.save(true);
        }
    }

    /// The VM thread has named the ticket of the last checkpoint, or takes none.
    pub(super) fn await_commit(&mut self, ticket: Option<u64>) {
        if let Some(commit) = self.handover.as_mut().and_then(|handover| handover.commit.as_mut()) {
            *commit = Commit { ticket, until_ms: ticket.map_or(0, |_| commit.until_ms) };
            self.advance_handover();
        }
    }

    fn check_commit(&mut self) {
        let is_primary = self.primary_term().is_some();
        let Some(handover) = self.handover.as_mut().filter(|_| is_primary) else { return };
        let Some(Commit { ticket, until_ms }) = handover.commit else { return };
        // The end of synchronous mode releases tickets that are not committed.
        if !self.policy.is_sync || self.cx.now_ms() >= until_ms {
            handover.commit = None;
            self.save(true);
        } else if ticket.is_some_and(|ticket| self.vm.signals().log.released() >= ticket) {
            tracing::info!(service = %self.cx.service, "the last checkpoint is committed");
            handover.logic.committed();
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
        // Dropping the sender is the signal.
        self.retiring.take_if(|_| seq.is_none() || self.vm.next_seq().is_none());
        self.input(Input::Paused(seq));
        self.demotion.saved(self.cx.now_ms(), seq.is_some());
        if let Some(handover) = &mut self.handover {
            handover.logic.saved(self.cx.now_ms(), seq);
        }
        self.advance_handover();
    }

    /// A snapshot now survives `level` node losses. A handover or the end of synchronous mode may be waiting for it.
    pub(super) fn snapshot_replicated(&mut self, snapshot: SnapshotId, level: Option<u32>) {
        if self.handover.is_none() && !self.log.has_unsaved_writes() {
            return;
        }
        let Some(leadership) = self.machine.state().reign() else { return };
        let Ok((manifest, _)) = self.cx.store.manifest(snapshot) else { return };
        if manifest.term != leadership.term {
            return;
        }
        if level.is_some() {
            self.log.snapshot_spread(manifest.seq);
        }
        if let Some(handover) = &mut self.handover {
            handover.logic.spread(manifest.seq, level);
            self.advance_handover();
        }
    }

    fn step_down(&mut self) {
        let Some(term) = self.machine.state().leading_term() else { return };
        let mark = self.machine.watermark().map(|mark| (mark.running_seq, mark.durable));
        let (seq, durable) = mark.unwrap_or_default();
        let durable_seq = durable.map(|(_, seq)| seq);
        // After a commit, the log has everything that follows the last durable snapshot.
        let is_committed = self.handover.as_mut().and_then(|handover| handover.commit.take()).is_some();
        let seq = durable_seq.filter(|_| is_committed).unwrap_or(seq);
        self.cx.events.add(Happening::HandedOver { service: self.cx.service.clone(), seq, durable_seq });
        self.event(Event::HandedOver { term });
    }

    /// An optional handover has failed, so the service resumes here.
    fn abort_handover(&mut self) {
        if self.handover.take().is_some_and(|handover| handover.is_final()) {
            self.route_clients(self.machine.following());
            self.save(false);
        }
        self.cx.warn("the service cannot be moved: its state could not be saved and replicated in time");
    }
}
