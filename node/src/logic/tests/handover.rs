//! Simulations of handovers in virtual time.

use sustain_proto::wire::SnapshotSummary;

use super::sim::cluster::{Cluster, NODES, id};
use crate::logic::*;

impl Cluster {
    /// Shuts the primary down with a handover. Returns the number of its last snapshot.
    fn handover(&mut self) -> u64 {
        let primary = self.only_primary();
        self.input(primary, Input::Leaving);
        self.step_down(primary)
    }

    /// Hands over to `node` without shutting down.
    fn move_to(&mut self, node: usize) -> u64 {
        let primary = self.only_primary();
        let (term, ..) = self.nodes[primary].vm.unwrap();
        self.input(node, Input::Favoured { term });
        self.step_down(primary)
    }

    fn step_down(&mut self, primary: usize) -> u64 {
        let (term, ..) = self.nodes[primary].vm.unwrap();
        self.take_snapshot(primary, term);
        let (_, _, seq) = self.nodes[primary].vm.unwrap();
        self.input(primary, Input::HandedOver { term });
        seq
    }
}

#[test]
fn a_successor_resumes_promptly_from_the_last_snapshot() {
    for seed in 0..200 {
        let mut cluster = Cluster::new(seed);
        cluster.run(8_000 + 7 * seed);
        let seq = cluster.handover();
        let began_ms = cluster.now_ms;
        while cluster.primaries().is_empty() {
            cluster.run(1);
        }
        assert_eq!(*cluster.primaries().first().unwrap(), 1, "seed {seed}");
        assert_eq!(cluster.restored.last().unwrap().1, seq, "seed {seed}: nothing is lost");
        // Polls, claims and the restore take about 300 ms here. A node that is polled by a peer before it hears from
        // the primary may veto, and is polled again soon.
        let outage_ms = cluster.now_ms - began_ms;
        assert!(outage_ms < 300 + Timing::default().fresh_ms, "seed {seed}: {outage_ms} ms");
        cluster.run(2_000);
        assert_eq!(cluster.machine(0).role(), Role::Candidate, "seed {seed}");
        assert_eq!(cluster.machine(0).following().unwrap().node, id(1), "seed {seed}");
    }
}

/// Regression: a primary that still lacked part of its disk offered none of its snapshots, so the last one was lost
/// unless a standby had listed its store again by then.
#[test]
fn the_last_snapshot_over_a_remote_base_is_restored_before_any_standby_lists_it() {
    let mut cluster = Cluster::new(1);
    cluster.run(8_000);
    let (term, ..) = cluster.nodes[0].vm.unwrap();
    let before = cluster.nodes[0].store.clone();
    cluster.input(0, Input::Leaving);
    cluster.take_snapshot(0, term);
    let last = *cluster.nodes[0].store.last().unwrap();
    (1..NODES).for_each(|node| cluster.input(node, Input::Known(before.clone())));
    cluster.input(0, Input::Known(vec![SnapshotSummary { whole: false, ..last }]));
    cluster.input(0, Input::HandedOver { term });
    cluster.run(1_500);
    assert_eq!((cluster.only_primary(), cluster.restored.last().unwrap().1), (1, last.seq));
}

/// A rolling restart that stops the current primary each time.
#[test]
fn a_rolling_restart_loses_no_snapshot() {
    let mut cluster = Cluster::new(5);
    cluster.run(8_000);
    for _ in 0..2 * NODES {
        let leaving = cluster.only_primary();
        let seq = cluster.handover();
        cluster.run(1_500);
        let next = cluster.only_primary();
        assert_ne!(next, leaving);
        assert_eq!(cluster.restored.last().unwrap().1, seq);
        cluster.kill(leaving);
        cluster.run(500);
        cluster.start(leaving);
        cluster.run(4_000);
        assert_eq!(cluster.only_primary(), next);
    }
    assert_eq!(cluster.boots, 1);
}

#[test]
fn a_node_that_shuts_down_during_a_takeover_defers_to_the_next() {
    for pause_ms in [0, 60, 160, 240] {
        let mut cluster = Cluster::new(pause_ms);
        cluster.run(8_000);
        cluster.handover();
        while !matches!(cluster.machine(1).role(), Role::Gathering) {
            cluster.run(1);
        }
        cluster.run(pause_ms);
        assert!(cluster.primaries().is_empty(), "after {pause_ms} ms");
        cluster.input(1, Input::Leaving);
        cluster.run(4_000);
        assert_eq!(cluster.only_primary(), 2, "after {pause_ms} ms");
    }
}

/// Moves to each node in turn, of both lower and higher priority.
#[test]
fn a_service_moves_to_the_chosen_node() {
    move_to_every_node(7);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_a_service_moves_to_the_chosen_node() {
    move_to_every_node(1);
}

fn move_to_every_node(stride: usize) {
    for seed in (0..200).step_by(stride) {
        let mut cluster = Cluster::new(seed);
        cluster.run(8_000 + 7 * seed);
        for to in (0..NODES).rev() {
            let seq = cluster.move_to(to);
            cluster.run(3_000);
            assert_eq!(cluster.only_primary(), to, "seed {seed}");
            assert_eq!(cluster.restored.last().unwrap().1, seq, "seed {seed}: nothing is lost");
        }
        // The preference ends with the term: priorities apply again at the next failure.
        cluster.move_to(3);
        cluster.run(3_000);
        cluster.kill(3);
        cluster.run(4_000);
        assert_eq!(cluster.only_primary(), 0, "seed {seed}");
    }
}

/// The handover target dies before it takes over.
#[test]
fn a_service_resumes_elsewhere_if_the_chosen_node_fails() {
    for seed in 0..50 {
        let mut cluster = Cluster::new(seed);
        cluster.run(8_000);
        let seq = cluster.move_to(4);
        cluster.run(10 * seed);
        cluster.kill(4);
        cluster.run(8_000);
        assert_ne!(cluster.only_primary(), 4, "seed {seed}");
        assert!(cluster.restored.last().unwrap().1 >= seq, "seed {seed}");
    }
}
