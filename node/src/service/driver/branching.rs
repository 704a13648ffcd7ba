//! Connects the machine's branch logic to the peers, the VM and the disk.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use sustain_gossip::RequestError;
use sustain_proto::wire::{BranchReport, Call, Cursor, Reply, RunRecord};
use sustain_proto::{NodeId, SnapshotId};
use sustain_store::{NoProgress, error_chain};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use super::Driver;
use crate::logic::Action;
use crate::logic::branches::{Effect, Input, PeerAnswer};
use crate::service::handle::{Command, Ports};
use crate::service::jobs::state_file::StateFile;
use crate::service::proxy::replay::Newest;
use crate::service::vm::messages::VmCommand;

/// How often a standby persists the progress of the primary, which has its own copy. A guess.
const STANDBY_SAVE_MS: u64 = 30_000;

pub(crate) struct Branching {
    file: StateFile,
    /// The machine's change counters at the last write, and its time.
    saved: ((u64, u64), u64),
    fetch: Option<AbortHandle>,
}

impl Branching {
    /// Also returns the persisted records.
    pub(crate) fn load(folder: &Path) -> (Self, Vec<RunRecord>) {
        let file = StateFile::new(folder, "runs.json");
        let records = file.read();
        (Self { file, saved: ((0, 0), 0), fetch: None }, records)
    }
}

impl Driver {
    pub(crate) fn input(&mut self, input: Input) {
        let now_ms = self.begin_step();
        let actions = self.machine.input(now_ms, input, &mut self.random);
        self.end_step(actions);
    }

    /// Holds the VM's output, so that the machine decides on exact traffic figures. Returns the time.
    fn begin_step(&mut self) -> u64 {
        if self.ports.as_ref().and_then(Ports::gate).is_some_and(|gate| gate.close()) {
            self.machine.note_traffic(self.vm.next_seq().unwrap_or(0));
        }
        self.machine.set_conditions(self.conditions());
        self.clock.now_ms()
    }

    fn end_step(&mut self, actions: Vec<Action>) {
        let until = Instant::now() + Duration::from_millis(self.timing.suspect_ms);
        let is_last = self.leaving.as_ref().is_some_and(|leaving| leaving.hand_over.is_last());
        let gate = self.ports.as_ref().and_then(Ports::gate);
        if let Some(gate) = gate.filter(|_| !is_last && self.machine.releases_output(self.clock.now_ms())) {
            gate.open(until);
        }
        self.save_runs(false);
        actions.into_iter().for_each(|action| self.act(action));
        self.machine.take_effects().into_iter().for_each(|effect| self.effect(effect));
        self.note_obstacle();
        let newest = self.machine.watermark().map(|mark| Newest { term: mark.term, seq: mark.running_seq });
        self.newest.send_if_modified(|before| std::mem::replace(before, newest) != newest);
    }

    /// Persists the run records if they have changed. Traffic that a crash leaves unrecorded counts as unknown.
    pub(crate) fn save_runs(&mut self, is_final: bool) {
        let (changes, now_ms) = (self.machine.run_changes(), self.clock.now_ms());
        let (saved, saved_ms) = self.branching.saved;
        let is_urgent = is_final || self.ports.is_some() || changes.1 != saved.1;
        if changes != saved && (is_urgent || now_ms >= saved_ms + STANDBY_SAVE_MS) {
            self.branching.saved = (changes, now_ms);
            self.branching.file.write(&self.tasks, &self.machine.runs());
        }
    }

    fn effect(&mut self, effect: Effect) {
        match effect {
            Effect::AskView { peer, cursor } => {
                drop(self.tasks.spawn(self.ask_view(peer, cursor, self.timing.claim_ms)))
            }
            Effect::Report { to, report } => self.report(to, report),
            // The machine asks again if the queue is full.
            Effect::Renew(term) => drop(self.vm.tell(VmCommand::Renew { term })),
            Effect::Fetch(snapshot) => self.fetch(snapshot),
            Effect::Pause => self.save(true),
            Effect::Resume => {
                self.problem(
                    "cannot switch to another branch: the running one could not be saved".to_owned(),
                );
                self.save(false);
            }
        }
    }

    /// Asks a peer for its view, and passes the answer to the machine.
    pub(crate) fn ask_view(
        &self,
        peer: NodeId,
        cursor: Cursor,
        timeout_ms: u64,
    ) -> impl Future<Output = ()> + use<> {
        let (cluster, own, service) = (self.cluster.clone(), self.own.clone(), self.service.clone());
        async move {
            let answer = match cluster
                .call(peer, service, Call::View(cursor), Duration::from_millis(timeout_ms))
                .await
            {
                Ok(Reply::View(view)) => PeerAnswer::View(view),
                Ok(Reply::NoService) => PeerAnswer::StorageOnly,
                Err(RequestError::Unspoken { .. }) => PeerAnswer::Outdated,
                _ => return,
            };
            let _ = own.send(Command::Input(Input::Answer { from: peer, answer })).await;
        }
    }

    fn report(&self, to: NodeId, report: BranchReport) {
        let (cluster, own, service) = (self.cluster.clone(), self.own.clone(), self.service.clone());
        let (attempt, timeout) = (report.attempt, Duration::from_millis(self.timing.claim_ms));
        tracing::info!(%service, rival = self.names.of(&to), "comparing branches with another primary");
        self.tasks.spawn(async move {
            if let Ok(Reply::Verdict(winner)) =
                cluster.call(to, service, Call::Arbitrate(report), timeout).await
            {
                let _ = own.send(Command::Input(Input::Verdict { attempt, winner })).await;
            }
        });
    }

    fn fetch(&mut self, snapshot: SnapshotId) {
        if self.branching.fetch.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let (cluster, own) = (self.cluster.clone(), self.own.clone());
        let task = self.tasks.spawn(self.cancel.clone().run_until_cancelled_owned(async move {
            match cluster.gather(snapshot, Arc::new(NoProgress)).await {
                Ok(_) => drop(own.send(Command::Refresh).await),
                Err(error) => tracing::debug!(error = error_chain(&error), "cannot fetch another branch"),
            }
        }));
        self.branching.fetch = Some(task.abort_handle());
    }

    /// Answers a call from a peer, or from this node's admin API.
    pub(crate) fn called(&mut self, call: Call, answer: oneshot::Sender<Reply>) {
        let now_ms = self.begin_step();
        let (reply, actions) = match call {
            Call::View(cursor) => {
                (Reply::View(Box::new(self.machine.view(now_ms, cursor, self.readiness()))), Vec::new())
            }
            Call::Arbitrate(report) => {
                let (winner, actions) = self.machine.decide(now_ms, report);
                (Reply::Verdict(winner), actions)
            }
            Call::Resolve { keep, force } => {
                self.resolve(keep, force, answer);
                return self.end_step(Vec::new());
            }
            _ => (Reply::Refused("the call is not supported".to_owned()), Vec::new()),
        };
        self.end_step(actions);
        // The caller may have timed out.
        let _ = answer.send(reply);
    }
}
