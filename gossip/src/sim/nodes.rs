//! Logic: the lifecycle of simulated nodes, and failure detection without SWIM.

use std::collections::BTreeSet;
use std::sync::Arc;

use rand::RngExt;
use sustain_proto::NodeId;

use super::NodeNumber;
use super::check::Observation;
use super::disk_faults::REPAIR_MS;
use super::faults::End;
use super::signer::FakeSigner;
use super::trace::Note;
use super::world::{Mutant, Node, Scheduled, World};
use crate::replication::logic::{Event, PersistedState, Replicator, ReplicatorConfig};

impl World {
    pub(super) fn add_node(&mut self) -> NodeNumber {
        let number = u32::try_from(self.numbers.len()).unwrap_or(u32::MAX);
        let id = NodeId::from_bytes(self.random.random());
        let domains = self.scenario.domains;
        let label = if domains == 0 { String::new() } else { format!("site-{}", number as usize % domains) };
        let node = Node {
            id,
            label,
            replicator: None,
            incarnation: 0,
            is_liar: false,
            ahead_ms: 0,
            is_clock_unset: false,
            stalled_until_ms: 0,
            considered_dead: BTreeSet::new(),
            wake_ms: 0,
            swim: None,
            tick_ms: 0,
        };
        self.numbers.insert(id, number);
        self.nodes.insert(number, node);
        number
    }

    /// Starts a node that exists and is down, telling it which nodes are reachable.
    pub(super) fn start(&mut self, number: NodeNumber) {
        if self.is_running(number) || !self.nodes.contains_key(&number) {
            return;
        }
        let others = self.nodes.iter().filter(|(other, _)| self.is_reachable(number, **other));
        let mut alive: Vec<(NodeId, String)> =
            others.map(|(_, node)| (node.id, node.label.clone())).collect();
        alive.extend(self.nodes.get(&number).map(|node| (node.id, node.label.clone())));
        self.check(&Observation::Started(number));
        self.start_quietly(number, &alive);
        self.detect_one(number);
        if number == self.main.primary && !self.main.is_lost {
            self.start_term();
        }
        self.resume_other_services(number);
    }

    /// For [`Mutant::ForgetsItsDisk`]: a node forgets its parts and downloads them again.
    pub(super) fn forget_all(&mut self) {
        let Some(victim) = self.victim().filter(|_| self.mutant == Some(Mutant::ForgetsItsDisk)) else {
            return;
        };
        let others =
            self.nodes.iter().filter(|(other, _)| **other == victim || self.is_reachable(victim, **other));
        let alive: Vec<(NodeId, String)> = others.map(|(_, node)| (node.id, node.label.clone())).collect();
        self.start_quietly(victim, &alive);
    }

    /// Starts a node without notifying the others.
    pub(super) fn start_quietly(&mut self, number: NodeNumber, alive: &[(NodeId, String)]) {
        let me = self.nodes.get(&number).map(|node| (node.id, node.label.clone()));
        // With SWIM, a node starts without knowing any live peer.
        let alone: Vec<_> = me.into_iter().collect();
        let alive = if self.scenario.has_swim { &alone } else { alive };
        let disk = self.disks.of(number);
        let persisted = PersistedState {
            claim: disk.claim,
            catalogs: disk.catalogs.values().cloned().collect(),
            parts: disk.synced().collect(),
        };
        let forgets = self.mutant == Some(Mutant::ForgetsItsDisk);
        let persisted = if forgets { PersistedState::default() } else { persisted };
        let config = self.replicator_config(number);
        let (now_ms, overlays) = (self.now_ms, self.overlays.clone());
        let known: BTreeSet<NodeNumber> =
            alive.iter().filter_map(|(id, _)| self.numbers.get(id).copied()).collect();
        let considered_dead = self.nodes.keys().filter(|other| !known.contains(*other)).copied().collect();
        let Some(node) = self.nodes.get_mut(&number) else { return };
        node.incarnation += 1;
        node.wake_ms = 0;
        node.tick_ms = 0;
        node.stalled_until_ms = 0;
        node.considered_dead = considered_dead;
        // An unset clock is years behind, but never repeats a value.
        let incarnation_ms = if node.is_clock_unset { node.incarnation } else { now_ms + node.ahead_ms };
        node.replicator = Some(Replicator::new(
            node.id,
            config,
            overlays,
            incarnation_ms,
            persisted,
            Arc::new(FakeSigner(node.id)),
        ));
        // As the driver does, before the first event.
        if let Some(replicator) = &mut node.replicator {
            let disk = self.disks.of(number);
            let stored = disk.synced().filter(|(part, _)| disk.is_synced(part));
            for (id, packs) in stored.filter_map(|(part, _)| self.lists.get_key_value(&part.pack)) {
                replicator.add_list(*id, packs.clone(), Vec::new());
            }
        }
        self.note(number, Note::Other("starts"));
        self.start_swim(number);
        self.deliver(number, Event::Alive { nodes: alive.to_vec() });
    }

    fn replicator_config(&self, number: NodeNumber) -> ReplicatorConfig {
        let hold_off_ms = match self.mutant {
            Some(Mutant::NoHoldOff) => 0,
            Some(Mutant::NeverMends) => u64::MAX / 2,
            _ => self.scenario.hold_off_ms,
        };
        ReplicatorConfig {
            degree: self.scenario.degree,
            tolerance: self.scenario.tolerance,
            hold_off_ms,
            storage_bytes_max: if self.is_capped(number) { self.scenario.cap_bytes() } else { u64::MAX },
            gives_once: self.mutant != Some(Mutant::GivesToAll),
            ..ReplicatorConfig::default()
        }
    }

    pub(super) fn crash(&mut self, number: NodeNumber) {
        self.disks.of(number).crash();
        if let Some(node) = self.nodes.get_mut(&number) {
            node.replicator = None;
        }
        self.detect_one(number);
        self.check(&Observation::Crashed(number));
        if number == self.main.primary {
            self.after(5_000, Scheduled::Failover { from_ms: self.now_ms });
        }
    }

    pub(super) fn restart_after(&mut self, number: NodeNumber, down_ms: u64) {
        self.after(down_ms, Scheduled::Start(number));
    }

    /// Whether another node may lose its data now, without unrepaired losses exceeding the tolerance.
    pub(super) fn may_lose(&self) -> bool {
        let recent = self.lost_ms.values().filter(|at_ms| **at_ms + REPAIR_MS > self.now_ms).count();
        let liars = self.nodes.values().filter(|node| node.is_liar).count();
        self.nodes.len() > 5 && recent + liars + self.recently_lost() < self.scenario.tolerance
    }

    /// Stops a node permanently, without destroying its disk.
    pub(super) fn leave(&mut self, number: NodeNumber) {
        self.crash(number);
        self.nodes.remove(&number);
        self.check(&Observation::Lost(number));
    }

    pub(super) fn lose(&mut self, number: NodeNumber) {
        self.crash(number);
        self.disks.destroy(number);
        self.lost_ms.insert(number, self.now_ms);
        self.nodes.remove(&number);
        self.warm.retain(|node| *node != number);
        self.check(&Observation::Lost(number));
    }

    pub(super) fn join(&mut self) {
        let number = self.add_node();
        self.note(number, Note::Fault("joins"));
        self.admit();
        self.start(number);
    }

    pub(super) fn stall(&mut self, number: NodeNumber, for_ms: u64) {
        let until_ms = self.now_ms + for_ms;
        if let Some(node) = self.nodes.get_mut(&number) {
            node.stalled_until_ms = until_ms;
        }
        self.check(&Observation::Stalled(number, until_ms));
        self.detect_one(number);
        let observers: Vec<NodeNumber> = self.nodes.keys().copied().collect();
        for observer in observers {
            let after_ms = for_ms + self.random.random_range(100..1_000);
            self.after(after_ms, Scheduled::Detect { observer, subject: number });
        }
    }

    /// Moves a node's clock ahead.
    pub(super) fn jump(&mut self, number: NodeNumber, by_ms: u64) {
        let Some(node) = self.nodes.get_mut(&number) else { return };
        node.ahead_ms += by_ms;
        node.wake_ms = self.now_ms;
        let incarnation = node.incarnation;
        self.check(&Observation::Stalled(number, self.now_ms));
        self.after(0, Scheduled::Wake(number, incarnation));
        self.after(0, Scheduled::Tick(number, incarnation));
    }

    /// Whether a node's storage limit keeps it from holding its share. This applies to the last initial nodes.
    pub(super) fn is_capped(&self, number: NodeNumber) -> bool {
        let nodes = self.scenario.nodes;
        (nodes - self.scenario.capped..nodes).contains(&(number as usize))
    }

    pub(super) fn end_after(&mut self, end: End, for_ms: u64) {
        self.after(for_ms, Scheduled::End(end));
    }

    /// Whether a failure detector would consider `subject` alive. Indirect probes bypass one-way link failures.
    pub(super) fn is_reachable(&self, observer: NodeNumber, subject: NodeNumber) -> bool {
        let is_up = |node: &Node| node.replicator.is_some() && node.stalled_until_ms <= self.now_ms;
        let is_partitioned = self.net.island.contains(&observer) != self.net.island.contains(&subject);
        self.nodes.get(&subject).is_some_and(is_up) && !is_partitioned
    }

    /// Schedules every node's detection of a change in `subject`.
    pub(super) fn detect_one(&mut self, subject: NodeNumber) {
        let observers: Vec<NodeNumber> =
            self.nodes.keys().filter(|node| **node != subject).copied().collect();
        for observer in observers {
            self.detect_later(observer, subject);
        }
    }

    /// Schedules every node's detection of all changes in reachability.
    pub(super) fn detect_all(&mut self) {
        let all: Vec<NodeNumber> = self.nodes.keys().copied().collect();
        for observer in &all {
            for subject in &all {
                let considered_dead =
                    self.nodes.get(observer).is_some_and(|node| node.considered_dead.contains(subject));
                if observer != subject && self.is_reachable(*observer, *subject) == considered_dead {
                    self.detect_later(*observer, *subject);
                }
            }
        }
    }

    fn detect_later(&mut self, observer: NodeNumber, subject: NodeNumber) {
        let (min_ms, max_ms) = self.scenario.detection_ms;
        let after_ms = if self.is_reachable(observer, subject) {
            self.random.random_range(100..1_000)
        } else {
            self.random.random_range(min_ms..max_ms)
        };
        self.after(after_ms, Scheduled::Detect { observer, subject });
    }

    pub(super) fn detect(&mut self, observer: NodeNumber, subject: NodeNumber) {
        let is_alive = self.is_reachable(observer, subject);
        let Some(other) = self.id_of(subject) else { return };
        let label = self.nodes.get(&subject).map(|node| node.label.clone()).unwrap_or_default();
        let Some(node) = self.nodes.get_mut(&observer).filter(|node| node.replicator.is_some()) else {
            return;
        };
        if node.swim.is_some() {
            return;
        }
        if node.stalled_until_ms > self.now_ms {
            // A paused node notices only after it resumes.
            let paused_ms = node.stalled_until_ms - self.now_ms;
            let after_ms = paused_ms + self.random.random_range(100..1_000);
            return self.after(after_ms, Scheduled::Detect { observer, subject });
        }
        let event = if is_alive {
            node.considered_dead.remove(&subject);
            Event::Alive { nodes: vec![(other, label)] }
        } else {
            node.considered_dead.insert(subject);
            Event::Dead { node: other }
        };
        if !is_alive {
            self.on_declared_dead(observer, subject);
        }
        self.note(observer, Note::Liveness(subject, is_alive));
        self.deliver(observer, event);
    }

    pub(super) fn id_of(&self, number: NodeNumber) -> Option<NodeId> {
        let known = self.nodes.get(&number).map(|node| node.id);
        known.or_else(|| self.numbers.iter().find(|(_, other)| **other == number).map(|(id, _)| *id))
    }
}
