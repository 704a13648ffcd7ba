//! Passes the commands in the inbox and the reports of the VM thread to the state machine and the jobs.

use sustain_gossip::LineView;
use sustain_proto::wire::{PowerState, SnapshotSummary};
use sustain_proto::{NodeId, SnapshotId, Stored};
use sustain_store::SnapshotInfo;

use super::Driver;
use crate::events::Happening;
use crate::logic::Event;
use crate::logic::branches::Input;
use crate::replica::retain::stored;
use crate::service::command::{Command, Listing};
use crate::service::jobs::durability::{Durable, LevelChange};
use crate::service::jobs::merge::Losses;
use crate::service::types::ProblemKind;
use crate::service::vm::{SnapshotReport, VmReport};

/// The task that lists the store. Only one runs at a time, however fast snapshots arrive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Lister {
    #[default]
    Idle,
    Running,
    /// The store has changed since it began.
    Outdated,
}

impl Driver {
    #[expect(clippy::too_many_lines, reason = "one arm for each command")]
    pub(super) fn on_command(&mut self, command: Command) {
        match command {
            Command::Event(event) => self.on_event(event),
            Command::Input(input) => {
                self.input(input);
                self.retry_deferred_level();
            }
            Command::Call(call, answer) => self.call(call, answer),
            Command::Poll { from, lost, answer } => {
                let _ = answer.send(self.machine.ballot(self.cx.now_ms()));
                self.event(Event::Polled { from, lost });
            }
            Command::Claim { term, origin, answer } => {
                self.event(Event::Claimed { term, origin });
                let _ = answer.send(self.machine.greatest());
            }
            Command::Refused(peer) => drop(self.refusing.insert(peer)),
            Command::Startable { term, remote } => {
                self.fetcher.set_startable(term, remote);
                self.event(Event::Gathered { term });
            }
            Command::NodeFailed(term, what) => self.on_node_failure(term, what),
            Command::Problem(kind, what) => self.cx.show(kind, what),
            Command::Status { answer } => {
                self.conflicts.update(&mut self.cx, &self.machine);
                let _ = answer.send((self.status(), self.health()));
            }
            Command::Vitals { answer } => drop(answer.send(self.vitals())),

            Command::Level { snapshot, level } => {
                self.on_level(snapshot, level);
                self.snapshot_replicated(snapshot, level);
            }
            Command::Refresh => self.list_store(),
            Command::Listed(listing) => {
                if std::mem::take(&mut self.listing) == Lister::Outdated {
                    self.list_store();
                }
                listing.into_iter().for_each(|listing| self.on_listing(listing));
            }
            Command::Unlisted(last) => self.durability.republish(&self.cx, &self.machine, &self.merger, last),
            Command::Mark { answer } => drop(answer.send(self.mark())),
            Command::Fate { mark, answer } => drop(answer.send(self.fate(mark))),

            Command::Leave { done } => self.leave(done),
            Command::Retire { done } => self.retire(done),
            Command::Move { to, answer } => self.move_to(to, answer),
            Command::Offer { term, answer } => {
                self.event(Event::Favoured { term });
                self.update_hot_standby();
                let _ = answer.send(self.machine.is_favoured(term));
            }
            Command::HandOver(term) => {
                if self.handover.is_none() && self.primary_term() == Some(term) {
                    self.begin_handover(None, self.offered_to);
                }
            }

            Command::Request(request, answer) => self.request(request, answer),
            Command::TakeOver { cold_boot, accepts_loss, answer } => {
                self.order_takeover(cold_boot, accepts_loss, answer)
            }
            Command::LogElection(term, outcome) => self.on_log_election(term, *outcome),
            Command::PinsChecked(pins) => self.pins.checked(&self.cx, &pins),

            Command::Forks(forks) => self.merger.learn_forks(&self.cx, &forks),
            Command::GetForks { answer } => drop(answer.send(self.merger.forks().clone())),
            Command::GetBranch { answer } => drop(answer.send(self.branch())),
            Command::Merged { term, head, outcome } => {
                self.merger.finished(&mut self.cx, term, head, outcome)
            }
            Command::Missing(heads) => {
                if let Some(term) = self.merging_term() {
                    self.losses.missing(&self.cx, &self.machine, &mut self.merger, term, heads);
                }
            }
            Command::DeclareLost(request) => {
                let term = self.merging_term();
                Losses::declare(&self.cx, &self.machine, &mut self.merger, term, request);
            }
            Command::DeclaredLost { term, head, seq, loss, answer } => {
                let is_lost = self.merger.finish_discard(self.cx.now_ms(), term, head, seq);
                if is_lost {
                    self.machine.settle(head.held);
                }
                self.losses.declared(&mut self.cx, is_lost.then_some(*loss), answer);
            }
            Command::Pinned(outcome) => self.resolver.pinned(&self.cx, &self.machine, outcome),
            Command::Pruned { term, head, seq } => {
                self.merger.finish_discard(self.cx.now_ms(), term, head, seq);
            }
            // If the queue is full, the sender sees its answer channel close.
            Command::ForVm(command) => drop(self.vm.send(command)),

            Command::Probed { term, outcome } => {
                let is_excused = outcome.is_err() && self.throttle().is_some();
                let Some(prober) = &mut self.prober else { return };
                if is_excused {
                    return prober.excuse(self.cx.now_ms());
                }
                if let Some(event @ Event::Silent { term }) =
                    prober.finished(&mut self.cx, &self.vm, term, outcome)
                {
                    if !self.operation_unhealthy() {
                        self.on_vm_failure(term, event);
                    }
                }
            }
            Command::Drill { answer } if !self.is_powered() => {
                let state = self.known_power.map_or("", PowerState::as_str);
                drop(answer.send(Err(format!("the service is {state}"))));
            }
            Command::Drill { answer } => self.driller.start(&self.cx, &self.machine, Some(answer)),
            Command::Drilled(report) => self.driller.finished(&mut self.cx, report),
            Command::Copy { is_wanted, answer } => {
                let outcome = self.copier.set_wanted(&mut self.cx, self.machine.role(), is_wanted);
                let _ = answer.send(outcome.map(|()| self.tick_copier()));
            }
            Command::Copied(update) => {
                self.copier.updated(&mut self.cx, update);
                self.route_clients(self.machine.following());
            }
        }
    }

    pub(super) fn on_report(&mut self, report: VmReport) {
        let service = self.cx.service.clone();
        match report {
            VmReport::Event(event) => self.on_vm_event(event),
            VmReport::Started(started) => self.on_started(*started),
            VmReport::ColdBooting(why) => self.boots_cold(why),
            VmReport::Frozen(left) => self.frozen(left),
            VmReport::Stepped { id, step, outcome } => self.stepped(id, step, outcome),
            VmReport::Renewed { term, origin } => {
                tracing::info!(%service, %term, "the primary continues in a greater term");
                self.input(Input::Renewed { term, origin });
                self.replicate();
            }
            VmReport::NodeFailed(term, what) => self.on_node_failure(term, what),
            VmReport::GuestWarnings(what) => self.local.warnings = what,
            VmReport::OutOfSpace => self.host.is_out_of_space = true,
            VmReport::GuestInput { term, input } => {
                // The guest may be waiting for its next snapshot.
                self.vm.signals().note_activity();
                self.channel.input(&self.cx, &self.machine, &self.vm, term, input)
            }
            VmReport::Stalled(is_stalled) => {
                self.local.is_stalled = is_stalled;
                if is_stalled {
                    self.cx.warn("the guest is paused because its disk cannot be read or written");
                }
            }
            VmReport::SnapshotDone { token, outcome } => {
                self.channel.request_done(&self.cx, &self.vm, token, outcome)
            }
            VmReport::Woken(report) => {
                self.cx.events.add(Happening::Woken { service, report: report.into() })
            }
            VmReport::Restored { snapshot, seq } => {
                self.cx.events.add(Happening::Restored { service, snapshot, seq })
            }
            VmReport::Complete { snapshot, bytes_fetched } => {
                self.local.remainder = None;
                self.cx.events.add(Happening::Gathered { service, snapshot, bytes_fetched });
                self.replicate();
                self.list_store();
            }
            VmReport::Saved(seq) => {
                if seq.is_none() {
                    self.admission.pause_failed();
                }
                self.saved(seq);
            }
            VmReport::LastTicket(ticket) => self.await_commit(ticket),
            VmReport::Snapshot(report) => self.on_snapshot(*report),
            VmReport::Paced(stretch) => self.local.paced = (stretch, self.cx.now_ms()),
            VmReport::Rebased { base, newest, dropped, staging } => {
                tracing::debug!(%service, newest = %newest.short(), "started a new generation");
                self.cx.problems.clear(&[ProblemKind::Rebase]);
                self.cx.events.add(Happening::Rebased { service, base, dropped });
                self.replicate();
                drop(staging);
                self.list_store();
            }
            VmReport::Warning(what) => self.cx.warn(what),
            // It recurs at every tick.
            VmReport::Problem(kind @ ProblemKind::Snapshot, what)
                if self.cx.problems.first_of(&[kind]) == Some(&what) => {}
            VmReport::Problem(kind, what) => self.cx.raise(kind, what),
        }
    }

    /// An event from a peer or a task.
    fn on_event(&mut self, event: Event) {
        let mut heartbeat = None;
        match &event {
            Event::Ballot { from, ballot: Some(_), .. } => drop(self.refusing.remove(from)),
            Event::Peer { .. } => self.vm.signals().note_unsettled(),
            Event::Members(peers) => {
                self.cx.peers = peers.iter().copied().collect();
                self.refusing.retain(|peer| peers.contains(peer));
            }
            Event::Heartbeat(received) => heartbeat = Some(received.clone()),
            _ => {}
        }
        self.event(event);
        if let Some(heartbeat) = heartbeat {
            self.durability.heartbeat(&mut self.cx, &self.machine, &heartbeat);
            self.measure_heartbeat(&heartbeat);
        }
    }

    fn on_vm_event(&mut self, event: Event) {
        self.cx.problems.clear(ProblemKind::ended_by(&event));
        if matches!(event, Event::Exited { .. } | Event::StartFailed { .. } | Event::Stopped) {
            self.forget_vm();
            self.channel.close(&self.cx);
        }
        match event {
            Event::StartFailed { term } | Event::Exited { term } => self.on_vm_failure(term, event),
            event => self.event(event),
        }
    }

    /// A snapshot was committed to the local store. Its replication starts here.
    fn on_snapshot(&mut self, SnapshotReport { push, pause_ms, resumed_at, seconds }: SnapshotReport) {
        self.cx.problems.clear(&[ProblemKind::Snapshot]);
        self.local.snapshot_taken(self.cx.now_ms(), pause_ms);
        // A mark that was given during a snapshot that failed is two snapshots away.
        if push.seq < self.local.marked_seq {
            self.vm.signals().note_activity();
        }
        self.meter.snapshot_taken(pause_ms, seconds);
        self.channel.snapshot_taken(resumed_at);
        self.host.snapshot_stored(push.bytes_new);
        self.durability.replicate_snapshot(&self.cx, &self.machine, &self.merger, push.snapshot);
        self.cx.events.add(Happening::Snapshot {
            service: self.cx.service.clone(),
            snapshot: push.snapshot,
            seq: push.seq,
            pause_ms,
            bytes_in: push.bytes_in,
            bytes_new: push.bytes_new,
            chunks_changed: push.chunks_changed,
            seconds,
        });
        self.list_store();
    }

    pub(super) fn replicate(&self) {
        self.durability.replicate(&self.cx, &self.machine, &self.merger);
    }

    /// A snapshot that this node published now survives `level` node losses.
    fn on_level(&mut self, snapshot: SnapshotId, level: Option<u32>) {
        let change = self.durability.assess(&self.cx, &self.machine, snapshot, level);
        let Some(LevelChange { durable, confirmed_in }) = change else { return };
        let Durable { term, seq, level, .. } = durable;
        self.event(Event::Durable { snapshot, seq, level });
        let Some(current) = confirmed_in else { return };
        self.channel.durable(&self.cx, &self.vm, term, seq);
        if let Some(head) = self.merger.durable(current, seq) {
            if !self.losses.contains(&head) && !self.resolver.has_pruned(&head) {
                let (service, node) = (self.cx.service.clone(), self.cx.names.of(&head.held.term.node));
                self.cx.events.add(Happening::Merged { service, node, from_seq: head.held.seq, seq });
            }
            self.replicate();
        }
        self.durability.advance(&mut self.cx, &self.machine, durable);
    }

    pub(super) fn retry_deferred_level(&mut self) {
        if let Some((snapshot, level)) = self.durability.take_deferred(&self.cx, &self.machine) {
            self.on_level(snapshot, Some(level));
        }
    }

    /// Lists the service's snapshots in the background. The result arrives as [`Command::Listed`].
    pub(super) fn list_store(&mut self) {
        if self.listing != Lister::Idle {
            self.listing = Lister::Outdated;
            return;
        }
        self.listing = Lister::Running;
        let (store, service, inbox) = (self.cx.store.clone(), self.cx.service.clone(), self.cx.inbox.clone());
        let cluster = self.cx.cluster.clone();
        self.cx.spawn(async move {
            let branches = cluster.lines(&service).await;
            let name = service.clone();
            let list = move || (store.snapshots_usable(&name), store.lacks_key(&name));
            match tokio::task::spawn_blocking(list).await {
                Ok((list, missing_key)) => {
                    let stored: Vec<Stored> = list.into_iter().map(listed).collect();
                    for branch in branches.iter().filter(|branch| branch.server == cluster.node_id()) {
                        if let Some(last) = unlisted_last(branch, &stored) {
                            let _ = inbox.send(Command::Unlisted(last)).await;
                        }
                    }
                    let merged = branches.into_iter().flat_map(|branch| branch.merged).collect();
                    return Some(Command::Listed(Some(Listing { stored, merged, missing_key })));
                }
                Err(error) => tracing::error!(%error, "listing the store's snapshots failed"),
            }
            Some(Command::Listed(None))
        });
    }

    fn on_listing(&mut self, Listing { stored, merged, missing_key }: Listing) {
        self.resolver.clear_heads();
        self.merger.listed(&self.cx, &self.machine, &stored, &merged, &mut self.random);
        self.cx.held = stored.into_iter().map(|one| one.summary).collect();
        let what = missing_key.map(|key| {
            format!(
                "the newest snapshot is encrypted with key {key}, which this node lacks, as happens after a key \
                 change. Copy the secret file from a node whose `snapctl key list` shows that key, and restart this \
                 node. Until then it stores and serves replicas, but cannot run the service"
            )
        });
        self.cx.track(ProblemKind::Key, what);
        self.event(Event::Readable(missing_key.is_none()));
        self.event(Event::Known(offered(&self.cx.held, self.cx.cluster.node_id())));
        merged.iter().for_each(|tip| self.machine.settle(*tip));
        self.update_hot_standby();
        self.pins.listed(&self.cx);
        self.tick_resolver();
        self.durability.mark(&mut self.cx, &self.machine);
    }
}

/// A snapshot is listed even if part of its base is still on peers.
fn listed((info, is_complete): (SnapshotInfo, bool)) -> Stored {
    let mut stored = stored(info);
    stored.summary.whole = is_complete;
    stored
}

/// The snapshots that this node offers in an election: the complete ones, and the newest that it has taken over a
/// remote base. More of those would crowd the complete ones out of its ballot, and delay the fallback to them.
fn offered(held: &[SnapshotSummary], own: NodeId) -> Vec<SnapshotSummary> {
    let newest = held.iter().rfind(|one| one.term.node == own).map(|one| one.id);
    held.iter().filter(|one| one.whole || Some(one.id) == newest).copied().collect()
}

/// The last stored snapshot of a catalog's term, if the catalog does not list it under its current id.
fn unlisted_last(branch: &LineView, stored: &[Stored]) -> Option<SnapshotSummary> {
    let last = stored
        .iter()
        .map(|one| one.summary)
        .filter(|one| one.term == branch.term)
        .max_by_key(|one| one.seq)?;
    branch.snapshots.iter().all(|(id, _)| *id != last.id).then_some(last)
}

#[cfg(test)]
mod tests {
    use sustain_proto::Term;

    use super::*;

    #[test]
    fn only_the_newest_own_snapshot_over_a_remote_base_is_offered() {
        let node = |byte| NodeId::from_bytes([byte; 32]);
        let held = [(1, 1, true), (1, 5, false), (2, 6, false), (2, 7, false)].map(|(by, seq, whole)| {
            let (id, term) =
                (SnapshotId::from_bytes([seq; 32]), Term { counter: by.into(), node: node(by), nonce: 0 });
            SnapshotSummary { id, term, origin: None, seq: seq.into(), durable: false, whole }
        });
        assert_eq!(offered(&held, node(2)), [held[0], held[3]]);
        assert_eq!(offered(&held, node(3)), [held[0]]);
    }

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
        let branch = LineView {
            term,
            server: term.node,
            snapshots,
            spread: [].into(),
            replaced: [].into(),
            merged: [].into(),
        };
        assert_eq!(unlisted_last(&branch, &[last, winner.clone()]), None);
        assert_eq!(unlisted_last(&branch, &[rewritten.clone(), winner]), Some(rewritten.summary));
    }
}
