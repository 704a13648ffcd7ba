//! A server hands its service over: since its node is to end, or the service is to run on another one (P22).

use std::time::Duration;

use sustain_proto::wire::{Request, Response};
use sustain_proto::{NodeId, SnapshotId, Term};
use sustain_store::error_chain;
use tokio::sync::oneshot;

use super::Driver;
use crate::events::Happening;
use crate::limits;
use crate::logic::branches::Input;
use crate::logic::{Event, HandOver, HandOverStep, Role};
use crate::service::handle::{Command, Target};
use crate::service::types::trouble::Trouble;
use crate::service::vm::messages::VmCommand;

/// A hand-over, and who is told when it is done.
#[derive(Debug)]
pub(crate) struct Leaving {
    pub(crate) hand_over: HandOver,
    done: Option<oneshot::Sender<()>>,
    /// Until then the end of a merge is waited for, if there is one.
    merge_until_ms: u64,
}

impl Driver {
    /// The node is to end; who asked is told when it may.
    pub(crate) fn leave(&mut self, done: oneshot::Sender<()>) {
        self.handle(Event::Leaving);
        // Whoever did not serve has nothing to hand over: it is done when the sender is dropped.
        if matches!(self.machine.role(), Role::Server | Role::Merging) {
            self.begin_leaving(Some(done));
        }
    }

    /// The service is to run on another node, which is asked whether it can take it.
    pub(crate) fn move_to(&self, to: NodeId, answer: oneshot::Sender<Result<(), String>>) {
        let reign = self.machine.state().reign().filter(|_| self.machine.role() == Role::Server);
        let refusal = match reign {
            None => "this node is not its server",
            Some(_) if self.leaving.is_some() || self.machine.is_switching() => {
                "it is being handed over already"
            }
            Some(_) if self.troubles.has(Trouble::Snapshot) && !self.is_disk_full() => {
                "no snapshot can be taken of it now"
            }
            Some(_) if self.rest.is_some() => {
                "a part of its state is still on other nodes, and is being fetched"
            }
            Some(reign) => return self.offer_to(to, reign.term, answer),
        };
        let _ = answer.send(Err(refusal.to_owned()));
    }

    fn offer_to(&self, to: NodeId, term: Term, answer: oneshot::Sender<Result<(), String>>) {
        let request = Request::Favour { service: self.service.clone(), term };
        let (cluster, own) = (self.cluster.clone(), self.own.clone());
        let timeout = Duration::from_millis(self.timing.claim_ms);
        self.tasks.spawn(async move {
            let agreed = match cluster.request(to, request, timeout).await {
                Ok(Response::Agreed) => {
                    let sent = own.send(Command::HandOver(term)).await;
                    sent.map_err(|_| "the node is stopping".to_owned())
                }
                Ok(_) => Err("it answered something else".to_owned()),
                Err(error) => Err(error_chain(&error)),
            };
            let _ = answer.send(agreed);
        });
    }

    /// Another node is ready to take over from this term.
    pub(crate) fn hand_over(&mut self, term: Term) {
        let reign = self.machine.state().reign().filter(|_| self.machine.role() == Role::Server);
        if self.leaving.is_none() && reign.is_some_and(|reign| reign.term == term) {
            self.begin_leaving(None);
        }
    }

    pub(crate) fn begin_leaving(&mut self, done: Option<oneshot::Sender<()>>) {
        let now_ms = self.clock.now_ms();
        let hand_over = HandOver::new(now_ms, self.tolerance, done.is_none());
        let hand_over = if self.is_disk_full() { hand_over.urgent(now_ms) } else { hand_over };
        let merge_until_ms = now_ms + limits::MERGE_LEAVE_MS;
        self.leaving = Some(Leaving { hand_over, done, merge_until_ms });
        self.go_on_leaving();
    }

    /// The service can't be handed over, and need not be: it goes on here.
    fn stay(&mut self) {
        let was_last = self.leaving.take().is_some_and(|leaving| leaving.hand_over.is_last());
        if was_last {
            self.lead_clients(self.machine.following());
            self.save(false);
        }
        self.problem(
            "the service can't be moved: what it did could not be saved and spread in time".to_owned(),
        );
    }

    /// Takes the next step of a hand-over, if it is time for it.
    pub(crate) fn go_on_leaving(&mut self) {
        let Some(leaving) = &mut self.leaving else { return };
        // Its last snapshot is on its way to the others.
        if self.machine.role() == Role::Merging && self.clock.now_ms() < leaving.merge_until_ms {
            return;
        }
        if self.machine.role() != Role::Server {
            leaving.hand_over.gone(self.clock.now_ms());
        }
        let own = self.cluster.node_id();
        let is_succeeded = self.machine.following().is_some_and(|term| term.node != own);
        // A peer with a full disk will not store the last snapshot, however long the clients wait.
        let full = self.machine.views(self.clock.now_ms()).filter(|(_, view)| view.readiness.is_full).count();
        let others = self.machine.reachable().saturating_sub(full);
        let Some(step) = leaving.hand_over.next(self.clock.now_ms(), others, is_succeeded) else { return };
        match step {
            HandOverStep::Save => self.save(false),
            HandOverStep::SaveLast => {
                // Clients are held from now on: what they ask would be done here and lost.
                self.target.send_replace(Target::Nowhere);
                self.save(true);
            }
            HandOverStep::GiveUp => self.give_up(),
            HandOverStep::Stay => self.stay(),
            HandOverStep::Done => {
                if let Some(done) = self.leaving.take().and_then(|leaving| leaving.done) {
                    // It fails where nobody waits any more.
                    let _ = done.send(());
                }
            }
        }
    }

    pub(crate) fn save(&mut self, last: bool) {
        if !self.vm.tell(VmCommand::Save { last }) {
            self.saved(None);
        }
    }

    /// A snapshot for the hand-over, or the last one before a merge, was taken, or could not be.
    pub(crate) fn saved(&mut self, seq: Option<u64>) {
        self.input(Input::Paused(seq));
        self.stood_still(seq.is_some());
        if let Some(leaving) = &mut self.leaving {
            leaving.hand_over.saved(self.clock.now_ms(), seq);
        }
        self.go_on_leaving();
    }

    /// A snapshot survives so many losses now: it may be the one that a hand-over waits for.
    pub(crate) fn spread(&mut self, snapshot: SnapshotId, level: Option<u32>) {
        let Some(leaving) = &mut self.leaving else { return };
        let Some(reign) = self.machine.state().reign() else { return };
        if let Ok((manifest, _)) = self.store.manifest(snapshot) {
            if manifest.term == reign.term {
                leaving.hand_over.spread(manifest.seq, level);
                self.go_on_leaving();
            }
        }
    }

    fn give_up(&mut self) {
        let Some(term) = self.machine.state().reign().map(|reign| reign.term) else { return };
        let mark = self.machine.watermark().map(|mark| (mark.running_seq, mark.durable));
        let (seq, durable) = mark.unwrap_or_default();
        let durable_seq = durable.map(|(_, seq)| seq);
        self.events.add(Happening::HandedOver { service: self.service.clone(), seq, durable_seq });
        self.handle(Event::HandedOver { term });
    }
}
