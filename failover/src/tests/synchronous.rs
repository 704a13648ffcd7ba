//! A synchronous service in the simulated cluster, judged by the replies that its client receives.

use std::collections::BTreeSet;

use rand::RngExt;
use sustain_log::MemoryReplica;

use super::sim::cluster::{Cluster, NODES, id};
use super::sim::logs::Bug;
use super::stores::seeds;
use crate::Reluctance;
use crate::branches::{OrderOptions, OrderOutcome};

impl Cluster {
    /// The acknowledged writes that the primary lacks, or that an earlier primary has lacked.
    fn lost_writes(&self) -> BTreeSet<usize> {
        let state = &self.history.in_vm[self.only_primary()];
        let missing = self.logs.acknowledged.keys().filter(|write| !state.contains(write));
        missing.chain(&self.logs.lost).copied().collect()
    }

    /// The number of conflicts that each node reports.
    fn conflict_counts(&self) -> Vec<usize> {
        let running = self.machine(self.only_primary()).following().unwrap();
        (0..self.size).map(|node| self.machine(node).divergences(running).len()).collect()
    }

    /// A cluster that waits for its first node. Two others have lost their disks, and two have missed writes.
    fn without_newest_log() -> Self {
        let mut cluster = Self::synchronous(0, NODES);
        for node in 3..NODES {
            cluster.kill(node);
        }
        cluster.write_for(3_000);
        for node in 0..3 {
            cluster.kill(node);
        }
        for node in 1..3 {
            cluster.logs.nodes[node].replica = MemoryReplica::new(1);
            cluster.nodes[node].store.clear();
        }
        for node in 1..NODES {
            cluster.start(node);
        }
        cluster
    }

    fn set_disk(&mut self, node: usize, is_broken: bool) {
        self.nodes[node].is_full = is_broken;
        self.nodes[node].knows_full = is_broken;
    }

    fn isolate(&mut self, node: usize) {
        self.partition(std::array::from_fn(|other| u8::from(other == node)));
    }

    fn repair_all(&mut self) {
        for node in 0..self.size {
            self.set_disk(node, false);
            if self.nodes[node].machine.is_none() {
                self.start(node);
            }
        }
        self.partition([0; NODES]);
    }

    /// Injects one fault, more often into the node that leads than into another.
    fn inject_sync_fault(&mut self) {
        let other = self.random.random_range(0..self.size);
        let leader = (0..self.size).find(|node| self.logs.nodes[*node].leader.is_some());
        let node = if self.random.random_bool(0.7) { leader.unwrap_or(other) } else { other };
        match (self.random.random_range(0..9), self.nodes[node].vm) {
            (0, _) => self.kill(node),
            (1, _) => self.isolate(node),
            (2, _) => self.freeze(node, 2_500),
            (3, _) => self.set_disk(node, true),
            (4, Some((term, ..))) if self.reaches(node, node) => self.power_off(node, term),
            (5, Some(_)) => self.begin_move(node, other),
            _ => self.repair_all(),
        }
    }
}

/// Runs a cluster through overlapping faults and their repair, and returns the acknowledged writes that it has lost.
fn run_with_faults(seed: u64, bug: Option<Bug>) -> BTreeSet<usize> {
    let mut cluster = Cluster::synchronous(seed, 3 + (seed % 3) as usize);
    cluster.logs.bug = bug;
    cluster.loss = 0.02;
    for _ in 0..12 {
        cluster.inject_sync_fault();
        let pause_ms = cluster.random.random_range(100..4_000);
        cluster.write_for(pause_ms);
    }
    cluster.loss = 0.0;
    // A frozen node must run again before the probes can find it.
    cluster.write_for(2_500);
    cluster.repair_all();
    cluster.write_for(30_000);
    cluster.assert_answers();
    assert_eq!(cluster.boots, 1);
    assert_eq!(cluster.conflict_counts(), vec![0; cluster.size]);
    cluster.lost_writes()
}

/// `SUSTAIN_SEEDS` sets the number of clusters (`make sim`), and `SUSTAIN_SEED` replays one.
#[test]
fn overlapping_faults_lose_no_acknowledged_write() {
    for seed in seeds(24) {
        let lost = std::panic::catch_unwind(|| run_with_faults(seed, None));
        assert_eq!(lost.ok(), Some(BTreeSet::new()), "seed {seed}");
    }
}

#[test]
fn the_checks_find_injected_bugs() {
    for bug in [Bug::SkipsReplay, Bug::RepliesBeforeCommit] {
        assert!((0..24).any(|seed| !run_with_faults(seed, Some(bug)).is_empty()), "{bug:?}");
    }
}

#[test]
fn the_hot_standby_answers_within_three_seconds_of_a_fault_of_the_primary() {
    for seed in 0..12 {
        let mut cluster = Cluster::synchronous(seed, 3);
        let hot: Vec<usize> = (0..3).filter(|node| cluster.logs.nodes[*node].hot_seq.is_some()).collect();
        match seed % 4 {
            0 => cluster.kill(0),
            1 => cluster.isolate(0),
            2 => cluster.freeze(0, 5_000),
            _ => cluster.set_disk(0, true),
        }
        cluster.write_for(5_000);
        cluster.repair_all();
        cluster.write_for(3_000);
        cluster.assert_answers();
        assert_eq!(hot, [cluster.only_primary()], "seed {seed}");
        assert!(cluster.logs.longest_gap_ms <= 3_000, "seed {seed}: {} ms", cluster.logs.longest_gap_ms);
        assert_eq!(cluster.lost_writes(), BTreeSet::new(), "seed {seed}");
    }
}

#[test]
fn a_primary_keeps_its_broken_disk_while_the_others_have_no_quorum() {
    let mut cluster = Cluster::synchronous(0, 3);
    cluster.kill(2);
    cluster.write_for(2_000);
    cluster.set_disk(0, true);
    cluster.write_for(5_000);
    assert_eq!(cluster.only_primary(), 0);
}

#[test]
fn a_move_ends_with_a_checkpoint_and_delays_the_client_by_at_most_a_second() {
    for seed in 0..4 {
        let mut cluster = Cluster::synchronous(seed, 3);
        cluster.begin_move(0, 2);
        cluster.write_for(5_000);
        cluster.assert_answers();
        assert_eq!(cluster.only_primary(), 2, "seed {seed}");
        assert_eq!(cluster.logs.committed_handovers, 1, "seed {seed}");
        assert!(cluster.logs.longest_gap_ms <= 1_000, "seed {seed}: {} ms", cluster.logs.longest_gap_ms);
        assert_eq!(cluster.lost_writes(), BTreeSet::new(), "seed {seed}");
    }
}

#[test]
fn a_standby_that_is_asynchronous_already_still_replays_the_log() {
    for seed in 0..10 {
        let mut cluster = Cluster::synchronous(seed, 3);
        cluster.set_mode(1, false);
        cluster.set_mode(2, false);
        cluster.write_for(3_000);
        cluster.kill(0);
        cluster.run(5_000);
        assert_eq!(cluster.lost_writes(), BTreeSet::new(), "seed {seed}");
        assert!(!cluster.machine(1).is_leaving_sync(cluster.now_ms), "seed {seed}");
    }
}

#[test]
fn a_running_primary_begins_a_new_log_when_it_becomes_synchronous_again() {
    let mut cluster = Cluster::synchronous(5, 3);
    for is_sync in [false, true] {
        for node in 0..3 {
            cluster.set_mode(node, is_sync);
        }
        assert_eq!(cluster.machine(0).is_leaving_sync(cluster.now_ms), !is_sync);
        cluster.write_for(3_000);
    }
    cluster.assert_answers();
    cluster.kill(0);
    cluster.write_for(4_000);
    assert_eq!(cluster.lost_writes(), BTreeSet::new());
}

#[test]
fn without_a_majority_of_its_logs_a_service_waits_until_an_operator_accepts_the_loss() {
    let mut cluster = Cluster::synchronous(0, 3);
    for node in 0..2 {
        cluster.kill(node);
        cluster.logs.nodes[node].replica = MemoryReplica::new(1);
    }
    cluster.repair_all();
    cluster.write_for(20_000);
    assert_eq!(cluster.primaries(), BTreeSet::new());
    for (accepts_loss, expected) in [(false, OrderOutcome::Failed), (true, OrderOutcome::TookOver)] {
        let now_ms = cluster.now_ms;
        cluster.machine_mut(2).order_takeover(now_ms, OrderOptions { cold_boot: false, accepts_loss });
        let outcome = (0..600).find_map(|_| {
            cluster.write_for(100);
            let now_ms = cluster.now_ms;
            cluster.machine_mut(2).conclude_order(now_ms, true)
        });
        assert_eq!(outcome, Some(expected));
    }
    cluster.write_for(3_000);
    cluster.assert_answers();
}

#[test]
fn stale_nodes_that_become_asynchronous_still_wait_for_the_log() {
    let mut cluster = Cluster::without_newest_log();
    for node in 1..NODES {
        cluster.set_mode(node, false);
    }
    cluster.run(90_000);
    assert_eq!(cluster.primaries(), BTreeSet::new());
    cluster.start(0);
    cluster.set_mode(0, false);
    cluster.run(20_000);
    assert_eq!(cluster.lost_writes(), BTreeSet::new());
    assert!((0..NODES).all(|node| !cluster.machine(node).has_log()));
}

#[test]
fn writes_that_return_after_a_long_wait_and_an_accepted_loss_are_a_conflict() {
    let mut cluster = Cluster::without_newest_log();
    // The failing takeovers make more records than a node keeps.
    while cluster.machine(3).greatest().unwrap().counter < 2 * sustain_proto::limits::RUNS_MAX as u64 {
        cluster.run(10_000);
    }
    let now_ms = cluster.now_ms;
    cluster.machine_mut(3).order_takeover(now_ms, OrderOptions { cold_boot: false, accepts_loss: true });
    cluster.write_for(30_000);
    assert_ne!(cluster.lost_writes(), BTreeSet::new());
    assert_eq!(cluster.machine(3).divergences(cluster.machine(3).following().unwrap()), []);
    cluster.start(0);
    cluster.write_for(5_000);
    assert_eq!(cluster.conflict_counts(), [1; NODES]);
    let running = cluster.machine(3).following().unwrap();
    let tip = cluster.machine(3).divergences(running)[0].tip;
    assert!(!cluster.machine(3).is_idle_branch(tip, running));
}

/// Regression: a run that had left its log counted as having had no traffic, so its returning branch was pruned.
#[test]
fn logged_writes_survive_the_takeover_by_a_node_that_has_missed_the_whole_log() {
    for has_log_ended in [false, true] {
        let mut cluster = Cluster::of_size(0, 3);
        cluster.run(8_000);
        cluster.kill(1);
        cluster.set_mode(0, true);
        cluster.set_mode(2, true);
        cluster.write_for(8_000);
        cluster.assert_answers();
        if has_log_ended {
            cluster.kill(2);
        } else {
            cluster.set_disk(2, true);
        }
        cluster.set_mode(0, false);
        cluster.run(5_000);
        assert_eq!(cluster.machine(0).has_log(), !has_log_ended);
        cluster.kill(0);
        cluster.kill(2);
        cluster.start(1);
        cluster.serve(&[1], 70_000);
        assert_eq!(cluster.only_primary(), 1);
        cluster.start(0);
        cluster.run(10_000);
        let running = cluster.machine(0).following().unwrap();
        assert_eq!(cluster.machine(0).divergences(running).len(), 1, "the log has ended: {has_log_ended}");
    }
}

#[test]
fn a_recovered_log_covers_a_branch_only_once_its_node_is_heard() {
    let mut cluster = Cluster::synchronous(0, 3);
    let former = cluster.only_primary();
    let term = cluster.machine(former).following().unwrap();
    let is_covered = |cluster: &Cluster| {
        let machine = cluster.machine(cluster.only_primary());
        machine.is_covered_by_log(cluster.now_ms, term, machine.following().unwrap())
    };
    assert!(!is_covered(&cluster));
    cluster.kill(former);
    cluster.write_for(20_000);
    assert!(!is_covered(&cluster));
    cluster.start(former);
    cluster.write_for(10_000);
    assert!(is_covered(&cluster));
}

#[test]
fn a_drained_pc_resumes_its_service_while_the_other_pc_is_behind() {
    let mut cluster = Cluster::synchronous(0, 3);
    cluster.kill(1);
    cluster.write_for(10_000);
    cluster.nodes[0].reluctance = Reluctance::Drained;
    cluster.nodes[2].knows_full = true;
    cluster.kill(0);
    for node in 0..2 {
        cluster.start(node);
        cluster.machine_mut(node).set_witnesses([id(2)].into());
    }
    cluster.write_for(20_000);
    assert_eq!(cluster.only_primary(), 0);
    cluster.assert_answers();
    assert_eq!(cluster.lost_writes(), BTreeSet::new());
}
