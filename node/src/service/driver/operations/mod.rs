//! Carries out operators' commands on the primary: admits them, feeds [`Operation`], and keeps their results.

mod polled;
mod results;

use std::collections::VecDeque;

use sustain_failover::Role;
use sustain_failover::operation::{Facts, Goal, Next, Operation, Setback, Shutdown, Step, Update};
use sustain_proto::wire::{PendingRestart, PowerState, SharedPin};
use sustain_proto::{Held, PinName, Term};
use sustain_vmdriver::Passage;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use self::polled::Polled;
use super::Driver;
use crate::failure::Failure;
use crate::service::jobs::apply;
use crate::service::jobs::choose::choose;
use crate::service::jobs::durability::is_cut_off;
use crate::service::jobs::host::printable;
use crate::service::types::ProblemKind;
use crate::service::types::requests::{Freed, Order, Outcome, Progress, Request, Response, Seed};
use crate::service::vm::VmCommand;
use crate::{exit, limits};

/// The ID of a step that belongs to no command.
const ABANDONED_ID: u64 = 0;

/// The commands of this node.
#[derive(Default)]
pub(super) struct Operations {
    current: Option<Current>,
    results: VecDeque<(u64, Result<Outcome, Failure>)>,
    /// A restart that the end of this node's term has interrupted, or that this node has inherited.
    pub(super) unfinished: Option<PendingRestart>,
    /// When another node was last known to be the primary.
    pub(super) primary_heard_ms: u64,
    trial: Trial,
    collections: Polled<Freed>,
    syncs: Polled<()>,
}

/// Whether the VM may have the state of an update that is not committed. No client may reach that state, also after the
/// command has ended.
#[derive(Default)]
enum Trial {
    #[default]
    None,
    /// The trial has begun. This task, if any, runs the update's program.
    Open(Option<AbortHandle>),
    /// The VM thread has been told to undo the trial of a command that has ended.
    Abandoned,
}

struct Current {
    id: u64,
    term: Term,
    logic: Operation,
    /// The state that a rollback leaves.
    left: Option<Held>,
    /// The rollback has replaced the VM.
    has_left: bool,
    is_cold_boot: bool,
    /// The number of the snapshot that must be durable, if that is later than the VM's first.
    awaited_seq: u64,
    /// The pin of the state that a reboot or an update leaves.
    pinned: Option<PinName>,
    /// The seed with which the VM is powered on.
    seed: Option<Seed>,
}

impl Operations {
    pub(super) fn logic(&self) -> Option<&Operation> {
        self.current.as_ref().map(|current| &current.logic)
    }

    /// Whether clients must wait, because what they do may be discarded.
    pub(super) fn holds_clients(&self) -> bool {
        !matches!(self.trial, Trial::None) || self.logic().is_some_and(Operation::holds_clients)
    }

    /// The connections that the update on trial may use.
    pub(super) fn passage(&self) -> Option<Passage> {
        let current = self.current.as_ref()?;
        let Update { may_download, has_shares, .. } = current.logic.applied_update()?;
        (may_download || has_shares).then_some(Passage { update: current.id, may_download, has_shares })
    }

    pub(super) fn awaits(&mut self, seq: u64) {
        if let Some(current) = &mut self.current {
            current.awaited_seq = seq;
        }
    }

    pub(super) fn pinned(&mut self, name: PinName) {
        if let Some(current) = &mut self.current {
            current.pinned = Some(name);
        }
    }

    pub(super) fn client_answered(&mut self, now_ms: u64) {
        if let Some(current) = &mut self.current {
            current.logic.client_answered(now_ms);
        }
    }

    pub(super) fn disk_written(&mut self, now_ms: u64, bytes: u64) {
        if let Some(current) = &mut self.current {
            current.logic.disk_written(now_ms, bytes);
        }
    }

    /// Fails a command whose guest answers but has not passed its probe in time. The guest keeps running.
    pub(super) fn unready(&mut self, now_ms: u64, why: &str) {
        if let Some(current) = &mut self.current {
            current.logic.unhealthy(now_ms, format!("it runs, but has not passed its probe: {why}"), None);
        }
    }

    /// The restart that a successor must complete.
    pub(super) fn restart(&self) -> Option<PendingRestart> {
        let current = self.current.as_ref().filter(|current| current.logic.power().is_some());
        let running = current.and_then(|current| match current.logic.goal() {
            Goal::Restart(how) => {
                Some(PendingRestart { term: current.term, id: current.id, force: how == Shutdown::Force })
            }
            // Before the pin, a successor finds the dead guest by itself, and pins it.
            Goal::Reboot(how) if current.pinned.is_some() => {
                Some(PendingRestart { term: current.term, id: current.id, force: how == Shutdown::Force })
            }
            _ => None,
        });
        running.or(self.unfinished)
    }

    pub(super) fn last_failure(&self) -> Option<(u64, String)> {
        let (id, result) = self.results.back()?;
        Some((*id, printable(&result.as_ref().err()?.error)))
    }
}

const fn verb(goal: Goal) -> &'static str {
    match goal {
        Goal::Stop(_) => "stop",
        Goal::Start => "start",
        Goal::Restart(_) => "restart",
        Goal::RollBack { .. } => "roll back",
        Goal::Reboot(_) => "reboot",
        Goal::Update(_) => "update",
    }
}

impl Driver {
    /// Answers a request of this node's admin API, or an authenticated one of a peer.
    pub(super) fn request(&mut self, request: Request, answer: oneshot::Sender<Response>) {
        match request {
            // The caller may have gone.
            Request::Run(order) => _ = answer.send(self.run_order(order, None)),
            Request::RunWithSeed(order, seed) => _ = answer.send(self.run_order(order, Some(seed))),
            Request::Collect(id) => _ = answer.send(self.operations.collections.collect(id, &self.vm)),
            Request::Sync(id) => _ = answer.send(self.operations.syncs.sync(id, &self.vm)),
            Request::Save => {
                let next = self.mark().ok();
                if next.is_some() {
                    self.vm.send(VmCommand::Hasten);
                }
                let _ = answer.send(Ok(Progress::Saving(next)));
            }
            Request::Check(hardware) => {
                let used_bytes = match &self.local.hardware {
                    Some(running) if !self.local.is_off => running.memory_bytes,
                    _ => 0,
                };
                let check = self.host.check(hardware, used_bytes);
                let name = self.cx.names.of(&self.cx.cluster.node_id());
                let refused = move |why| {
                    Failure::new(exit::USAGE, format!("the primary {name} cannot run this hardware: {why}"))
                };
                self.cx.tasks.spawn_blocking(move || {
                    let _ = answer.send(check().map(|()| Progress::Fits).map_err(refused));
                });
            }
            Request::Choose(selector) => {
                let store = self.cx.store.clone();
                let service = self.cx.service.clone();
                let branch = self.branch();
                self.cx.tasks.spawn_blocking(move || {
                    let _ = answer.send(choose(&store, &service, &branch, &selector).map(Progress::Chosen));
                });
            }
        }
    }

    fn run_order(&mut self, Order { id, goal, if_running, hardware }: Order, seed: Option<Seed>) -> Response {
        if let Some((_, result)) = self.operations.results.iter().find(|(of, _)| *of == id) {
            return result.clone().map(Progress::Done);
        }
        // The command may have ended the previous primary's term.
        let mut failures =
            self.cx.peers.iter().filter_map(|peer| self.machine.last_view(peer)?.lifecycle.failed.as_ref());
        if let Some((_, why)) = failures.find(|(of, _)| *of == id) {
            return Err(Failure::new(exit::FAILURE, printable(why)));
        }
        let term = match (&self.operations.current, self.idle_term()) {
            (Some(current), _) if current.id == id => return Ok(Progress::Pending),
            (Some(current), _) => {
                let what = format!("another command to {} it is in progress", verb(current.logic.goal()));
                // A power cut is the way out of a shutdown that hangs.
                let is_forced = matches!(goal, Goal::Stop(Shutdown::Force) | Goal::Restart(Shutdown::Force));
                if is_forced
                    && !current.logic.is_frozen()
                    && !matches!(current.logic.goal(), Goal::RollBack { .. })
                {
                    self.finish(Err(Setback::Failed("another command has cut the power".to_owned())));
                }
                return Ok(Progress::Busy(what));
            }
            (None, Some(term)) => term,
            _ => {
                return Ok(Progress::Busy(
                    "it is being restored, moved or merged, or has no majority".to_owned(),
                ));
            }
        };
        if hardware.is_some() && hardware != self.local.next_hardware {
            return Ok(Progress::Busy("the primary has not received the new settings".to_owned()));
        }
        let is_done = match goal {
            Goal::Start => !self.local.is_off,
            Goal::Stop(_) => self.local.is_off && self.facts().is_durable,
            _ => self.local.is_off && if_running,
        };
        if is_done {
            // No restart of an earlier primary may undo a stop.
            self.operations.unfinished = None;
            return Ok(Progress::Done(Outcome { changed: false, ..self.outcome(true) }));
        }
        self.admit(goal)?;
        self.begin_operation(id, term, goal, seed);
        Ok(Progress::Pending)
    }

    /// This node's term, if a command can begin in it now.
    pub(super) fn idle_term(&self) -> Option<Term> {
        let is_busy = self.operations.current.is_some()
            || self.operations.holds_clients()
            || self.merging.merger.is_running()
            || self.admission.is_vm_paused();
        if is_busy { None } else { self.merging_term() }
    }

    fn admit(&self, goal: Goal) -> Result<(), Failure> {
        let refusal =
            |code, why: &str| Failure::new(code, format!("cannot {} {}: {why}", verb(goal), self.cx.service));
        if matches!(goal, Goal::Update(_)) && self.local.is_off {
            let hint = format!("`snapctl service start {}` starts it", self.cx.service);
            return Err(refusal(exit::FAILURE, "it is stopped").with_hint(hint));
        }
        let Goal::RollBack { to, force, .. } = goal else { return Ok(()) };
        let reached = self.machine.reachable() + 1;
        let nodes = self.cx.peers.len() + 1;
        if !force && 2 * reached <= nodes {
            let why = format!("the primary reaches {reached} of {nodes} nodes, which is no majority");
            return Err(refusal(exit::UNREACHABLE, &why)
                .with_hint("--force overrides this, if the other nodes are down"));
        }
        if !self.cx.held.iter().any(|one| (one.term, one.seq) == (to.term, to.seq)) {
            return Err(refusal(
                exit::NOT_FOUND,
                &format!("the primary no longer stores snapshot {}", to.seq),
            ));
        }
        Ok(())
    }

    pub(super) fn begin_operation(&mut self, id: u64, term: Term, mut goal: Goal, seed: Option<Seed>) {
        if let Goal::RollBack { cold_boot, .. } = &mut goal {
            *cold_boot |= self.policy.cold_boot;
        }
        tracing::info!(service = %self.cx.service, "received a command to {} the service", verb(goal));
        // Like a client's write, the command must not be discarded silently after a partition.
        self.machine.note_traffic(0);
        let logic = Operation::new(goal, self.cx.now_ms());
        self.operations.current = Some(Current {
            id,
            term,
            logic,
            left: None,
            has_left: false,
            is_cold_boot: false,
            awaited_seq: 0,
            pinned: None,
            seed,
        });
        self.operations.unfinished = None;
        self.cx.problems.clear(&[ProblemKind::Power]);
        self.route_by_power();
    }

    fn facts(&self) -> Facts {
        let now_ms = self.cx.now_ms();
        let mark = self.machine.watermark();
        let power = self.known_power;
        let left = self.operations.current.as_ref().and_then(|current| current.left);
        let holds = |pins: &[SharedPin]| pins.iter().any(|pin| Some(pin.snapshot) == left && pin.is_held);
        let views = || self.machine.views(now_ms).map(|(_, view)| &view.lifecycle);
        let needed = self.cx.tolerance as usize + 1;
        let is_standby = |peer: &&_| self.machine.reaches(peer) && !self.machine.is_storage_only(peer);
        let standbys = self.cx.peers.iter().filter(is_standby).count();
        let awaited_seq = self.operations.current.as_ref().map_or(0, |current| current.awaited_seq);
        let awaited_seq = awaited_seq.max(self.local.since_seq);
        Facts {
            is_off: self.local.is_off,
            is_saved: mark.is_some_and(|mark| mark.running_seq >= awaited_seq),
            is_durable: mark.and_then(|mark| mark.durable).is_some_and(|(_, seq)| seq >= awaited_seq),
            can_be_durable: self.machine.reachable_stores() >= needed && !is_cut_off(&self.cx, &self.machine),
            peers_agree: views().all(|view| view.power == power),
            is_pinned_here: holds(self.pins.list()),
            is_pinned_elsewhere: 2 * (self.machine.reachable() + 1) > self.cx.peers.len() + 1
                && views().filter(|view| holds(&view.pins)).count() >= needed.min(standbys),
            snapshot_error: self.cx.problems.first_of(&[ProblemKind::Snapshot]).map(str::to_owned),
        }
    }

    fn outcome(&self, durable: bool) -> Outcome {
        Outcome {
            running: !self.local.is_off,
            changed: true,
            durable,
            enough_members: self.machine.storing_peers() > self.cx.tolerance as usize,
            pinned: None,
            cold_boot: false,
            undone: None,
        }
    }

    /// Takes the next step of the current command, or begins an inherited restart.
    pub(super) fn advance_operation(&mut self) {
        let term = self.merging_term();
        let Some(current) = &self.operations.current else {
            self.abandon_trial();
            if let Some((term, restart)) = term.zip(self.operations.unfinished) {
                let timeout_ms = crate::clock::millis(limits::SHUTDOWN_TIMEOUT);
                let how = if restart.force { Shutdown::Force } else { Shutdown::Clean { timeout_ms } };
                self.begin_operation(restart.id, term, Goal::Restart(how), None);
            }
            return;
        };
        if term.is_none_or(|term| term.run() != current.term.run()) {
            self.interrupt_operation();
            return;
        }
        for peer in &self.cx.peers {
            self.machine.ask_soon(*peer);
        }
        let now_ms = self.cx.now_ms();
        let facts = self.facts();
        let next = self.operations.current.as_mut().and_then(|current| current.logic.next(now_ms, &facts));
        self.perform(next);
    }

    fn perform(&mut self, next: Option<Next>) {
        // Clients are held before a freeze begins.
        self.route_by_power();
        match (next, &self.operations.current) {
            (Some(Next::Apply(update)), Some(current)) => {
                // A probe that the old version fails says nothing about the new one.
                let is_failing =
                    self.cx.problems.first_of(&[ProblemKind::Probe, ProblemKind::Unhealthy]).is_some();
                let prober = self.prober.as_ref().filter(|_| !update.skips_probe && !is_failing);
                let probe = prober.and_then(|prober| prober.for_update(self.local.ports.as_ref()?));
                self.operations.trial = Trial::Open(Some(apply::start(&self.cx, current.id, update, probe)));
            }
            (Some(Next::Do(step)), Some(Current { id, seed, .. })) => {
                if step == Step::BeginTrial {
                    self.operations.trial = Trial::Open(None);
                }
                let is_queued = self.vm.send(match seed {
                    Some(seed) if matches!(step, Step::PowerOn(_)) => {
                        VmCommand::StepWithSeed { id: *id, step, seed: seed.clone() }
                    }
                    _ => VmCommand::Step { id: *id, step },
                });
                if !is_queued {
                    self.work_ended(*id, Err("the VM is too busy".to_owned()));
                }
            }
            (Some(Next::Done(result)), _) => self.finish(result),
            _ => {}
        }
    }

    /// The VM thread has finished a step of command `id`.
    pub(super) fn stepped(&mut self, id: u64, step: Step, outcome: Result<(), String>) {
        let is_committed = step == Step::Commit && outcome.is_ok();
        let has_trial_ended = match self.operations.trial {
            Trial::Open(_) => is_committed || step == Step::Undo,
            Trial::Abandoned => step == Step::Undo && id == ABANDONED_ID,
            Trial::None => false,
        };
        if has_trial_ended {
            self.operations.trial = Trial::None;
        }
        if let Some(current) = self.operations.current.as_mut().filter(|current| current.id == id) {
            current.has_left |= matches!(step, Step::Restore { .. }) && outcome.is_ok();
            current.is_cold_boot &= outcome.is_ok();
            if matches!(step, Step::PowerOn(_)) && matches!(current.logic.goal(), Goal::Reboot(_)) {
                // The guest may never pass its probe, and a successor must not find it powered off.
                self.vm.send(VmCommand::Healthy);
            }
        }
        if is_committed {
            self.expect_boot();
        }
        self.work_ended(id, outcome);
    }

    /// The step or the program for which command `id` waits has ended.
    pub(super) fn work_ended(&mut self, id: u64, outcome: Result<(), String>) {
        if let Some(current) = self.operations.current.as_mut().filter(|current| current.id == id) {
            current.logic.stepped(self.cx.now_ms(), outcome);
        }
        self.route_by_power();
    }

    /// Undoes the trial of an update that has ended without a commit. The next tick tries again if the VM is too busy.
    fn abandon_trial(&mut self) {
        let Trial::Open(program) = &self.operations.trial else { return };
        if let Some(program) = program {
            program.abort();
        }
        if self.vm.send(VmCommand::Step { id: ABANDONED_ID, step: Step::Undo }) {
            self.operations.trial = Trial::Abandoned;
        }
    }

    /// A rollback has saved the state that it leaves.
    pub(super) fn frozen(&mut self, left: Held) {
        if let Some(current) = &mut self.operations.current {
            current.left = Some(left);
            self.pins.record(&self.cx, left, false);
        }
    }

    /// The VM is booted from a snapshot's disk. Returns whether that is part of a command.
    pub(super) fn operation_boots_cold(&mut self) -> bool {
        let Some(current) = &mut self.operations.current else { return false };
        current.is_cold_boot = true;
        true
    }

    /// The service has failed its probes. Returns whether the current command deals with that.
    pub(super) fn operation_unhealthy(&mut self) -> bool {
        let why = self.cx.problems.first_of(&[ProblemKind::Unhealthy]).unwrap_or_default().to_owned();
        let now_ms = self.cx.now_ms();
        let next = self
            .operations
            .current
            .as_mut()
            .and_then(|current| current.logic.unhealthy(now_ms, why, Some(Step::PowerOff)));
        if next.is_none() {
            return false;
        }
        self.perform(next);
        true
    }

    /// The VM has failed. A command that booted it has failed with it, and must not be repeated on every node.
    pub(super) fn operation_lost_vm(&mut self) {
        let has_booted =
            |logic: &Operation| logic.is_saving() && matches!(logic.goal(), Goal::Start | Goal::Restart(_));
        if self.operations.logic().is_some_and(has_booted) {
            let why = self.cx.problems.first_of(&[ProblemKind::Lost]).unwrap_or("the VM is lost");
            self.finish(Err(Setback::Failed(why.to_owned())));
        }
    }

    /// This node no longer serves. The caller repeats the command on the next primary.
    pub(super) fn interrupt_operation(&mut self) {
        self.operations.unfinished = self.operations.restart();
        let Some(Current { id, logic, left, .. }) = self.operations.current.take() else { return };
        self.abandon_trial();
        if logic.is_frozen() {
            if let Some(left) = left {
                self.pins.record(&self.cx, left, true);
            }
            let is_paused_anyway =
                self.handover.is_active() || self.machine.is_switching() || self.admission.is_vm_paused();
            if self.machine.role() == Role::Server && !is_paused_anyway {
                self.vm.send(VmCommand::Step { id, step: Step::Thaw });
            }
        }
        self.route_by_power();
    }

    /// The state of the service, if this node is its primary.
    pub(super) fn own_power(&self) -> Option<PowerState> {
        self.machine.primary_term()?;
        let settled = match (self.local.is_off, self.operations.unfinished) {
            (_, Some(_)) => PowerState::Restarting,
            (true, None) => PowerState::Stopped,
            (false, None) => PowerState::Running,
        };
        Some(self.operations.logic().and_then(Operation::power).unwrap_or(settled))
    }
}
