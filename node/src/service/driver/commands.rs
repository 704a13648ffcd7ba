//! Dispatches the commands that a service's task receives.

use std::collections::BTreeSet;

use sustain_gossip::LineView;
use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{Held, KeyId, Stored};
use sustain_store::{ReadError, error_chain};

use super::Driver;
use crate::logic::Event;
use crate::replica::retain::stored;
use crate::service::handle::Command;

/// The last stored snapshot of a catalog's term, if the catalog does not list it under its current id.
fn unlisted_last(line: &LineView, stored: &[Stored]) -> Option<SnapshotSummary> {
    let last =
        stored.iter().map(|one| one.summary).filter(|one| one.term == line.term).max_by_key(|one| one.seq)?;
    line.snapshots.iter().all(|(id, _)| *id != last.id).then_some(last)
}

impl Driver {
    /// An event from outside.
    fn take(&mut self, event: Event) {
        match &event {
            Event::Ballot { from, ballot: Some(_), .. } => {
                self.refusing.remove(from);
            }
            Event::Members(peers) => {
                self.peers = peers.iter().copied().collect();
                self.refusing.retain(|peer| peers.contains(peer));
            }
            _ => {}
        }
        let heartbeat = match &event {
            Event::Heartbeat(heartbeat) => Some(heartbeat.clone()),
            _ => None,
        };
        self.handle(event);
        if let Some(heartbeat) = heartbeat {
            self.heard_durable(&heartbeat);
        }
    }

    pub(crate) fn obey(&mut self, command: Command) {
        match command {
            Command::Event(event) => self.take(event),
            Command::Input(input) => {
                self.input(input);
                self.retry_level();
            }
            Command::Call(call, answer) => self.called(call, answer),
            Command::NodeFailed(term, what) => self.node_failed(term, what),
            Command::Pinned(outcome) => self.pinned(outcome),
            Command::Pruned { term, head, seq } => self.pruned(term, head, seq),
            Command::Startable { term, remote } => {
                self.startable = Some((term, remote));
                self.handle(Event::Gathered { term });
            }
            Command::Poll { from, lost, answer } => {
                let _ = answer.send(self.machine.ballot(self.clock.now_ms()));
                self.handle(Event::Polled { from, lost });
            }
            Command::Claim { term, origin, answer } => {
                self.handle(Event::Claimed { term, origin });
                let _ = answer.send(self.machine.greatest());
            }
            Command::Status { answer } => {
                self.note_conflicts();
                let _ = answer.send((self.status(), self.health()));
            }
            Command::Level { snapshot, level } => {
                self.level(snapshot, level);
                self.spread(snapshot, level);
            }
            Command::Trouble(trouble, what) => self.troubles.begin(trouble, what, self.clock.now_ms()),
            Command::Leave { done } => self.leave(done),
            Command::Favour { term, answer } => {
                self.handle(Event::Favoured { term });
                let _ = answer.send(self.machine.is_favoured(term));
            }
            Command::Move { to, answer } => self.move_to(to, answer),
            Command::HandOver(term) => self.hand_over(term),
            Command::Forks(forks) => self.learn_forks(&forks),
            Command::TellForks { answer } => {
                let _ = answer.send(self.merger.forks.clone());
            }
            Command::Joined { term, head, outcome } => self.joined(term, head, outcome),
            Command::GiveUp { head, why, answer } => self.declare_lost(head, why, answer),
            Command::GivenUp(giving_up, seq) => self.given_up(*giving_up, seq),
            Command::Missing(missing) => self.mind_missing(missing),
            Command::Mark { answer } => drop(answer.send(self.mark())),
            Command::Fate { mark, answer } => drop(answer.send(self.fate(mark))),
            Command::Probed { term, outcome } => self.probed(term, outcome),
            Command::Drill { answer } => self.drill(Some(answer)),
            Command::Drilled(report) => self.drilled(report),
            Command::Copy { is_wanted, answer } => _ = answer.send(self.copy(is_wanted)),
            Command::Copied(note) => self.copied(note),
            // Whoever asks hears that it was dropped.
            Command::ForVm(command) => drop(self.vm.tell(command)),
            Command::Refused(peer) => drop(self.refusing.insert(peer)),
            Command::Unlisted(last) => self.republish(last),
            Command::Refresh => self.refresh(),
            Command::Known { stored, merged, lacking } => self.listed(stored, &merged, lacking),
        }
    }

    /// The store's snapshots were listed.
    fn listed(&mut self, stored: Vec<Stored>, merged: &BTreeSet<Held>, lacking: Option<KeyId>) {
        self.resolving.heads.clear();
        self.look_for_heads(&stored, merged);
        let known: Vec<SnapshotSummary> = stored.into_iter().map(|one| one.summary).collect();
        self.held = known.clone();
        self.note_key(lacking);
        self.handle(Event::Readable(lacking.is_none()));
        self.handle(Event::Known(known));
        merged.iter().for_each(|tip| self.machine.settle(*tip));
        self.resolve_next();
        self.mark_durable();
    }

    /// Reads the service's snapshots from the store, off the task's thread.
    pub(crate) fn refresh(&self) {
        let (store, service, own) = (self.store.clone(), self.service.clone(), self.own.clone());
        let cluster = self.cluster.clone();
        self.tasks.spawn(async move {
            let lines = cluster.lines(&service).await;
            let asked = service.clone();
            let look = move || Ok::<_, ReadError>((store.snapshots(Some(&asked))?, store.lacks_key(&asked)));
            match tokio::task::spawn_blocking(look).await {
                Ok(Ok((list, lacking))) => {
                    let stored: Vec<Stored> = list.into_iter().map(stored).collect();
                    for line in lines.iter().filter(|line| line.server == cluster.node_id()) {
                        if let Some(last) = unlisted_last(line, &stored) {
                            let _ = own.send(Command::Unlisted(last)).await;
                        }
                    }
                    let merged = lines.into_iter().flat_map(|line| line.merged).collect();
                    let _ = own.send(Command::Known { stored, merged, lacking }).await;
                }
                Ok(Err(error)) => {
                    tracing::warn!(%service, error = %error_chain(&error), "can't list the store's snapshots")
                }
                Err(error) => tracing::error!(%error, "listing the store's snapshots failed"),
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use sustain_proto::{NodeId, SnapshotId, Term};

    use super::*;

    #[test]
    fn a_catalog_is_outdated_once_its_last_snapshot_is_rewritten() {
        let term = Term { counter: 1, node: NodeId::from_bytes([1; 32]), nonce: 0 };
        let stored = |term, id, seq| {
            let id = SnapshotId::from_bytes([id; 32]);
            let summary = SnapshotSummary { id, term, origin: None, seq, durable: false, whole: true };
            Stored { summary, time_ms: 0, parents: Vec::new() }
        };
        let (last, rewritten, winner) =
            (stored(term, 1, 7), stored(term, 2, 7), stored(Term { counter: 2, ..term }, 3, 9));
        let snapshots = vec![(last.summary.id, last.held())];
        let line = LineView {
            term,
            server: term.node,
            snapshots,
            spread: [].into(),
            replaced: [].into(),
            merged: [].into(),
        };
        assert_eq!(unlisted_last(&line, &[last, winner.clone()]), None);
        assert_eq!(unlisted_last(&line, &[rewritten.clone(), winner]), Some(rewritten.summary));
    }
}
