//! Many SWIM nodes in one process, in virtual time from a seed.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sustain_proto::NodeId;

use super::config::{PACKET_BYTES_MAX, SwimConfig};
use super::{Health, Swim, SwimAction};

/// A network with delay and loss, and its nodes.
struct World {
    nodes: BTreeMap<NodeId, Swim>,
    members: BTreeSet<NodeId>,
    /// Packets in transit.
    packets: BTreeMap<(u64, u64), (NodeId, NodeId, Vec<u8>)>,
    number: u64,
    now_ms: u64,
    random: StdRng,
    loss_percent: u32,
    /// The nodes on one side of a partition.
    island: BTreeSet<NodeId>,
    /// Every health change that a node has seen.
    changes: Vec<(u64, NodeId, NodeId, Health)>,
}

fn node(number: u16) -> NodeId {
    NodeId::from_bytes(*blake3::hash(&number.to_le_bytes()).as_bytes())
}

impl World {
    fn new(count: u16, seed: u64) -> Self {
        let members: BTreeSet<NodeId> = (0..count).map(node).collect();
        let mut world = Self {
            nodes: BTreeMap::new(),
            members: members.clone(),
            packets: BTreeMap::new(),
            number: 0,
            now_ms: 0,
            random: StdRng::seed_from_u64(seed),
            loss_percent: 0,
            island: BTreeSet::new(),
            changes: Vec::new(),
        };
        members.iter().for_each(|node| world.start(*node));
        world
    }

    fn start(&mut self, node: NodeId) {
        let seed = self.random.random();
        self.nodes.insert(node, Swim::new(node, &self.members, SwimConfig::default(), self.now_ms, seed));
    }

    fn act(&mut self, from: NodeId, actions: Vec<SwimAction>) {
        for action in actions {
            match action {
                SwimAction::Send { to, datagram } => {
                    assert!(datagram.len() <= PACKET_BYTES_MAX);
                    let is_cut = self.island.contains(&from) != self.island.contains(&to);
                    if !is_cut && self.random.random_range(0..100) >= self.loss_percent {
                        self.number += 1;
                        let at_ms = self.now_ms + self.random.random_range(1..=20);
                        self.packets.insert((at_ms, self.number), (from, to, datagram));
                    }
                }
                SwimAction::Changed { node, health } => self.changes.push((self.now_ms, from, node, health)),
            }
        }
    }

    fn run(&mut self, for_ms: u64) {
        let end_ms = self.now_ms + for_ms;
        loop {
            let packet_ms = self.packets.keys().next().map_or(u64::MAX, |(at_ms, _)| *at_ms);
            let next = self.nodes.iter().map(|(node, swim)| (swim.wake_ms(), *node)).min();
            let Some((wake_ms, waking)) = next else { return };
            let next_ms = packet_ms.min(wake_ms);
            if next_ms > end_ms {
                self.now_ms = end_ms;
                return;
            }
            self.now_ms = self.now_ms.max(next_ms);
            if packet_ms <= wake_ms {
                let Some((_, (from, to, datagram))) = self.packets.pop_first() else { return };
                let now_ms = self.now_ms;
                let actions = self.nodes.get_mut(&to).map(|swim| swim.datagram(from, &datagram, now_ms));
                self.act(to, actions.unwrap_or_default());
            } else {
                let now_ms = self.now_ms;
                let actions = self.nodes.get_mut(&waking).map(|swim| swim.tick(now_ms));
                self.act(waking, actions.unwrap_or_default());
            }
        }
    }

    /// The number of pairs in which the first node does not see the second with this health.
    fn unlike(&self, health: Health, seen: impl Fn(&NodeId) -> bool) -> usize {
        let mut count = 0;
        for (by, swim) in &self.nodes {
            let others = self.members.iter().filter(|node| *node != by && seen(node));
            count += others.filter(|node| swim.health(node).is_none_or(|(it, _)| it != health)).count();
        }
        count
    }

    fn until_all_alive(&mut self, timeout_ms: u64) -> u64 {
        let begun_ms = self.now_ms;
        while self.unlike(Health::Alive, |_| true) > 0 {
            self.run(100);
            let took_ms = self.now_ms - begun_ms;
            let left = self.unlike(Health::Alive, |_| true);
            assert!(took_ms <= timeout_ms, "{left} pairs are not alive after {took_ms} ms");
        }
        self.now_ms - begun_ms
    }

    fn deaths_since(&self, since_ms: u64) -> usize {
        self.changes.iter().filter(|change| change.0 >= since_ms && change.3 == Health::Down).count()
    }
}

#[test]
fn fifty_nodes_find_one_another_agree_on_a_crash_and_on_a_return() {
    for seed in 0..3 {
        let mut world = World::new(50, seed);
        world.until_all_alive(6_000);
        let (settled_ms, crashed) = (world.now_ms, node(7));
        world.run(60_000);
        assert_eq!(world.deaths_since(settled_ms), 0, "seed {seed}: no node is declared down");
        world.nodes.remove(&crashed);
        let crashed_ms = world.now_ms;
        while world.unlike(Health::Down, |node| *node == crashed) > 0 {
            world.run(100);
            assert!(world.now_ms < crashed_ms + 15_000, "seed {seed}: the nodes do not agree on the crash");
        }
        assert_eq!(world.deaths_since(settled_ms), 49, "seed {seed}: only the crashed node is declared down");
        world.start(crashed);
        world.until_all_alive(6_000);
    }
}

/// A node that restarts immediately, without any state, is the same node with a new incarnation.
#[test]
fn a_quick_restart_goes_unnoticed() {
    let mut world = World::new(20, 4);
    world.until_all_alive(6_000);
    world.run(5_000);
    let restarted_ms = world.now_ms;
    for round in 0..3 {
        world.start(node(round));
        world.run(3_000);
    }
    world.until_all_alive(3_000);
    world.run(30_000);
    assert_eq!(world.deaths_since(restarted_ms), 0);
}

#[test]
fn a_healed_partition_converges_within_ten_seconds() {
    assert_partitions_heal(0..1);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_a_healed_partition_converges_within_ten_seconds() {
    assert_partitions_heal(1..3);
}

fn assert_partitions_heal(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut world = World::new(50, seed);
        world.until_all_alive(6_000);
        world.island = (0..25).map(node).collect();
        world.run(120_000);
        let island = world.island.clone();
        for (by, swim) in &world.nodes {
            for other in world.members.iter().filter(|other| *other != by) {
                let is_near = island.contains(by) == island.contains(other);
                let expected = if is_near { Health::Alive } else { Health::Down };
                assert_eq!(swim.health(other).unwrap().0, expected, "seed {seed}");
            }
        }
        world.island.clear();
        world.until_all_alive(10_000);
        let healed_ms = world.now_ms;
        world.run(60_000);
        assert_eq!(
            world.deaths_since(healed_ms),
            0,
            "seed {seed}: no node is declared down after the partition heals"
        );
    }
}

fn assert_survives_loss(seed: u64, loss_percent: u32, minutes: u64) {
    let mut world = World::new(50, seed);
    world.loss_percent = loss_percent;
    world.until_all_alive(10_000);
    let settled_ms = world.now_ms;
    world.run(minutes * 60_000);
    assert_eq!(world.deaths_since(settled_ms), 0);
}

#[test]
fn packet_loss_declares_no_node_down() {
    assert_survives_loss(7, 20, 2);
}

/// Regression: a node fell silent permanently. It was told that it was down (as was every suspect, even after a timely
/// refutation), took a new incarnation, and told three others, but all three packets were lost.
#[test]
#[ignore = "long; make test-long runs it"]
fn long_packet_loss_declares_no_node_down() {
    assert_survives_loss(103, 10, 10);
}

#[test]
fn a_local_stall_declares_no_node_down() {
    let mut world = World::new(10, 5);
    world.until_all_alive(6_000);
    let stalled = node(3);
    let mut swim = world.nodes.remove(&stalled).unwrap();
    let before_ms = world.now_ms;
    world.run(60_000);
    let now_ms = world.now_ms;
    let actions = swim.tick(now_ms);
    world.nodes.insert(stalled, swim);
    world.act(stalled, actions);
    world.until_all_alive(6_000);
    let accused = world.changes.iter().filter(|change| change.0 > before_ms && change.1 == stalled);
    assert_eq!(accused.filter(|change| change.3 == Health::Down).count(), 0);
}

#[test]
fn non_members_are_ignored_and_removed_nodes_are_forgotten() {
    let mut world = World::new(5, 6);
    world.until_all_alive(6_000);
    let (removed, stranger) = (node(4), node(99));
    world.members.remove(&removed);
    let (members, now_ms) = (world.members.clone(), world.now_ms);
    for number in 0..4 {
        let actions = world.nodes.get_mut(&node(number)).map(|swim| swim.set_members(&members, now_ms));
        world.act(node(number), actions.unwrap());
    }
    // Both keep sending: the removed node is unaware of its removal, and the stranger tries to get in.
    let all = members.iter().copied().chain([stranger, removed]).collect();
    world.nodes.insert(stranger, Swim::new(stranger, &all, SwimConfig::default(), now_ms, 1));
    world.run(30_000);
    for number in 0..4 {
        let swim = &world.nodes[&node(number)];
        assert_eq!(swim.health(&removed), None);
        assert_eq!(swim.health(&stranger), None);
        assert!(
            members
                .iter()
                .filter(|id| **id != node(number))
                .all(|id| swim.health(id).unwrap().0 == Health::Alive)
        );
    }
    assert!(all.iter().all(|id| {
        world.nodes[&stranger].health(id).is_none_or(|(health, _)| health == Health::Down || *id == removed)
    }));
}

/// Garbage is ignored, and so is an incarnation so high that its owner could never exceed it.
#[test]
fn implausible_incarnations_are_ignored() {
    use foca::{Header, Member, Message, State};

    use super::incarnation::Incarnation;
    use super::packet::Packet;

    let mut world = World::new(4, 8);
    world.until_all_alive(6_000);
    let (liar, victim) = (node(1), node(2));
    for target in [node(0), victim] {
        let header = Header {
            src: Incarnation { node: liar, number: 0 },
            src_incarnation: 0,
            dst: Incarnation { node: target, number: 0 },
            message: Message::Gossip,
        };
        let lie = Member::new(Incarnation { node: victim, number: u64::MAX }, 0, State::Down);
        let datagram = Packet { header, updates: Some(vec![lie]) }.encode().unwrap();
        let now_ms = world.now_ms;
        for bytes in [&datagram[..], &datagram[..40], &[0xff; 64], &[]] {
            let actions = world.nodes.get_mut(&target).unwrap().datagram(liar, bytes, now_ms);
            world.act(target, actions);
        }
    }
    let lied_ms = world.now_ms;
    world.run(30_000);
    assert_eq!(world.deaths_since(lied_ms), 0);
    world.until_all_alive(1_000);
}

/// Regression: a node that suspected another was itself declared down, and took a new incarnation in which the
/// suspicion never expired. The suspect never heard of it, so one side of the partition suspected it permanently.
#[test]
fn no_live_node_stays_suspect_after_a_partition() {
    for seed in 0..60 {
        let mut world = World::new(6, seed);
        world.until_all_alive(5_000);
        world.island = (0..3).map(node).collect();
        world.run(1_500 + seed * 150);
        world.island.clear();
        world.until_all_alive(20_000);
    }
}
