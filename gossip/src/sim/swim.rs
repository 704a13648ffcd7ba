//! Logic: failure detection with SWIM, for the scenarios that use it.

use std::collections::BTreeSet;

use rand::RngExt;
use sustain_mesh::membership::{Health, Swim, SwimAction, SwimConfig};
use sustain_proto::NodeId;

use super::NodeNumber;
use super::check::Observation;
use super::trace::Note;
use super::world::{Scheduled, World};
use crate::replication::logic::Event;

impl World {
    /// All nodes that ever joined. A lost node is not removed from the roster.
    fn roster(&self) -> BTreeSet<NodeId> {
        self.numbers.keys().copied().collect()
    }

    /// Starts a node's SWIM instance, which knows no live peer yet.
    pub(super) fn start_swim(&mut self, number: NodeNumber) {
        if !self.scenario.has_swim {
            return;
        }
        let (roster, seed, now_ms) = (self.roster(), self.random.random(), self.now_ms);
        let Some(node) = self.nodes.get_mut(&number) else { return };
        let now_ms = now_ms + node.ahead_ms;
        let usual = SwimConfig::default();
        let impatient = SwimConfig { probe_ms: 10, direct_ms: 2, suspect_ms: 5, ..usual };
        let config = if self.mutant == Some(super::world::Mutant::Impatient) { impatient } else { usual };
        node.swim = Some(Swim::new(node.id, &roster, config, now_ms, seed));
        self.schedule_tick(number);
    }

    /// Schedules the delivery of a roster change to every node.
    pub(super) fn admit(&mut self) {
        let numbers: Vec<NodeNumber> = self.nodes.keys().copied().collect();
        for number in numbers {
            let after_ms = self.random.random_range(10..1_000);
            self.after(after_ms, Scheduled::Admitted(number));
        }
    }

    pub(super) fn admitted(&mut self, number: NodeNumber) {
        let roster = self.roster();
        self.with_swim(number, |swim, now_ms| swim.set_members(&roster, now_ms));
    }

    pub(super) fn tick(&mut self, number: NodeNumber, incarnation: u64) {
        if self.is_incarnation(number, incarnation) {
            self.with_swim(number, Swim::tick);
        }
    }

    pub(super) fn datagram(&mut self, number: NodeNumber, incarnation: u64, from: NodeId, bytes: &[u8]) {
        if self.is_incarnation(number, incarnation) {
            self.with_swim(number, |swim, now_ms| swim.datagram(from, bytes, now_ms));
        }
    }

    fn with_swim(&mut self, number: NodeNumber, step: impl FnOnce(&mut Swim, u64) -> Vec<SwimAction>) {
        let now_ms = self.now_ms;
        let Some(node) = self.nodes.get_mut(&number).filter(|node| node.replicator.is_some()) else { return };
        let Some(swim) = node.swim.as_mut() else { return };
        let (actions, from) = (step(swim, now_ms + node.ahead_ms), node.id);
        for action in actions {
            match action {
                SwimAction::Send { to, datagram } => self.send_datagram(number, from, to, &datagram),
                SwimAction::Changed { node, health } => self.on_health_change(number, node, health),
            }
        }
        self.schedule_tick(number);
    }

    fn schedule_tick(&mut self, number: NodeNumber) {
        let now_ms = self.now_ms;
        let Some(node) = self.nodes.get_mut(&number) else { return };
        let Some(wake_ms) = node.swim.as_ref().map(Swim::wake_ms) else { return };
        let wake_ms = wake_ms.saturating_sub(node.ahead_ms);
        let (incarnation, wake_ms) = (node.incarnation, wake_ms.max(now_ms + 1));
        if wake_ms < node.tick_ms || node.tick_ms <= now_ms {
            node.tick_ms = wake_ms;
            self.after(wake_ms - now_ms, Scheduled::Tick(number, incarnation));
        }
    }

    fn send_datagram(&mut self, number: NodeNumber, from: NodeId, to: NodeId, datagram: &[u8]) {
        let Some(receiver) = self.numbers.get(&to).copied() else { return };
        let Some(incarnation) = self.nodes.get(&receiver).map(|node| node.incarnation) else { return };
        let arrivals: Vec<u64> = self.net.message_ms(&mut self.random, number, receiver).collect();
        for after_ms in arrivals {
            self.after(after_ms, Scheduled::Datagram(receiver, incarnation, from, datagram.to_vec()));
        }
    }

    /// Applies a change in a node's view of another's health.
    fn on_health_change(&mut self, observer: NodeNumber, subject: NodeId, health: Health) {
        let Some(number) = self.numbers.get(&subject).copied() else { return };
        let label = self.nodes.get(&number).map(|node| node.label.clone()).unwrap_or_default();
        let Some(node) = self.nodes.get_mut(&observer) else { return };
        let event = match health {
            Health::Suspect => return,
            Health::Alive => {
                node.considered_dead.remove(&number);
                Event::Alive { nodes: vec![(subject, label)] }
            }
            Health::Down => {
                node.considered_dead.insert(number);
                Event::Dead { node: subject }
            }
        };
        if health == Health::Down {
            self.on_declared_dead(observer, number);
        }
        self.note(observer, Note::Liveness(number, health == Health::Alive));
        self.check(&Observation::Liveness(observer, number, health == Health::Alive));
        self.deliver(observer, event);
    }
}
