//! One step of the state machine: close the output gate, decide, reopen the gate, and perform the actions.

use std::time::{Duration, Instant};

use sustain_proto::Term;
use sustain_proto::wire::{Call, Message, Reply, SnapshotSummary, View};
use tokio::sync::oneshot;

use super::Driver;
use super::handover::Handover;
use crate::events::Happening;
use crate::logic::branches::{Conditions, Effect, Input};
use crate::logic::operation::Operation;
use crate::logic::{Action, Event};
use crate::service::command::Command;
use crate::service::jobs::durability::awaited_durable_seq;
use crate::service::jobs::peers;
use crate::service::types::{NewestSnapshot, Ports, ProblemKind, Target, Upstream};
use crate::service::vm::VmCommand;

impl Driver {
    pub(super) fn event(&mut self, event: Event) {
        self.input(Input::Event(event));
    }

    pub(super) fn input(&mut self, input: Input) {
        let now_ms = self.begin_step();
        let actions = self.machine.input(now_ms, input, &mut self.random);
        self.end_step(actions);
    }

    /// Answers a call from a peer, or from this node's admin API.
    pub(super) fn call(&mut self, call: Call, answer: oneshot::Sender<Reply>) {
        if let Call::Control(request) = &call {
            return self.control(request, answer);
        }
        let now_ms = self.begin_step();
        let (reply, actions) = match call {
            Call::View(cursor) => {
                let view = self.machine.view(now_ms, cursor, self.readiness());
                (Reply::View(Box::new(View { lifecycle: self.lifecycle(), ..view })), Vec::new())
            }
            Call::Arbitrate(report) => {
                let (winner, actions) = self.machine.decide(now_ms, report);
                (Reply::Verdict(winner), actions)
            }
            Call::Resolve { keep, force } => {
                self.resolver.resolve(&self.cx, &mut self.machine, keep, force, answer);
                return self.end_step(Vec::new());
            }
            _ => (Reply::Refused("the call is not supported".to_owned()), Vec::new()),
        };
        self.end_step(actions);
        // The caller may have timed out.
        let _ = answer.send(reply);
    }

    fn close_gate(&mut self) {
        if self.local.ports.as_ref().and_then(Ports::gate).is_some_and(|gate| gate.close()) {
            self.machine.note_traffic(self.vm.next_seq().unwrap_or(0));
        }
    }

    /// Holds the VM's output, so that the machine decides on exact traffic figures. Returns the time.
    fn begin_step(&mut self) -> u64 {
        self.close_gate();
        self.machine.set_conditions(Conditions {
            has_waiting_client: self.waiting.any() || self.handle.entry().has_waiting(),
            is_disqualified: self.host.disqualification().is_some()
                || self.cx.cluster.is_refused_as_duplicate(),
            is_last_resort: self.host.doubt().is_some(),
            is_busy: self.handover.is_some()
                || self.merger.is_running()
                || self.operations.logic().is_some_and(Operation::holds_clients),
        });
        self.cx.now_ms()
    }

    fn end_step(&mut self, actions: Vec<Action>) {
        let until = Instant::now() + Duration::from_millis(self.cx.timing.suspect_ms);
        let is_final = self.handover.as_ref().is_some_and(Handover::is_final);
        let gate = self.local.ports.as_ref().and_then(Ports::gate);
        if let Some(gate) = gate.filter(|_| !is_final && self.machine.releases_output(self.cx.now_ms())) {
            gate.open(until);
        }
        self.log.follow(self.machine.state().leading_term());
        self.run_log.save(&self.cx, &self.machine, self.local.ports.is_some() || self.local.is_off);
        actions.into_iter().for_each(|action| self.act(action));
        self.machine.take_effects().into_iter().for_each(|effect| self.effect(effect));
        self.show_election_obstacle();
        let leader = self.machine.live_primary(self.cx.now_ms());
        if leader.is_some() {
            self.role_log.reset();
        }
        self.leader.send_if_modified(|before| std::mem::replace(before, leader) != leader);
        self.measure_step();
        self.vm.signals().set_durable_seq(awaited_durable_seq(&self.cx, &self.machine));
        let newest =
            self.machine.watermark().map(|mark| NewestSnapshot { term: mark.term, seq: mark.running_seq });
        self.newest.send_if_modified(|before| std::mem::replace(before, newest) != newest);
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Heartbeat(heartbeat) => _ = self.cx.cluster.broadcast(&Message::Heartbeat(heartbeat)),
            Action::Poll { round, lost } => peers::poll(&self.cx, &self.machine, round, lost),
            Action::Claim { term, origin } => {
                self.claimed(term);
                peers::claim(&self.cx, term, origin);
            }
            Action::PassedOver { passed, instead } => self.report_skipped(&passed, &instead),
            Action::Gather { term, snapshot } => self.gather(term, snapshot),
            Action::Prepare { term, snapshot } => {
                let remote = self.fetcher.take_startable(term);
                let (cold_boot, tail) = (self.cold_boot(term), self.log.take_tail(term));
                self.start_vm(term, VmCommand::Prepare { term, snapshot, remote, cold_boot, tail });
            }
            Action::Resume { term, origin, parent } => {
                self.start_vm(term, VmCommand::Resume { term, origin, parent });
            }
            Action::Boot { term } => self.start_vm(term, VmCommand::Boot { term }),
            Action::StandStill => self.demotion.begin(&self.cx, &self.machine, &self.vm),
            Action::Stop => {
                self.fetcher.abort_takeover();
                self.forget_vm();
                if !self.vm.send(VmCommand::Stop) {
                    tracing::error!(service = %self.cx.service, "cannot send the stop command to the VM thread");
                }
            }
            Action::Follow { term } => {
                self.admission.awaits_branch = self.machine.awaits_better_branch(self.cx.now_ms());
                if term.is_some() {
                    self.cx.problems.clear(&[ProblemKind::Lost, ProblemKind::Gather]);
                }
                self.route_by_power();
                self.route_clients(term);
            }
            Action::Changed { from, to, term, why } => {
                if self.role_log.is_repeated(to, why) {
                    return;
                }
                let service = self.cx.service.clone();
                self.cx.events.add(Happening::Role { service, from, to, term, why: why.to_owned() });
            }
        }
    }

    fn effect(&mut self, effect: Effect) {
        match effect {
            Effect::AskView { peer, cursor } => peers::request_view(&self.cx, peer, cursor),
            Effect::Report { to, report } => peers::arbitrate(&self.cx, to, report),
            // The machine asks again if the queue is full.
            Effect::Renew(term) => drop(self.vm.send(VmCommand::Renew { term })),
            Effect::Fetch(snapshot) => self.fetcher.fetch_branch(&self.cx, snapshot),
            Effect::Pause => self.save(true),
            Effect::Resume => {
                self.cx.warn("cannot switch to another branch: the running one could not be saved");
                self.save(false);
            }
        }
    }

    /// Sends a command of the takeover in `term` to the VM thread. The takeover fails if that is impossible.
    fn start_vm(&self, term: Term, command: VmCommand) {
        if !self.vm.send(command) {
            self.cx.warn("the VM thread accepts no commands");
            self.cx.spawn(async move { Some(Command::Event(Event::StartFailed { term })) });
        }
    }

    pub(super) fn forget_vm(&mut self) {
        // Its held output must not leave with the commits of the next VM.
        self.close_gate();
        self.vm.signals().log.forget_output();
        self.local.stopped();
        self.host.is_out_of_space = false;
    }

    fn report_skipped(&self, skipped: &SnapshotSummary, instead: &SnapshotSummary) {
        let service = self.cx.service.clone();
        let (snapshot, seq, instead_seq) = (skipped.id, skipped.seq, instead.seq);
        self.cx.events.add(Happening::PassedOver {
            service,
            snapshot,
            seq,
            instead: instead.id,
            instead_seq,
        });
        self.cx.warn(format!(
            "snapshot {seq} ({}) failed on every node that could run it and is skipped: the service resumes from \
             snapshot {instead_seq} ({}) and loses its later work. Snapshot {seq} stays in the stores",
            snapshot.short(),
            instead.id.short()
        ));
    }

    /// Sends clients to the primary of `term`, unless a copy or admission control takes precedence.
    pub(super) fn route_clients(&self, term: Option<Term>) {
        // Connections outlive a renewed term, because the VM does.
        let before = self.target.borrow().upstream();
        let upstream = term.map(|term| {
            let same_run = before.filter(|before| before.term.run() == term.run());
            same_run.unwrap_or(Upstream { term, origin: self.origin_without_log(&term) })
        });
        let me = self.cx.cluster.node_id();
        let is_own = term.is_some_and(|term| term.node == me);
        let copy = self.copies.target(me, term.is_some(), Instant::now()).filter(|_| !is_own);
        let target = self.admission.filter(match (copy, upstream) {
            (Some(copy), _) => copy,
            (None, None) => Target::Hold,
            (None, Some(own)) if is_own => {
                self.local.ports.clone().map_or(Target::Hold, |ports| Target::Local(own, ports))
            }
            (None, Some(other)) => Target::Remote(other),
        });
        let target = self.diversion.clone().unwrap_or(target);
        self.target.send_if_modified(|now| {
            let is_new = *now != target;
            *now = target;
            is_new
        });
    }
}
