//! The actions of a service's state machine, turned into I/O.

use std::time::{Duration, Instant};

use sustain_gossip::{ErrorKind, GatherError, Started};
use sustain_proto::wire::{Heartbeat, Message, Request, Response, SnapshotSummary};
use sustain_proto::{SnapshotId, Term, TermOrigin};

use super::Driver;
use crate::events::Happening;
use crate::logic::{Action, Event};
use crate::service::handle::{Command, Target};
use crate::service::proxy::replay::Followed;
use crate::service::types::trouble::Trouble;
use crate::service::vm::messages::VmCommand;
use sustain_store::error_chain;

/// Whether gathering failed because this node's store cannot be written.
fn is_store_failure(error: &GatherError) -> bool {
    let is_about_snapshot =
        matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::NotFound | ErrorKind::Refused);
    matches!(error, GatherError::Store { .. }) && !is_about_snapshot
}

impl Driver {
    pub(crate) fn act(&mut self, action: Action) {
        match action {
            Action::Heartbeat(heartbeat) => self.beat(heartbeat),
            Action::Poll { round, lost } => self.poll(round, lost),
            Action::Claim { term, origin } => self.claim(term, origin),
            Action::PassedOver { passed, instead } => self.pass_over(&passed, &instead),
            Action::Gather { term, snapshot } => self.gather(term, snapshot),
            Action::Prepare { term, snapshot } => {
                let remote = self.startable.take().filter(|(of, _)| *of == term).map(|(_, remote)| remote);
                self.tell_vm(term, VmCommand::Prepare { term, snapshot, remote });
            }
            Action::Resume { term, origin, parent } => {
                self.tell_vm(term, VmCommand::Resume { term, origin, parent });
            }
            Action::Boot { term } => self.tell_vm(term, VmCommand::Boot { term }),
            Action::StandStill => self.stand_still(),
            Action::Stop => {
                if let Some(gather) = self.gather.take() {
                    gather.abort();
                }
                self.startable = None;
                self.vm_gone();
                if !self.vm.tell(VmCommand::Stop) {
                    tracing::error!(service = %self.service, "the VM's thread can't be told to stop the VM");
                }
            }
            Action::Follow { term } => {
                self.door.awaits_branch = self.machine.awaits_better_branch(self.clock.now_ms());
                if term.is_some() {
                    self.troubles.end(&[Trouble::Lost, Trouble::Gather]);
                }
                self.lead_clients(term);
            }
            Action::Changed { from, to, term, why } => {
                let service = self.service.clone();
                self.events.add(Happening::Role { service, from, to, term, why: why.to_owned() });
            }
        }
    }

    fn pass_over(&self, passed: &SnapshotSummary, instead: &SnapshotSummary) {
        let service = self.service.clone();
        let (snapshot, seq, instead_seq) = (passed.id, passed.seq, instead.seq);
        self.events.add(Happening::PassedOver { service, snapshot, seq, instead: instead.id, instead_seq });
        self.problem(format!(
            "snapshot {seq} ({}) failed on every node that could run it, and is passed over: the service goes on from \
             snapshot {instead_seq} ({}), and its work since then is lost to it. Snapshot {seq} stays in the stores",
            snapshot.short(),
            instead.id.short()
        ));
    }

    /// Clients are led to the server of this term.
    pub(crate) fn lead_clients(&self, term: Option<Term>) {
        // Connections outlive a renewed term, because the VM does.
        let before = self.target.borrow().followed();
        let followed = term.map(|term| {
            let same_run = before.filter(|before| before.term.run() == term.run());
            same_run.unwrap_or(Followed { term, origin: self.machine.origin(&term) })
        });
        let me = self.cluster.node_id();
        let is_own = term.is_some_and(|term| term.node == me);
        let copy = self.copier.copies.target(me, term.is_some(), Instant::now()).filter(|_| !is_own);
        let target = match followed {
            _ if copy.is_some() => copy.unwrap_or(Target::Nowhere),
            None => Target::Nowhere,
            Some(own) if is_own => {
                self.ports.clone().map_or(Target::Nowhere, |ports| Target::Here(own, ports))
            }
            Some(other) => Target::Node(other),
        };
        let target = match target {
            _ if self.door.refuses() => Target::Refusing,
            _ if self.door.awaits_branch => Target::Nowhere,
            open if self.door.is_open() => open,
            _ => Target::Nowhere,
        };
        self.target.send_if_modified(|now| {
            let is_new = *now != target;
            *now = target;
            is_new
        });
    }

    fn beat(&self, heartbeat: Heartbeat) {
        self.cluster.broadcast(&Message::Heartbeat(heartbeat));
    }

    fn poll(&self, round: u64, lost: Option<Term>) {
        let timeout = Duration::from_millis(self.timing.poll_ms);
        for peer in self.peers.iter().copied() {
            let (cluster, own) = (self.cluster.clone(), self.own.clone());
            let request = Request::Poll { service: self.service.clone(), lost };
            // The count needs the voter's run records as well.
            let view = self.ask_view(peer, self.machine.cursor(&peer), self.timing.poll_ms);
            self.tasks.spawn(async move {
                let ballot = match tokio::join!(view, cluster.request(peer, request, timeout)).1 {
                    Ok(Response::Ballot(ballot)) => Some(ballot),
                    Err(error) if error.kind() == ErrorKind::Refused => {
                        let _ = own.send(Command::Refused(peer)).await;
                        None
                    }
                    _ => None,
                };
                let _ = own.send(Command::Event(Event::Ballot { from: peer, round, ballot })).await;
            });
        }
    }

    fn claim(&self, term: Term, origin: Option<TermOrigin>) {
        let timeout = Duration::from_millis(self.timing.claim_ms);
        for peer in self.peers.iter().copied() {
            let (cluster, own) = (self.cluster.clone(), self.own.clone());
            let request = Request::Claim { service: self.service.clone(), term, origin };
            self.tasks.spawn(async move {
                if let Ok(Response::Claimed { greatest }) = cluster.request(peer, request, timeout).await {
                    let event = if greatest > term {
                        Event::Claimed { term: greatest, origin: None }
                    } else {
                        Event::Acknowledged { from: peer, term }
                    };
                    let _ = own.send(Command::Event(event)).await;
                }
            });
        }
    }

    fn gather(&mut self, term: Term, snapshot: SnapshotId) {
        let (cluster, own) = (self.cluster.clone(), self.own.clone());
        let (events, service) = (self.events.clone(), self.service.clone());
        let (lazy, pause) = (self.lazy_regions.clone(), Duration::from_millis(self.timing.poll_ms));
        let task = self.tasks.spawn(async move {
            let command = match cluster.gather_to_start(snapshot, lazy).await {
                Ok(Started { report, remote: None }) => {
                    let bytes_fetched = report.bytes_fetched;
                    events.add(Happening::Gathered { service, snapshot, bytes_fetched });
                    Command::Event(Event::Gathered { term })
                }
                Ok(Started { report, remote: Some(remote) }) => {
                    let (bytes_fetched, bytes_left) = (report.bytes_fetched, remote.bytes_left());
                    events.add(Happening::Startable { service, snapshot, bytes_fetched, bytes_left });
                    Command::Startable { term, remote: remote.into() }
                }
                Err(error) => {
                    let what = error_chain(&error);
                    let _ = own.send(Command::Trouble(Trouble::Gather, what.clone())).await;
                    events.add(Happening::Problem { service: Some(service), what: what.clone() });
                    if is_store_failure(&error) {
                        Command::NodeFailed(term, what)
                    } else {
                        tokio::time::sleep(pause).await;
                        Command::Event(Event::GatherFailed { term, snapshot })
                    }
                }
            };
            let _ = own.send(command).await;
        });
        self.gather = Some(task.abort_handle());
    }

    fn tell_vm(&mut self, term: Term, command: VmCommand) {
        if !self.vm.tell(command) {
            self.problem("the VM's thread takes no commands".to_owned());
            let own = self.own.clone();
            self.tasks.spawn(async move {
                let _ = own.send(Command::Event(Event::StartFailed { term })).await;
            });
        }
    }
}
