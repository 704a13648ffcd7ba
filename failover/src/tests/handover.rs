//! Simulations of handovers in virtual time.

use sustain_proto::SnapshotId;
use sustain_proto::wire::SnapshotSummary;

use super::sim::cluster::{Cluster, NODES, id};
use crate::handover::departure::{Circumstances, Departure, Step, VmFacts};
use crate::*;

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
        let now_ms = self.now_ms;
        self.machine_mut(primary).expect_successor(now_ms, term, id(node));
        self.step_down(primary)
    }

    fn step_down(&mut self, primary: usize) -> u64 {
        let (term, ..) = self.nodes[primary].vm.unwrap();
        self.take_snapshot(primary, term);
        let (_, _, seq) = self.nodes[primary].vm.unwrap();
        self.input(primary, Input::HandedOver { term });
        seq
    }

    /// Gives the last snapshot a new ID in every store, as a rebase does. No node has listed its store since.
    fn rename_last_snapshot(&mut self) {
        for node in &mut self.nodes {
            node.store.last_mut().unwrap().id = SnapshotId::from_bytes([7; 32]);
        }
    }

    /// Runs until a VM has failed to start on one of `nodes`, and returns that node.
    fn await_failed_start(&mut self, nodes: &[usize]) -> usize {
        for _ in 0..10_000 {
            if let Some(node) = nodes.iter().find(|node| !self.machine(**node).failures.list().is_empty()) {
                return *node;
            }
            self.run(1);
        }
        panic!("no start has failed");
    }

    /// Runs until a node is the primary, and returns the time that this took.
    fn await_primary(&mut self) -> u64 {
        let began_ms = self.now_ms;
        while self.serving().is_empty() {
            assert!(self.now_ms - began_ms < 10_000, "no node has taken over");
            self.run(1);
        }
        self.now_ms - began_ms
    }
}

#[test]
fn a_successor_resumes_promptly_from_the_last_snapshot() {
    for seed in 0..200 {
        let mut cluster = Cluster::new(seed);
        cluster.run(8_000 + 7 * seed);
        let seq = cluster.handover();
        let outage_ms = cluster.await_primary();
        assert_eq!(*cluster.primaries().first().unwrap(), 1, "seed {seed}");
        assert_eq!(cluster.restored.last().unwrap().1, seq, "seed {seed}: nothing is lost");
        // The restore takes 300 ms here, and each of the three messages before it less than 20 ms. A node that is
        // polled by a peer before it learns of the handover must not delay the election by a veto.
        assert!(outage_ms < 360, "seed {seed}: {outage_ms} ms");
        cluster.run(2_000);
        assert_eq!(cluster.machine(0).role(), Role::Candidate, "seed {seed}");
        assert_eq!(cluster.machine(0).following().unwrap().node, id(1), "seed {seed}");
    }
}

/// Regression: the number rose with the successor's first heartbeat, which `move` took for its first snapshot.
#[test]
fn a_standby_reports_the_restored_snapshot_from_the_claim_on() {
    let mut outdated_watermarks = 0;
    for seed in 0..20 {
        let mut cluster = Cluster::new(seed);
        cluster.run(8_000 + 7 * seed);
        let seq = cluster.move_to(2);
        for _ in 0..250 {
            cluster.run(1);
            let standby = cluster.machine(1);
            if standby.following().is_some_and(|term| term.node == id(2)) {
                assert_eq!(standby.running_seq(), Some(seq), "seed {seed}");
                outdated_watermarks += u32::from(standby.watermark().unwrap().running_seq < seq);
            }
        }
    }
    assert!(outdated_watermarks > 0, "no claim arrived before its heartbeat");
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

/// Regression: the target elected an ID that a rebase had just replaced, and the service ended on another node.
#[test]
fn the_chosen_node_restores_a_renamed_snapshot_in_its_first_term() {
    for seed in 0..20 {
        let mut cluster = Cluster::new(seed);
        cluster.run(8_000);
        let seq = cluster.move_to(3);
        cluster.rename_last_snapshot();
        cluster.await_primary();
        assert_eq!(cluster.only_primary(), 3, "seed {seed}");
        let (term, restored_seq) = *cluster.restored.last().unwrap();
        assert_eq!((term.counter, restored_seq), (2, seq), "seed {seed}");
    }
}

/// The target lacks the snapshot, so it learns the new ID only from a peer that has listed its store again.
#[test]
fn the_chosen_node_gets_a_second_try_but_no_third() {
    for seed in 0..20 {
        for (is_relisted, primary, counter) in [(true, 3, 3), (false, 0, 4)] {
            let mut cluster = Cluster::new(seed);
            cluster.run(8_000);
            let seq = cluster.move_to(3);
            cluster.rename_last_snapshot();
            cluster.nodes[3].store.pop();
            cluster.run(100);
            assert_eq!(cluster.machine(3).role(), Role::Gathering, "seed {seed}");
            if is_relisted {
                (0..NODES)
                    .for_each(|node| cluster.input(node, Input::Known(cluster.nodes[node].store.clone())));
            }
            cluster.await_primary();
            assert_eq!(cluster.only_primary(), primary, "seed {seed}");
            let (term, restored_seq) = *cluster.restored.last().unwrap();
            assert_eq!((term.counter, restored_seq), (counter, seq), "seed {seed}");
        }
    }
}

/// Regression: the second try elected the former ID again, because one node still listed it.
#[test]
fn a_second_try_uses_the_id_that_has_not_failed() {
    for seed in 0..20 {
        let mut cluster = Cluster::new(seed);
        cluster.run(8_000);
        let seq = cluster.move_to(3);
        cluster.rename_last_snapshot();
        cluster.nodes[3].store.pop();
        cluster.run(100);
        cluster.input(0, Input::Known(cluster.nodes[0].store.clone()));
        cluster.await_primary();
        assert_eq!(cluster.only_primary(), 3, "seed {seed}");
        assert_eq!(cluster.restored.last().unwrap().1, seq, "seed {seed}");
    }
}

/// Each node would otherwise elect the ID that has failed to start on itself, and leave that to the other node.
#[test]
fn nodes_agree_on_the_id_of_a_renamed_snapshot_after_failed_starts() {
    for seed in 0..20 {
        let mut cluster = Cluster::of_size(seed, 3);
        cluster.run(8_000);
        let primary = cluster.only_primary();
        cluster.kill(primary);
        cluster.run(300);
        let survivors: Vec<usize> = (0..3).filter(|node| *node != primary).collect();
        let former = *cluster.nodes[survivors[0]].store.last().unwrap();
        let current = SnapshotSummary { id: SnapshotId::from_bytes([0; 32]), ..former };
        cluster.is_corrupt = true;
        cluster.doomed = [former.id, current.id].map(|id| (id, (0..3).collect())).into();

        let first = cluster.await_failed_start(&survivors);
        let second = 3 - primary - first;
        for node in [first, second] {
            cluster.nodes[node].store = vec![current];
        }
        cluster.input(second, Input::Known(vec![current]));
        cluster.await_failed_start(&[second]);
        cluster.doomed.clear();
        cluster.run(60_000);
        assert_eq!(cluster.serving().len(), 1, "seed {seed}");
        assert_eq!(cluster.restored.last().unwrap().1, former.seq, "seed {seed}");
    }
}

#[test]
fn the_chosen_node_loses_its_preference_once_its_vm_runs() {
    let mut cluster = Cluster::new(0);
    cluster.run(8_000);
    let (term, ..) = cluster.nodes[0].vm.unwrap();
    cluster.move_to(3);
    cluster.run(3_000);
    assert!(cluster.machine(3).is_favoured(term), "the releases still report the handover here");
    cluster.step_down(3);
    cluster.await_primary();
    assert_eq!(cluster.only_primary(), 0);
}

/// Regression: the node refused for `penalty_ms`, although the status named no obstacle.
#[test]
fn a_service_moves_back_to_a_node_on_which_it_has_failed() {
    let mut cluster = Cluster::new(0);
    cluster.run(8_000);
    let (term, ..) = cluster.nodes[0].vm.unwrap();
    cluster.input(0, Input::Silent { term });
    cluster.run(3_000);
    assert_ne!(cluster.only_primary(), 0);
    cluster.move_to(0);
    cluster.await_primary();
    assert_eq!(cluster.only_primary(), 0);
}

/// Regression: the node waited 5 s for another primary, and held the output of its new VM for that long.
#[test]
fn a_handover_ends_when_the_service_returns_to_the_same_node() {
    let mut cluster = Cluster::new(0);
    cluster.run(8_000);
    let circumstances = Circumstances {
        target: Some(id(3)),
        tolerance: 1,
        may_stay: true,
        is_powered: true,
        is_disk_full: false,
    };
    let mut departure = Departure::begin(cluster.now_ms, cluster.machine(0), circumstances);
    let vm = VmFacts { awaits_commit: false, is_running: false, marked_seq: 0, released_ticket: 0 };
    cluster.kill(3);
    cluster.step_down(0);
    assert_eq!(departure.next(cluster.now_ms, cluster.machine(0), vm), None);
    cluster.await_primary();
    assert_eq!(cluster.only_primary(), 0);
    assert_eq!(departure.next(cluster.now_ms, cluster.machine(0), vm), Some(Step::Done));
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

/// Regression: the move failed if its target missed one poll. Node 0 has the highest priority, and must defer too.
#[test]
fn a_move_waits_briefly_for_a_slow_target_and_otherwise_returns() {
    for seed in 0..20 {
        for (stalled_ms, primary) in [(500, 4), (1_500, 4), (20_000, 2)] {
            let mut cluster = Cluster::new(seed);
            cluster.run(8_000);
            cluster.move_to(2);
            cluster.run(3_000);
            let seq = cluster.move_to(4);
            cluster.stall(4, stalled_ms);
            let outage_ms = cluster.await_primary();
            assert_eq!(cluster.only_primary(), primary, "seed {seed}, stalled for {stalled_ms} ms");
            assert_eq!(cluster.restored.last().unwrap().1, seq, "seed {seed}");
            assert!(outage_ms < 3_000, "seed {seed}: {outage_ms} ms");
        }
    }
}
