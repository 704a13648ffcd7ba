//! One step of the state machine: close the output gate, decide, reopen the gate, and carry out the effects.

use std::time::{Duration, Instant};

use sustain_failover::branches::Conditions;
use sustain_failover::{Effect, Input, Role};
use sustain_proto::Term;
use sustain_proto::wire::{Call, Cursor, Message, Readiness, Reply, SnapshotSummary, View};
use tokio::sync::oneshot;

use super::Driver;
use crate::events::Happening;
use crate::service::command::Command;
use crate::service::commit::Ports;
use crate::service::jobs::durability::awaited_durable_seq;
use crate::service::jobs::peers;
use crate::service::types::ProblemKind;
use crate::service::vm::VmCommand;

impl Driver {
    pub(super) fn input(&mut self, input: Input) {
        let hosting = self.hosting.clone();
        let elections = (self.machine.role() == Role::Electing).then(|| hosting.lock_elections());
        let now_ms = self.begin_step();
        self.machine.input(now_ms, input, &mut self.random);
        hosting.set_role(&self.cx.service, self.machine.role());
        drop(elections);
        self.end_step();
    }

    /// Answers a call from a peer, or from this node's admin API.
    pub(super) fn call(&mut self, call: Call, answer: oneshot::Sender<Reply>) {
        if let Call::Control(request) = &call {
            let term = self.machine.state().leading_term();
            self.control.serve(&self.cx, self.handle.clone(), term, request, answer);
            return;
        }
        let now_ms = self.begin_step();
        let reply = match call {
            Call::View(cursor) => Reply::View(self.view(now_ms, cursor)),
            Call::AnnotatedView(cursor) => {
                Reply::AnnotatedView(self.view(now_ms, cursor), self.notes().encode())
            }
            Call::Arbitrate(report) => Reply::Verdict(self.machine.decide(now_ms, report)),
            Call::Resolve { keep, force } => {
                self.merging.resolver.resolve(&self.cx, &mut self.machine, keep, force, answer);
                self.end_step();
                return;
            }
            _ => Reply::Refused("the call is not supported".to_owned()),
        };
        self.end_step();
        // The caller may have timed out.
        let _ = answer.send(reply);
    }

    fn view(&self, now_ms: u64, cursor: Cursor) -> Box<View> {
        let readiness = Readiness { health_report: self.health_report(), ..self.host.readiness(&self.cx) };
        Box::new(self.machine.view(now_ms, cursor, readiness, self.lifecycle()))
    }

    fn close_gate(&mut self) {
        if self.local.ports.as_ref().and_then(Ports::gate).is_some_and(|gate| gate.close()) {
            self.machine.note_traffic(self.vm.next_seq().unwrap_or(0));
        }
        if self.local.ports.as_ref().and_then(Ports::gate).is_some_and(|gate| gate.take_answer()) {
            self.on_client_answered();
        }
    }

    /// Holds the VM's output, so that the machine decides on exact traffic figures. Returns the time.
    pub(super) fn begin_step(&mut self) -> u64 {
        self.close_gate();
        self.machine.set_incompatible_peers(self.cx.cluster.incompatible_peers());
        self.machine.set_conditions(Conditions {
            has_waiting_client: self.routing.waiting.any() || self.handle.entry().has_waiting(),
            is_disqualified: self.host.disqualification().is_some()
                || self.cx.cluster.is_refused_as_duplicate()
                || self.is_losing_commits(),
            is_last_resort: self.host.doubt().is_some(),
            reluctance: self.hosting.reluctance(&self.cx.service),
            is_busy: self.handover.is_active()
                || self.resignation.is_some()
                || self.merging.merger.is_running()
                || self.operations.holds_clients(),
        });
        self.cx.now_ms()
    }

    /// Lets the VM's output flow again if the machine allows that, and carries out the machine's effects.
    pub(super) fn end_step(&mut self) {
        let until = Instant::now() + Duration::from_millis(self.cx.timing.suspect_ms);
        if let Some(gate) = self.local.ports.as_ref().and_then(Ports::gate) {
            let is_held = self.handover.is_final() || self.admission.holds_output();
            if !is_held && self.machine.releases_output(self.cx.now_ms()) {
                gate.open(until);
            }
        }
        let has_majority = 2 * (self.machine.reachable() + 1) > self.cx.peers.len() + 1;
        let mut passage = None;
        if has_majority && self.machine.releases_output(self.cx.now_ms()) {
            passage = self.operations.passage();
        }
        *self.vm.signals().log.passage.lock() = passage.map(|passage| (passage, until));
        self.log.follow(self.machine.state().leading_term());
        self.run_log.save(&self.cx, &self.machine, self.local.ports.is_some() || self.local.is_off);
        for effect in self.machine.take_effects() {
            self.carry_out(effect);
        }
        if !matches!(self.machine.role(), Role::Gathering | Role::Restoring) {
            self.takeover.fetcher.release_snapshot();
        }
        self.show_election_obstacle();
        if self.machine.live_primary(self.cx.now_ms()).is_some() {
            self.role_log.reset();
        }
        self.routing.publish(self.cx.now_ms(), &self.machine);
        self.measure_step();
        self.vm.signals().set_durable_seq(awaited_durable_seq(&self.cx, &self.machine));
        self.vm.signals().set_only_store(self.machine.storing_peers() == 0);
        let reachable = self.cx.notes.iter().filter(|(peer, _)| self.machine.reaches(peer));
        let free_bytes = reachable.filter_map(|(_, notes)| Some(notes.space?.free_bytes));
        self.vm.signals().set_replica_free_bytes(free_bytes.collect());
    }

    fn carry_out(&mut self, effect: Effect) {
        match effect {
            Effect::Heartbeat(heartbeat) => _ = self.cx.cluster.broadcast(&Message::Heartbeat(heartbeat)),
            Effect::Poll { round, lost } => peers::poll(&self.cx, &self.machine, round, lost),
            Effect::Claim { term, origin } => peers::claim(&self.cx, term, origin),
            Effect::PassedOver { passed, instead } => self.report_skipped(&passed, &instead),
            Effect::Gather { term, snapshot } => {
                self.takeover.fetcher.start_takeover(&self.cx, term, snapshot)
            }
            Effect::Campaign(campaign) => self.log.campaign(&self.cx, &self.machine, campaign),
            Effect::Lead(elected) => self.log.elected(&mut self.cx, &self.machine, *elected),
            Effect::NotElected { why, is_takeover } => self.log.not_elected(&mut self.cx, &why, is_takeover),
            Effect::Prepare { term, snapshot } => {
                let remote = self.takeover.fetcher.take_startable(term);
                let cold_boot = self.cold_boot(term);
                let tail = self.log.take_tail(term);
                self.start_vm(term, VmCommand::Prepare { term, snapshot, remote, cold_boot, tail });
            }
            Effect::Resume { term, origin, parent } => {
                self.start_vm(term, VmCommand::Resume { term, origin, parent });
            }
            Effect::Boot { term } => self.start_vm(term, VmCommand::Boot { term }),
            Effect::StandStill => self.merging.demotion.begin(&self.cx, &self.machine, &self.vm),
            Effect::Stop => {
                self.takeover.fetcher.abort_takeover();
                self.forget_vm();
                if !self.vm.send(VmCommand::Stop) {
                    tracing::error!(service = %self.cx.service, "cannot send the stop command to the VM thread");
                }
            }
            Effect::Follow { term } => {
                self.admission.awaits_branch = self.machine.awaits_better_branch(self.cx.now_ms());
                if term.is_some() {
                    self.cx.problems.clear(&[ProblemKind::Lost, ProblemKind::Gather]);
                }
                self.route_by_power();
                self.route_clients(term);
            }
            Effect::Changed { from, to, term, why } => {
                if self.role_log.is_repeated(to, why) {
                    return;
                }
                let service = self.cx.service.clone();
                self.cx.events.add(Happening::Role { service, from, to, term, why: why.to_owned() });
            }
            Effect::AskView { peer, cursor } => peers::request_view(&self.cx, peer, cursor),
            Effect::Report { to, report } => peers::arbitrate(&self.cx, to, report),
            // The machine asks again if the queue is full.
            Effect::Renew(term) => _ = self.vm.send(VmCommand::Renew { term }),
            Effect::Fetch(snapshot) => self.takeover.fetcher.fetch_branch(&self.cx, snapshot),
            Effect::Pause => self.save(true),
            Effect::Unpause => {
                self.cx.warn("cannot switch to another branch: the running one could not be saved");
                self.save(false);
            }
        }
    }

    /// Sends a command of the takeover in `term` to the VM thread. The takeover fails if that is impossible.
    fn start_vm(&self, term: Term, command: VmCommand) {
        if !self.vm.send(command) {
            self.cx.warn("the VM thread accepts no commands");
            self.cx.spawn(async move { Some(Command::Input(Input::StartFailed { term })) });
        }
    }

    pub(super) fn forget_vm(&mut self) {
        // This VM's held output must not leave with the commits of the next VM.
        self.close_gate();
        self.vm.signals().log.forget_output();
        self.local.stopped();
        self.host.is_out_of_space = false;
    }

    fn report_skipped(&self, skipped: &SnapshotSummary, instead: &SnapshotSummary) {
        let service = self.cx.service.clone();
        let snapshot = skipped.id;
        let seq = skipped.seq;
        let instead_seq = instead.seq;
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
        let own = self.cx.cluster.node_id();
        let target = self.routing.choose(&self.machine, own, term, self.local.ports.as_ref());
        let awaited = if self.admission.admits() { term.map(|term| term.node) } else { None };
        self.routing.send_to(self.admission.filter(target), awaited);
    }
}
