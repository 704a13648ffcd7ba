//! Executes a machine's actions in the simulated cluster: messages, VMs and snapshots.

use rand::Rng;
use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{SnapshotId, Term, TermOrigin};

use super::clients::index;
use super::cluster::{Cluster, Delivery, NODES, id};
use crate::tests::stores::Position;
use crate::{Effect, Input};

impl Cluster {
    pub(crate) fn act(&mut self, node: usize, action: Effect) {
        let others: Vec<usize> = (0..self.size).filter(|other| *other != node).collect();
        match action {
            Effect::Heartbeat(heartbeat) => {
                for other in others {
                    self.transmit(node, other, Delivery::Input(Input::Heartbeat(heartbeat.clone())));
                }
            }
            Effect::Poll { round, lost } => {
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
            Effect::Claim { term, origin } => {
                for other in others {
                    self.transmit(node, other, Delivery::Claim { from: node, term, origin });
                }
            }
            Effect::Gather { term, snapshot } => self.gather(node, term, snapshot),
            Effect::Prepare { term, snapshot } => {
                let is_gone = self.world.as_mut().is_some_and(|world| !world.prepare(node, snapshot));
                let failed = is_gone || self.is_corrupt && self.is_doomed(node, snapshot);
                let event = if failed { Input::StartFailed { term } } else { Input::Prepared { term } };
                self.send(node, 100, Delivery::Input(event));
            }
            Effect::Resume { term, origin, parent } => {
                self.restored.push((term, origin.unwrap().seq));
                self.run_vm(node, term, origin, Some(parent));
                if self.is_doomed(node, parent) {
                    self.send(node, 300, Delivery::PowerOff(term));
                }
            }
            Effect::PassedOver { passed, instead } => self.passed_over.push((passed.id, instead.seq)),
            Effect::Boot { term } => {
                self.boots += 1;
                self.run_vm(node, term, None, None);
            }
            Effect::Stop => {
                self.nodes[node].vm = None;
                if let Some(world) = &mut self.world {
                    world.end(node);
                }
                self.send(node, 30, Delivery::Input(Input::Stopped));
            }
            Effect::StandStill => self.pause_for_merge(node),
            Effect::AskView { peer, cursor } => {
                self.transmit(node, index(peer), Delivery::AskView { from: node, cursor })
            }
            Effect::Report { to, report } => {
                self.transmit(node, index(to), Delivery::Report { from: node, report })
            }
            Effect::Renew(term) => self.send(node, 10, Delivery::Renew(term)),
            Effect::Fetch(snapshot) => drop(self.fetch_snapshot(node, snapshot)),
            Effect::Pause => self.send(node, 30, Delivery::Pause),
            Effect::Campaign(campaign) => self.campaign(node, campaign),
            Effect::Lead(elected) => self.lead(node, *elected),
            Effect::Unpause | Effect::NotElected { .. } | Effect::Follow { .. } | Effect::Changed { .. } => {}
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
        self.replay(node, term);
        self.send(node, 50, Delivery::Input(Input::Running { term }));
        self.send(node, 1_000, Delivery::Snapshot(term));
    }

    fn gather(&mut self, node: usize, term: Term, snapshot: SnapshotId) {
        self.nodes[node].knows_full = self.nodes[node].is_full;
        let input = if self.nodes[node].is_full {
            Input::NodeFailed { term }
        } else if self.fetch_snapshot(node, snapshot) {
            Input::Gathered { term }
        } else if let Some(current) = self.stored_origin(node, term) {
            Input::Renamed { term, former: snapshot, current }
        } else {
            Input::GatherFailed { term, snapshot }
        };
        self.send(node, 150, Delivery::Input(input));
    }

    /// The ID under which a node stores the snapshot that `term` continues.
    fn stored_origin(&self, node: usize, term: Term) -> Option<SnapshotId> {
        let origin = self.machine(node).origin(&term)?;
        let mut stored = self.nodes[node].store.iter();
        stored.find(|one| one.term == origin.parent && one.seq == origin.seq).map(|one| one.id)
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
        if self.logs.nodes[node].is_paused {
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
        self.log_snapshot(node, summary);
        self.store_snapshot(node, node, summary);
        self.input(node, Input::Taken { seq: summary.seq });
        let mut copies = 0;
        for other in (0..NODES).filter(|other| *other != node) {
            if self.reaches(node, other) && !self.nodes[other].is_full {
                copies += 1;
                self.store_snapshot(other, node, summary);
            }
        }
        self.snapshot_replicated(node, seq, copies);
        let replicas = (self.size - 1).min(2);
        if copies >= replicas && self.machine(node).may_report_durable(self.now_ms, replicas) {
            self.history.durable.extend(&self.history.in_vm[node]);
            self.durable_seq = summary.seq;
            let durable = Input::Durable { snapshot: summary.id, seq: summary.seq, level: 1 };
            self.input(node, durable);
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
        self.input(node, Input::Known(known));
    }
}
