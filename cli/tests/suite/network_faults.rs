//! Daemons in network namespaces, under network and machine faults. After each fault, every node gathers every
//! durable snapshot bit for bit.

mod addresses;

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use sustain_testkit::host::{Need, lacks};
use sustain_testkit::timed::time_max;

use crate::cluster::Cluster;
use crate::support::{Bench, noise};

/// A cluster in a virtual network, and the snapshots pushed into it.
struct World {
    cluster: Cluster,
    bench: Bench,
    pushed: Vec<Pushed>,
}

struct Pushed {
    service: String,
    id: String,
    bytes: Vec<u8>,
}

impl World {
    /// Returns `None` if the test must be skipped.
    fn new(nodes: u8) -> Option<Self> {
        Self::with_hold_off(nodes, None)
    }

    /// Like [`Self::new`], with a given delay before the neighbours of a dead node replace its replicas.
    fn with_hold_off(nodes: u8, hold_off: Option<&str>) -> Option<Self> {
        Self::configured(nodes, |config| hold_off.into_iter().for_each(|time| set_hold_off(config, time)))
    }

    /// Like [`Self::new`], after `edit` has changed each configuration file.
    fn configured(nodes: u8, edit: impl Fn(&Path)) -> Option<Self> {
        if lacks(Need::NetworkNamespaces) {
            return None;
        }
        let mut cluster = Cluster::planned_in_network(&std::env::temp_dir(), nodes).unwrap();
        for node in 0..nodes {
            edit(&cluster.config(node.into()));
            cluster.spawn(node);
        }
        let world = Self { cluster, bench: Bench::new(), pushed: Vec::new() };
        (0..nodes.into()).for_each(|node| world.wait_reachable(node, usize::from(nodes) - 1));
        Some(world)
    }

    /// The number of peers that a node can reach.
    fn reached(&self, node: usize) -> Option<usize> {
        let status = self.cluster.status(node)?;
        Some(status["peers"].as_array()?.iter().filter(|peer| peer["reachable"] == true).count())
    }

    /// Waits until a node reaches exactly this many peers.
    fn wait_reachable(&self, node: usize, peers: usize) {
        self.cluster.wait("the peers", || self.reached(node).filter(|reached| *reached == peers).map(drop));
    }

    /// Waits until the membership protocol on a node reports exactly this many peers as alive.
    fn wait_alive(&self, node: usize, peers: usize) {
        self.cluster.wait("the expected number of live peers", || {
            let status = self.cluster.status(node)?;
            let alive = status["peers"].as_array()?.iter().filter(|peer| peer["health"] == "alive").count();
            (alive == peers).then_some(())
        });
    }

    /// Pushes random data at a node, as the newest state of a service.
    fn push(&mut self, node: usize, service: &str, bytes: usize) {
        let bytes = noise(self.pushed.len() as u64 + 1, bytes);
        let file = self.bench.write("state", &bytes);
        let region = format!("state={}", file.display());
        let pushed = self.cluster.at(node, &["push", service, "--region", &region]).unwrap();
        let id = pushed["snapshot"].as_str().unwrap().to_owned();
        self.pushed.push(Pushed { service: service.to_owned(), id, bytes });
    }

    /// Waits until the pushing node reports the newest snapshot as durable.
    fn wait_durable(&self, node: usize) {
        let newest = self.pushed.last().unwrap();
        self.cluster.wait("durability", || {
            let log = self.cluster.at(node, &["log", &newest.service])?;
            let is =
                |found: &&serde_json::Value| found["id"] == newest.id.as_str() && found["durable"] == true;
            log.as_array()?.iter().find(is).map(drop)
        });
    }

    /// Waits until a node lists every pushed snapshot.
    fn wait_listed(&self, node: usize) {
        for Pushed { service, id, .. } in &self.pushed {
            self.cluster.wait("a snapshot in the list", || {
                let log = self.cluster.at(node, &["log", service])?;
                log.as_array()?.iter().any(|found| found["id"] == id.as_str()).then_some(())
            });
        }
    }

    /// Waits until a node has all packs or fragments that are assigned to it.
    fn wait_replicated(&self, node: usize) {
        self.cluster.wait("the assigned replicas", || {
            let keeping = self.cluster.status(node)?["keeping"].clone();
            let bytes = keeping["pack_bytes"].as_u64()? + keeping["fragment_bytes"].as_u64()?;
            (keeping["missing_parts"] == 0 && bytes > 0).then_some(())
        });
    }

    /// Waits until these nodes have all data assigned to them, and each neighbourhood has enough redundancy.
    fn wait_covered(&self, nodes: &[usize]) {
        for node in nodes {
            self.cluster.wait("coverage", || {
                let keeping = self.cluster.status(*node)?["keeping"].clone();
                (keeping["missing_parts"] == 0 && keeping["margin"].as_i64()? >= 0).then_some(())
            });
        }
    }

    /// Waits for coverage at these nodes, then gathers and compares every snapshot on each.
    fn gather_everything(&self, nodes: impl IntoIterator<Item = usize>) {
        let nodes: Vec<usize> = nodes.into_iter().collect();
        self.wait_covered(&nodes);
        for node in nodes {
            for (number, Pushed { id, bytes, .. }) in self.pushed.iter().enumerate() {
                let to = self.bench.path(&format!("gathered-{node}-{number}"));
                let arguments = ["gather", id, "--to", to.to_str().unwrap()];
                self.cluster.wait("a gather", || self.cluster.at(node, &arguments));
                assert!(fs::read(to.join("state")).unwrap() == *bytes, "node {node} gathered something else");
                fs::remove_dir_all(to).unwrap();
            }
        }
    }

    /// Whether any node has ever considered a peer unreachable.
    fn has_suspected_a_peer(&self) -> bool {
        let is = |line: &str| line.contains("a peer has changed") && line.contains("reachable=false");
        (0..self.cluster.nodes.len()).any(|node| self.cluster.log(node).lines().any(is))
    }
}

fn set_hold_off(config: &Path, hold_off: &str) {
    let text = fs::read_to_string(config).unwrap();
    let set = |line: &str| {
        if line.starts_with("hold-off = ") { format!("hold-off = \"{hold_off}\"") } else { line.to_owned() }
    };
    let lines: Vec<String> = text.lines().map(set).collect();
    assert_ne!(lines.join("\n"), text.trim_end(), "the configuration has no hold-off");
    fs::write(config, lines.join("\n")).unwrap();
}

/// The time within which a healed cluster must reunite.
const REUNION_TIMEOUT: Duration = Duration::from_secs(10);

#[test]
fn a_healed_partition_has_the_snapshots_of_both_sides() {
    let Some(mut world) = World::new(6) else { return };
    world.push(0, "before", 400_000);
    world.wait_durable(0);
    world.cluster.network_mut().partition(&[&[0, 1, 2], &[3, 4, 5]]);
    (0..6).for_each(|node| world.wait_reachable(node, 2));
    world.push(1, "north", 400_000);
    world.wait_durable(1);
    world.push(4, "south", 400_000);
    world.wait_durable(4);
    world.cluster.network_mut().heal();
    let healed = Instant::now();
    (0..6).for_each(|node| world.wait_reachable(node, 5));
    (0..6).for_each(|node| world.wait_alive(node, 5));
    assert!(healed.elapsed() < time_max(REUNION_TIMEOUT), "the sides took {:?} to reunite", healed.elapsed());
    (0..6).for_each(|node| world.wait_listed(node));
    world.gather_everything(0..6);
}

#[test]
fn a_removal_during_a_partition_reaches_both_sides() {
    let Some(mut world) = World::new(5) else { return };
    world.cluster.network_mut().partition(&[&[0, 1], &[2, 3, 4]]);
    (0..2).for_each(|node| world.wait_reachable(node, 1));
    (2..5).for_each(|node| world.wait_reachable(node, 2));
    // This side considers the other dead, including the node to be removed.
    (0..2).for_each(|node| world.wait_alive(node, 1));
    assert!(world.cluster.at(0, &["remove", "node-5", "--yes"]).is_some());
    assert!(world.cluster.status(4).is_some(), "the node cannot have learned of its removal yet");
    world.cluster.network_mut().heal();
    let mut process = world.cluster.nodes[4].take().unwrap();
    let ended = world.cluster.wait("the node to exit", || process.try_wait().unwrap());
    assert_eq!(ended.code(), Some(15), "{}", world.cluster.log(4));
    (0..4).for_each(|node| world.wait_reachable(node, 3));
    for node in 0..4 {
        world.cluster.wait("the removal", || {
            let status = world.cluster.status(node)?;
            (status["removed"][0]["name"] == "node-5" && status["peers"].as_array()?.len() == 3).then_some(())
        });
    }
}

#[test]
fn a_node_that_cannot_hear_the_pusher_gets_its_data_from_the_others() {
    // A relay would connect the two.
    let without_relay = |config: &Path| {
        fs::write(config, format!("relay = false\n{}", fs::read_to_string(config).unwrap())).unwrap()
    };
    let Some(mut world) = World::configured(5, without_relay) else { return };
    world.cluster.network_mut().block(0, 4);
    world.wait_reachable(4, 3);
    // A peer that only one node cannot hear is not dead.
    (0..5).for_each(|node| world.wait_alive(node, 4));
    world.push(0, "files", 400_000);
    world.wait_durable(0);
    world.gather_everything(0..5);
    world.cluster.network_mut().heal();
    (0..5).for_each(|node| world.wait_reachable(node, 4));
    (0..5).for_each(|node| world.wait_listed(node));
}

#[test]
fn heartbeats_are_not_delayed_by_data_on_slow_links() {
    let Some(mut world) = World::new(4) else { return };
    (0..4).for_each(|node| world.cluster.network_mut().limit_upload(node, 10));
    // Three replicas of this keep the link busy for about 10 s.
    world.push(0, "files", 4_000_000);
    world.wait_durable(0);
    (0..4).for_each(|node| world.wait_listed(node));
    assert!(!world.has_suspected_a_peer(), "a busy link was considered dead");
    world.gather_everything(0..4);
}

#[test]
fn packet_loss_causes_no_data_loss_or_false_alarm() {
    let Some(mut world) = World::new(5) else { return };
    world.cluster.network_mut().set_loss(5);
    for node in 0..3 {
        world.push(node, "files", 1_000_000);
        world.wait_durable(node);
    }
    (0..5).for_each(|node| world.wait_listed(node));
    assert!(!world.has_suspected_a_peer(), "a peer with packet loss was considered dead");
    world.gather_everything(0..5);
}

#[test]
fn a_frozen_node_catches_up() {
    let Some(mut world) = World::new(4) else { return };
    world.push(0, "files", 400_000);
    world.wait_durable(0);
    world.cluster.signal(2, Signal::STOP);
    world.wait_reachable(0, 2);
    // The tests that expect no suspicion rely on this log line.
    world.cluster.wait("the suspicion in the log", || world.has_suspected_a_peer().then_some(()));
    world.push(0, "files", 400_000);
    world.wait_durable(0);
    world.cluster.signal(2, Signal::CONT);
    (0..4).for_each(|node| world.wait_reachable(node, 3));
    (0..4).for_each(|node| world.wait_listed(node));
    world.gather_everything(0..4);
}

/// The pushing node and eight others fail. The fragments in each neighbourhood must suffice.
#[test]
#[ignore = "needs the whole machine; make test-long runs it"]
fn long_nine_of_twenty_nodes_die_at_once() {
    // The survivors must restore redundancy while the others are still down.
    let Some(mut world) = World::with_hold_off(20, Some("2s")) else { return };
    world.push(0, "files", 400_000);
    world.wait_durable(0);
    let status = world.cluster.status(0).unwrap();
    let is_neighbour = |node: &usize| {
        let name = format!("node-{}", node + 1);
        status["peers"]
            .as_array()
            .unwrap()
            .iter()
            .any(|peer| peer["name"] == name.as_str() && peer["neighbour"] == true)
    };
    let holders: Vec<usize> = (1..20).filter(is_neighbour).collect();
    (1..20).for_each(|node| world.wait_replicated(node));
    // Kill all but two of its neighbours, and further nodes. Each survivor has one fragment of every pack.
    let (left, lost) = holders.split_at(2);
    let mut dead: Vec<usize> = [&[0], lost].concat();
    dead.extend((1..20).filter(|node| !left.contains(node) && !lost.contains(node)).take(9 - dead.len()));
    assert_eq!(dead.len(), 9);
    dead.iter().for_each(|node| world.cluster.kill(*node));
    world.gather_everything((0..20).filter(|node| !dead.contains(node)));
    dead.iter().for_each(|node| world.cluster.spawn(*node as u8));
    (0..20).for_each(|node| world.wait_reachable(node, 19));
    world.gather_everything(dead);
}

#[test]
fn nodes_are_restarted_one_by_one() {
    let Some(mut world) = World::new(4) else { return };
    for node in 0..4 {
        world.push((node + 1) % 4, "files", 200_000);
        world.wait_durable((node + 1) % 4);
        world.cluster.signal(node, Signal::TERM);
        let process = world.cluster.nodes[node].as_mut().unwrap();
        let status = process.wait().unwrap();
        assert!(status.success(), "{status}: {}", world.cluster.log(node));
        world.push((node + 1) % 4, "files", 200_000);
        world.wait_durable((node + 1) % 4);
        world.cluster.spawn(node as u8);
        (0..4).for_each(|node| world.wait_reachable(node, 3));
    }
    (0..4).for_each(|node| world.wait_listed(node));
    world.gather_everything(0..4);
}
