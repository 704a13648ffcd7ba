//! Seeded simulations of elections in virtual time, with kills, restarts, partitions and message loss.

use std::collections::BTreeSet;

use rand::SeedableRng;

use super::sim::cluster::{Cluster, Delivery, NODES, Node, id};
use crate::*;

#[test]
fn the_first_primary_boots_and_the_others_follow_it() {
    let mut cluster = Cluster::new(1);
    cluster.run(5_000);
    assert_eq!(cluster.only_primary(), 0);
    for node in 1..NODES {
        assert_eq!(cluster.machine(node).following().unwrap().node, id(0));
    }
}

#[test]
fn a_killed_primary_is_replaced_from_its_newest_durable_snapshot_within_three_seconds() {
    for seed in 0..200 {
        let mut cluster = Cluster::new(seed);
        cluster.loss = 0.01;
        cluster.run(8_000 + seed);
        assert_eq!(cluster.only_primary(), 0, "seed {seed}");
        let durable_seq = cluster.durable_seq;
        assert!(durable_seq > 0, "seed {seed}");
        cluster.kill(0);
        cluster.run(3_000);
        assert_eq!(cluster.only_primary(), 1, "seed {seed}");
        assert_eq!(cluster.restored.len(), 1, "seed {seed}");
        assert!(cluster.restored[0].1 >= durable_seq, "seed {seed}");
    }
}

#[test]
fn a_killed_primary_returns_as_a_standby_and_starts_no_second_vm() {
    for seed in 0..100 {
        let mut cluster = Cluster::new(seed);
        cluster.run(8_000);
        cluster.kill(0);
        // It returns at any point of the others' election.
        cluster.run(37 * seed);
        cluster.start(0);
        cluster.run(10_000);
        cluster.only_primary();
        assert_eq!(cluster.boots, 1, "seed {seed}");
    }
}

/// Regression: a restarted node kept its startup delay after it had heard a primary. When that primary failed, the
/// others elected this node and had to wait for it.
#[test]
fn a_restarted_node_detects_a_failure_as_soon_as_the_others() {
    for seed in 0..100 {
        let mut cluster = Cluster::new(seed);
        cluster.run(8_000);
        cluster.kill(0);
        cluster.run(5_000);
        assert_eq!(cluster.only_primary(), 1, "seed {seed}");
        cluster.start(0);
        cluster.run(300 + 7 * seed);
        cluster.kill(1);
        cluster.run(2_000);
        let role = cluster.machine(0).state().role();
        assert!(matches!(role, Role::Gathering | Role::Restoring | Role::Server), "seed {seed}: {role:?}");
    }
}

/// Regression: the others did not wait for this node's ballot, and elected one of themselves at the same time.
#[test]
fn a_primary_whose_vm_exits_restores_it_itself() {
    for seed in 0..200 {
        let mut cluster = Cluster::new(seed);
        cluster.run(8_000 + 7 * seed);
        let (term, ..) = cluster.nodes[0].vm.take().unwrap();
        cluster.send(0, 1, Delivery::Input(Input::Exited { term }));
        cluster.run(5_000);
        assert_eq!(cluster.only_primary(), 0, "seed {seed}");
    }
}

/// Regression: the same node repeatedly restored a VM that exited as soon as it ran.
#[test]
fn a_vm_moves_to_another_node_only_if_it_exits_immediately() {
    let crash = |cluster: &mut Cluster, node: usize| {
        let (term, ..) = cluster.nodes[node].vm.take().unwrap();
        cluster.send(node, 1, Delivery::Input(Input::Exited { term }));
    };
    let mut cluster = Cluster::new(7);
    cluster.run(8_000);
    crash(&mut cluster, 0);
    cluster.run(5_000);
    assert_eq!(cluster.only_primary(), 0, "it had taken snapshots");
    crash(&mut cluster, 0);
    // Crash again as soon as it runs, before any snapshot.
    while cluster.nodes[0].vm.is_none() {
        cluster.run(1);
    }
    crash(&mut cluster, 0);
    cluster.run(5_000);
    assert_eq!(cluster.only_primary(), 1, "another node tries next");
    cluster.run(40_000);
    cluster.only_primary();
}

/// Regression: a guest was saved while shutting down, and powered off 0.3 s after each restore. The service stayed
/// down although all older snapshots were stored.
#[test]
fn a_snapshot_whose_vm_exits_on_every_node_is_skipped_but_retained() {
    skip_a_snapshot_whose_vm_exits(7);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_a_snapshot_whose_vm_exits_on_every_node_is_skipped_but_retained() {
    skip_a_snapshot_whose_vm_exits(1);
}

fn skip_a_snapshot_whose_vm_exits(stride: usize) {
    for seed in (0..50).step_by(stride) {
        let mut cluster = Cluster::new(seed);
        cluster.loss = 0.01;
        cluster.run(8_000 + 10 * seed);
        let doomed = cluster.doom(0..NODES);
        cluster.run(75_000);
        cluster.only_primary();
        assert!(cluster.restored.len() > NODES, "each has tried, seed {seed}");
        let tries = &cluster.restored[..NODES];
        assert!(tries.iter().all(|(_, seq)| *seq == doomed.seq), "seed {seed}: {tries:?}");
        assert!(cluster.passed_over.contains(&(doomed.id, doomed.seq - 1)), "seed {seed}");
        assert_eq!(cluster.boots, 1, "seed {seed}");
        let holds = |node: &Node| node.store.iter().any(|summary| summary.id == doomed.id);
        assert!(cluster.nodes.iter().all(holds), "seed {seed}");
        // The service is healthy, so the failures are forgotten.
        let ballots = (0..NODES).map(|node| cluster.machine(node).ballot(cluster.now_ms));
        assert!(ballots.into_iter().all(|ballot| ballot.failed.is_empty()), "seed {seed}");
    }
}

/// The service hung and was saved for a minute before that was detected. None of those snapshots works on any node.
#[test]
fn a_service_saved_while_hung_resumes_from_an_earlier_snapshot() {
    resume_after_a_hang(5);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_a_service_saved_while_hung_resumes_from_an_earlier_snapshot() {
    resume_after_a_hang(1);
}

fn resume_after_a_hang(stride: usize) {
    for seed in (0..20).step_by(stride) {
        let mut cluster = Cluster::new(seed);
        cluster.run(40_000 + 10 * seed);
        let seq = cluster.make_unhealthy(25);
        let healthy = seq - 25;
        let mut waited_ms = 0;
        while cluster.restored.last().is_none_or(|(_, seq)| *seq > healthy) {
            cluster.run(1_000);
            waited_ms += 1_000;
            let tried: Vec<u64> = cluster.restored.iter().map(|(_, seq)| *seq).collect();
            assert!(waited_ms < 600_000, "seed {seed}: {tried:?}");
        }
        cluster.run(20_000);
        cluster.only_primary();
        let (_, restored) = *cluster.restored.last().unwrap();
        assert!(restored + 25 > healthy, "seed {seed}: {restored} of {healthy}");
        assert_eq!(cluster.boots, 1, "seed {seed}");
    }
}

/// Here the restore itself fails, because the snapshot is corrupt.
#[test]
fn a_snapshot_that_no_node_can_restore_is_skipped() {
    skip_a_corrupt_snapshot(7);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_a_snapshot_that_no_node_can_restore_is_skipped() {
    skip_a_corrupt_snapshot(1);
}

fn skip_a_corrupt_snapshot(stride: usize) {
    for seed in (0..50).step_by(stride) {
        let mut cluster = Cluster::new(seed);
        cluster.is_corrupt = true;
        cluster.run(8_000 + 10 * seed);
        let doomed = cluster.doom(0..NODES);
        cluster.run(75_000);
        cluster.only_primary();
        assert!(cluster.passed_over.contains(&(doomed.id, doomed.seq - 1)), "seed {seed}");
        let seqs: Vec<_> = cluster.restored.iter().map(|(_, seq)| *seq).collect();
        assert_eq!(seqs, [doomed.seq - 1], "seed {seed}");
    }
}

/// A lone node tries a snapshot twice before it skips it.
#[test]
fn a_lone_node_skips_a_snapshot_that_failed_twice() {
    let mut cluster = Cluster::new(11);
    cluster.run(8_000);
    (1..NODES).for_each(|node| cluster.kill(node));
    cluster.run(2_000);
    let doomed = cluster.doom(0..NODES);
    cluster.run(Timing::default().penalty_ms - 2_000);
    assert_eq!(cluster.passed_over, []);
    // It also waits for the other nodes, which may have more information.
    cluster.run(Timing::default().lonely_ms + Timing::default().penalty_ms);
    assert_eq!(cluster.only_primary(), 0);
    assert_eq!(cluster.passed_over, [(doomed.id, doomed.seq - 1)]);
    let seqs: Vec<_> = cluster.restored.iter().map(|(_, seq)| *seq).collect();
    assert_eq!(seqs, [doomed.seq, doomed.seq, doomed.seq - 1]);
}

/// A node that has not tried the snapshot comes first, however often it failed elsewhere.
#[test]
fn a_snapshot_that_works_on_only_one_node_is_restored_there() {
    for seed in 0..50 {
        let mut cluster = Cluster::new(seed);
        cluster.run(8_000 + 10 * seed);
        let doomed = cluster.doom(0..NODES - 1);
        cluster.run(30_000);
        assert_eq!(cluster.only_primary(), NODES - 1, "seed {seed}");
        assert_eq!(cluster.passed_over, [], "seed {seed}");
        assert!(cluster.restored.iter().all(|(_, seq)| *seq == doomed.seq), "seed {seed}");
    }
}

#[test]
fn a_partition_has_a_primary_on_each_side_and_one_after_it_heals() {
    for seed in 0..100 {
        let mut cluster = Cluster::new(seed);
        cluster.run(8_000 + 10 * seed);
        cluster.partition([0, 0, 1, 1, 1]);
        cluster.run(6_000);
        assert_eq!(cluster.primaries(), BTreeSet::from([0, 2]), "seed {seed}");
        cluster.partition([0; NODES]);
        cluster.run(4_000);
        assert_eq!(cluster.only_primary(), 2, "seed {seed}");
        assert_eq!(cluster.machine(0).role(), Role::Candidate, "seed {seed}");
    }
}

#[test]
fn a_cluster_that_lost_power_restores_instead_of_booting() {
    let mut cluster = Cluster::new(3);
    cluster.run(8_000);
    let durable_seq = cluster.durable_seq;
    (0..NODES).for_each(|node| cluster.kill(node));
    cluster.run(1_000);
    (0..NODES).for_each(|node| cluster.start(node));
    cluster.run(8_000);
    cluster.only_primary();
    assert_eq!(cluster.boots, 1);
    assert!(cluster.restored[0].1 >= durable_seq);
}

/// Regression: a node with an old store started a few seconds before the others and restored its stale state alone.
/// The others then followed it.
#[test]
fn a_stale_node_that_is_first_back_after_a_power_cut_waits_for_the_others() {
    for seed in 0..50 {
        let mut cluster = Cluster::new(seed);
        cluster.run(8_000);
        cluster.kill(0);
        cluster.run(8_000);
        let durable_seq = cluster.durable_seq;
        (1..NODES).for_each(|node| cluster.kill(node));
        cluster.start(0);
        cluster.run(6_000);
        assert!(cluster.primaries().is_empty(), "seed {seed}");
        (1..NODES).for_each(|node| cluster.start(node));
        cluster.run(10_000);
        cluster.only_primary();
        assert!(cluster.restored.last().unwrap().1 >= durable_seq, "seed {seed}");
    }
}

/// Regression: the restored snapshot was reported durable immediately, although no other node might have it.
#[test]
fn a_successor_does_not_report_the_restored_snapshot_as_durable() {
    for seed in 0..50 {
        let mut cluster = Cluster::new(seed);
        cluster.run(8_000);
        // Two nodes are too few for anything to become durable.
        (2..NODES).for_each(|node| cluster.kill(node));
        cluster.run(4_000);
        let durable_seq = cluster.durable_seq;
        cluster.kill(0);
        cluster.serve(&[1], 6_000);
        assert_eq!(cluster.only_primary(), 1, "seed {seed}");
        assert!(cluster.restored[0].1 > durable_seq, "seed {seed}");
        let mark = cluster.machine(1).watermark().unwrap();
        assert_eq!(mark.durable.map(|durable| durable.1), Some(durable_seq), "seed {seed}");
        assert_eq!(mark.level, 0, "seed {seed}");
    }
}

/// With enough nodes the snapshot stays durable, and its level is counted among the nodes that respond.
#[test]
fn a_successor_counts_the_holders_of_the_durable_snapshot() {
    let mut cluster = Cluster::new(9);
    cluster.run(8_000);
    let durable_seq = cluster.durable_seq;
    cluster.kill(0);
    while cluster.primaries().is_empty() {
        cluster.run(1);
    }
    let mark = cluster.machine(1).watermark().unwrap();
    assert_eq!((mark.durable.unwrap().1, mark.level), (durable_seq, 2), "three others have it");
}

/// Regression: the first primary, with a replaced disk, booted a new service before any node with a snapshot had
/// responded.
#[test]
fn a_first_primary_with_an_empty_store_does_not_boot_alone() {
    let mut cluster = Cluster::new(6);
    cluster.run(8_000);
    (0..NODES).for_each(|node| cluster.kill(node));
    cluster.nodes[0].store.clear();
    cluster.start(0);
    cluster.run(6_000);
    assert!(cluster.primaries().is_empty());
    (1..NODES).for_each(|node| cluster.start(node));
    cluster.run(10_000);
    cluster.only_primary();
    assert_eq!(cluster.boots, 1);
}

/// After the timeout, a lone node serves from the snapshots that it has.
#[test]
fn a_lone_node_restores_after_the_timeout() {
    let mut cluster = Cluster::new(7);
    cluster.run(8_000);
    (0..NODES).for_each(|node| cluster.kill(node));
    cluster.start(3);
    cluster.run(Timing::default().lonely_ms - 1_000);
    assert!(cluster.primaries().is_empty());
    cluster.run(6_000);
    assert_eq!(cluster.only_primary(), 3);
}

#[test]
fn a_new_service_waits_for_its_first_primary() {
    let mut cluster = Cluster::new(4);
    cluster.kill(0);
    cluster.run(20_000);
    assert!(cluster.primaries().is_empty());
    cluster.start(0);
    cluster.run(5_000);
    assert_eq!(cluster.only_primary(), 0);
}

#[test]
fn random_faults_converge_to_one_primary() {
    converge_after_random_faults(40);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_random_faults_converge_to_one_primary() {
    converge_after_random_faults(300);
}

fn converge_after_random_faults(seeds: u64) {
    for seed in 0..seeds {
        let mut cluster = Cluster::new(seed);
        cluster.loss = 0.05;
        cluster.run(6_000);
        cluster.inject_faults(12, 2, 4_000);
        cluster.run(15_000);
        cluster.only_primary();
        assert_eq!(cluster.boots, 1, "seed {seed}");
    }
}

#[test]
fn a_stalled_standby_does_not_suspect_the_primary() {
    let mut cluster = Cluster::new(5);
    cluster.run(8_000);
    let now_ms = cluster.now_ms + 60_000;
    let machine = cluster.nodes[3].machine.as_mut().unwrap();
    // A minute without a tick: the process was stopped, and heartbeats are queued unread.
    machine.input(now_ms, Input::Tick, &mut cluster.random);
    let effects = machine.take_effects();
    assert!(effects.iter().all(|effect| matches!(effect, crate::Effect::AskView { .. })), "{effects:?}");
    assert_eq!(machine.role(), Role::Candidate);
}

/// Otherwise it would claim the service, gather the entire snapshot, and then fail.
#[test]
fn a_node_without_the_key_stores_replicas_but_is_never_elected() {
    let mut cluster = Cluster::new(8);
    cluster.run(5_000);
    cluster.input(1, Input::Readable(false));
    cluster.kill(0);
    cluster.run(4_000);
    assert_eq!(cluster.only_primary(), 2);
    assert!(
        cluster.nodes[1].store.iter().any(|summary| summary.term.node == id(2)),
        "it still stores replicas"
    );
    cluster.kill(2);
    cluster.kill(3);
    cluster.kill(4);
    cluster.run(90_000);
    assert!(cluster.primaries().is_empty());
    assert_eq!(cluster.machine(1).obstacle(), Some(Obstacle::NobodyStands));
    // The key is installed.
    cluster.input(1, Input::Readable(true));
    cluster.run(90_000);
    assert_eq!(cluster.only_primary(), 1);
}

/// Two of five nodes are not a majority for a cold start until the other three are removed.
#[test]
fn removed_nodes_do_not_count_towards_a_majority() {
    let mut cluster = Cluster::new(3);
    cluster.run(8_000);
    (0..NODES).for_each(|node| cluster.kill(node));
    cluster.start(3);
    cluster.start(4);
    // Well below the timeout after which a lone node serves anyway.
    cluster.run(20_000);
    assert_eq!(cluster.primaries(), BTreeSet::new(), "two of five do not know the newest state");
    for node in [3, 4] {
        let others = [3, 4].into_iter().filter(|other| *other != node).map(id).collect();
        cluster.send(node, 1, Delivery::Input(Input::Members(others)));
    }
    cluster.run(5_000);
    cluster.only_primary();
}

/// An election proceeds once a node that it awaits is removed.
#[test]
fn an_election_does_not_wait_for_a_removed_node() {
    let timing = Timing::default();
    let config = MachineConfig {
        service: "mail".parse().unwrap(),
        node: id(0),
        peers: [id(1), id(2)].into(),
        priority: 1,
        eligible: true,
        first: true,
        changes: false,
        quorum: false,
        timing,
    };
    let mut machine = Machine::new(config, Box::new(StaticPriority), 0);
    let mut random = rand::rngs::StdRng::seed_from_u64(1);
    for node in [1, 2] {
        machine.input(1, Input::Peer { node: id(node), reachable: true }, &mut random);
    }
    machine.input(2, Input::Tick, &mut random);
    assert_eq!(machine.role(), Role::Electing);
    let ballot = sustain_proto::wire::Ballot {
        hears: None,
        term_known: None,
        priority: 0,
        eligible: true,
        able: true,
        failed: Vec::new(),
        snapshots: Vec::new(),
    };
    machine.input(3, Input::Ballot { from: id(1), round: 1, ballot: Some(ballot) }, &mut random);
    assert_eq!(machine.role(), Role::Electing, "another ballot is awaited");
    machine.input(4, Input::Members([id(1)].into()), &mut random);
    assert_eq!(machine.role(), Role::Restoring, "it boots the service");
}

#[test]
fn a_reluctant_node_takes_over_only_if_no_better_one_can() {
    use Reluctance::{Crowded, Drained, None, Occupied};
    let cases = [
        ([Drained, Crowded, Occupied, None], 4),
        ([Crowded, Occupied, Drained, Crowded], 3),
        ([Occupied, Crowded, Occupied, Occupied], 2),
    ];
    for (standbys, successor) in cases {
        for seed in 0..20 {
            let mut cluster = Cluster::new(seed);
            cluster.run(8_000 + 7 * seed);
            for (node, reluctance) in standbys.into_iter().enumerate() {
                cluster.nodes[node + 1].reluctance = reluctance;
            }
            for node in 0..NODES {
                cluster.machine_mut(node).note_established();
            }
            cluster.kill(0);
            cluster.run(7_000);
            assert_eq!(cluster.only_primary(), successor, "seed {seed}: {standbys:?}");
            assert_eq!(cluster.restored.len(), 1, "seed {seed}: {standbys:?}");
        }
    }
}

/// A node of an earlier release resumes from an older snapshot after three failed downloads, unless a node that has the
/// newest one is eligible by then.
#[test]
fn a_crowded_node_is_eligible_after_three_claims_that_did_not_last() {
    let mut cluster = Cluster::new(1);
    cluster.run(8_000);
    cluster.nodes[2].reluctance = Reluctance::Crowded;
    cluster.machine_mut(2).note_established();
    let first = cluster.machine(2).greatest().unwrap();
    for claims in 1..=3 {
        let term = sustain_proto::Term { counter: first.counter + claims, node: id(1), nonce: 0 };
        cluster.input(2, Input::Claimed { term, origin: None });
        assert_eq!(cluster.machine(2).ballot(cluster.now_ms).eligible, claims == 3);
    }
    cluster.machine_mut(2).note_established();
    assert!(!cluster.machine(2).ballot(cluster.now_ms).eligible);
}
