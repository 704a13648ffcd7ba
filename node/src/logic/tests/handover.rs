//! Servers that hand over before they end, in whole clusters in virtual time.

use super::sim::cluster::{Cluster, NODES, id};
use crate::logic::*;

impl Cluster {
    /// Saves the server's VM once more, has it stand still, and gives the service up. Returns its last snapshot's
    /// number.
    fn hand_over(&mut self) -> u64 {
        let server = self.only_server();
        self.handle(server, Event::Leaving);
        self.give_up(server)
    }

    /// The same, for a certain node, and nobody leaves.
    fn give_to(&mut self, node: usize) -> u64 {
        let server = self.only_server();
        let (term, ..) = self.nodes[server].vm.unwrap();
        self.handle(node, Event::Favoured { term });
        self.give_up(server)
    }

    fn give_up(&mut self, server: usize) -> u64 {
        let (term, ..) = self.nodes[server].vm.unwrap();
        self.take_snapshot(server, term);
        let (_, _, seq) = self.nodes[server].vm.unwrap();
        self.handle(server, Event::HandedOver { term });
        seq
    }
}

#[test]
fn a_server_that_leaves_is_followed_at_once_from_its_last_snapshot() {
    for seed in 0..200 {
        let mut cluster = Cluster::new(seed);
        cluster.run(8_000 + 7 * seed);
        let seq = cluster.hand_over();
        let began_ms = cluster.now_ms;
        while cluster.servers().is_empty() {
            cluster.run(1);
        }
        assert_eq!(*cluster.servers().first().unwrap(), 1, "seed {seed}");
        assert_eq!(cluster.restored.last().unwrap().1, seq, "seed {seed}: nothing is lost");
        // Polls, claims and the restore take some 300 ms here; who is polled by another before the server has told it
        // may object, and is asked again soon.
        let outage_ms = cluster.now_ms - began_ms;
        assert!(outage_ms < 300 + Timing::default().fresh_ms, "seed {seed}: {outage_ms} ms");
        cluster.run(2_000);
        assert_eq!(cluster.machine(0).role(), Role::Candidate, "seed {seed}");
        assert_eq!(cluster.machine(0).following().unwrap().node, id(1), "seed {seed}");
    }
}

/// One node after the other is stopped and started again, the server each time.
#[test]
fn a_service_goes_round_the_cluster_without_losing_a_snapshot() {
    let mut cluster = Cluster::new(5);
    cluster.run(8_000);
    for _ in 0..2 * NODES {
        let leaving = cluster.only_server();
        let seq = cluster.hand_over();
        cluster.run(1_500);
        let next = cluster.only_server();
        assert_ne!(next, leaving);
        assert_eq!(cluster.restored.last().unwrap().1, seq);
        cluster.kill(leaving);
        cluster.run(500);
        cluster.start(leaving);
        cluster.run(4_000);
        assert_eq!(cluster.only_server(), next);
    }
    assert_eq!(cluster.boots, 1);
}

#[test]
fn who_leaves_while_it_takes_over_leaves_that_to_the_next() {
    for pause_ms in [0, 60, 160, 240] {
        let mut cluster = Cluster::new(pause_ms);
        cluster.run(8_000);
        cluster.hand_over();
        while !matches!(cluster.machine(1).role(), Role::Gathering) {
            cluster.run(1);
        }
        cluster.run(pause_ms);
        assert!(cluster.servers().is_empty(), "after {pause_ms} ms");
        cluster.handle(1, Event::Leaving);
        cluster.run(4_000);
        assert_eq!(cluster.only_server(), 2, "after {pause_ms} ms");
    }
}

/// To each node in turn, which has a lesser priority or a greater one.
#[test]
fn a_service_goes_to_the_node_that_it_is_given_to() {
    for seed in 0..200 {
        let mut cluster = Cluster::new(seed);
        cluster.run(8_000 + 7 * seed);
        for to in (0..NODES).rev() {
            let seq = cluster.give_to(to);
            cluster.run(3_000);
            assert_eq!(cluster.only_server(), to, "seed {seed}");
            assert_eq!(cluster.restored.last().unwrap().1, seq, "seed {seed}: nothing is lost");
        }
        // The favour ends with the term: after the next loss priorities count again.
        cluster.give_to(3);
        cluster.run(3_000);
        cluster.kill(3);
        cluster.run(4_000);
        assert_eq!(cluster.only_server(), 0, "seed {seed}");
    }
}

/// The node that was to go on dies before it could.
#[test]
fn a_service_whose_next_node_is_lost_goes_on_elsewhere() {
    for seed in 0..50 {
        let mut cluster = Cluster::new(seed);
        cluster.run(8_000);
        let seq = cluster.give_to(4);
        cluster.run(10 * seed);
        cluster.kill(4);
        cluster.run(8_000);
        assert_ne!(cluster.only_server(), 4, "seed {seed}");
        assert!(cluster.restored.last().unwrap().1 >= seq, "seed {seed}");
    }
}
