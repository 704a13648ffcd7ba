//! Executes a machine's actions in the simulated cluster: messages, VMs and snapshots.

use rand::RngCore;
use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{SnapshotId, Term, TermOrigin};

use super::cluster::{Cluster, Delivery, NODES, id};
use crate::logic::branches::Input;
use crate::logic::tests::stores::Position;
use crate::logic::{Action, Event};

impl Cluster {
    pub(crate) fn act(&mut self, node: usize, action: Action) {
        let others: Vec<usize> = (0..self.size).filter(|other| *other != node).collect();
        match action {
            Action::Heartbeat(heartbeat) => {
                for other in others {
                    self.transmit(node, other, Delivery::Event(Event::Heartbeat(heartbeat.clone())));
                }
            }
            Action::Poll { round, lost } => {
                for other in others {
                    self.transmit(
                        node,
                        other,
                        Delivery::Poll {
                            from: node,
                            round,
                            lost,
                            cursor: self.machine(node).cursor(&id(other)),
                        },
                    );
                }
            }
            Action::Claim { term, origin } => {
                for other in others {
                    self.transmit(node, other, Delivery::Claim { from: node, term, origin });
                }
            }
            Action::Gather { term, snapshot } => self.gather(node, term, snapshot),
            Action::Prepare { term, snapshot } => {
                let is_gone = self.world.as_mut().is_some_and(|world| !world.prepare(node, snapshot));
                let failed = is_gone || self.is_corrupt && self.is_doomed(node, snapshot);
                let event = if failed { Event::StartFailed { term } } else { Event::Prepared { term } };
                self.send(node, 100, Delivery::Event(event));
            }
            Action::Resume { term, origin, parent } => {
                self.restored.push((term, origin.unwrap().seq));
                self.run_vm(node, term, origin, Some(parent));
                if self.is_doomed(node, parent) {
                    self.send(node, 300, Delivery::PowerOff(term));
                }
            }
            Action::PassedOver { passed, instead } => self.passed_over.push((passed.id, instead.seq)),
            Action::Boot { term } => {
                self.boots += 1;
                self.run_vm(node, term, None, None);
            }
            Action::Stop => {
                self.nodes[node].vm = None;
                if let Some(world) = &mut self.world {
                    world.end(node);
                }
                self.send(node, 30, Delivery::Event(Event::Stopped));
            }
            Action::StandStill => self.pause_for_merge(node),
            Action::Follow { .. } | Action::Changed { .. } => {}
        }
    }

    fn run_vm(&mut self, node: usize, term: Term, origin: Option<TermOrigin>, parent: Option<SnapshotId>) {
        assert!(self.nodes[node].vm.is_none(), "a second VM on one node");
        if let Some(world) = &mut self.world {
            world.begin(node, parent);
        }
        let seq = origin.map_or(0, |origin| origin.seq);
        self.history.in_vm[node] =
            parent.and_then(|id| self.history.in_snapshot.get(&id).cloned()).unwrap_or_default();
        self.nodes[node].vm = Some((term, origin, seq));
        self.send(node, 50, Delivery::Event(Event::Running { term }));
        self.send(node, 1_000, Delivery::Snapshot(term));
    }

    fn gather(&mut self, node: usize, term: Term, snapshot: SnapshotId) {
        self.nodes[node].knows_full = self.nodes[node].is_full;
        let input = if self.nodes[node].is_full {
            Input::NodeFailed { term }
        } else if self.fetch_snapshot(node, snapshot) {
            Input::Event(Event::Gathered { term })
        } else {
            Input::Event(Event::GatherFailed { term, snapshot })
        };
        self.send(node, 150, Delivery::Input(input));
    }

    /// Copies a snapshot from a reachable node; false if none has it.
    pub(crate) fn fetch_snapshot(&mut self, node: usize, snapshot: SnapshotId) -> bool {
        let held =
            |other: usize| Some((other, *self.nodes[other].store.iter().find(|one| one.id == snapshot)?));
        let found = (0..NODES).rev().filter(|other| self.reaches(node, *other)).find_map(held);
        found.map(|(holder, summary)| self.store_snapshot(node, holder, summary)).is_some()
    }

    pub(crate) fn take_snapshot(&mut self, node: usize, term: Term) {
        if self.world.as_ref().is_some_and(|world| world.is_paused(node)) {
            return;
        }
        let Some((running, origin, seq)) = self.nodes[node].vm.as_mut().filter(|vm| vm.0 == term) else {
            return;
        };
        *seq += 1;
        let mut bytes = [0; 32];
        self.random.fill_bytes(&mut bytes);
        let position = Position { term: *running, origin: *origin, seq: *seq };
        let mut id = SnapshotId::from_bytes(bytes);
        if let Some(world) = &mut self.world {
            id = world.snapshot(node, (id, position), self.now_ms, &mut self.random);
        }
        let Position { term, origin, seq } = position;
        let summary = SnapshotSummary { id, term, origin, seq, durable: false, whole: true };
        self.history.in_snapshot.insert(id, self.history.in_vm[node].clone());
        self.store_snapshot(node, node, summary);
        self.handle(node, Event::Taken { seq: summary.seq });
        let mut copies = 0;
        for other in (0..NODES).filter(|other| *other != node) {
            if self.reaches(node, other) && !self.nodes[other].is_full {
                copies += 1;
                self.store_snapshot(other, node, summary);
            }
        }
        let replicas = (self.size - 1).min(2);
        if copies >= replicas && self.machine(node).may_report_durable(self.now_ms, replicas) {
            self.history.durable.extend(&self.history.in_vm[node]);
            self.durable_seq = summary.seq;
            let durable = Event::Durable { snapshot: summary.id, seq: summary.seq, level: 1 };
            self.handle(node, durable);
            self.is_durable(node, &summary);
        }
        if let Some(world) = &mut self.world {
            world.rebase(node, term);
        }
        self.relist(node);
    }

    /// Stores a snapshot on `node`, copying it from `from` unless the node took it itself.
    fn store_snapshot(&mut self, node: usize, from: usize, summary: SnapshotSummary) {
        if let Some(stores) = self.world.as_mut().and_then(|world| world.stores.as_mut()) {
            let _ = from == node || stores.copy(from, node, summary.id);
            return self.relist(node);
        }
        if !self.nodes[node].store.contains(&summary) {
            self.nodes[node].store.push(summary);
        }
        let known = self.nodes[node].store.clone();
        self.handle(node, Event::Known(known));
    }
}
