//! Takeovers that wait for an operator, and those that an operator orders.

use std::collections::BTreeSet;

use super::sim::cluster::{Cluster, NODES, id};
use crate::branches::OrderOptions;
use crate::{Input, Timing};

impl Cluster {
    /// A running cluster in which a minority needs an operator.
    fn cautious(seed: u64, size: usize) -> Self {
        let mut cluster = Self::of_size(seed, size);
        cluster.minority_needs_operator = true;
        for node in 0..size {
            cluster.kill(node);
            cluster.start(node);
        }
        cluster.serve(&[0], 6_000 + 70 * seed);
        cluster
    }

    fn order(&mut self, node: usize) {
        self.nodes[node].machine.as_mut().unwrap().order_takeover(self.now_ms, OrderOptions::default());
    }
}

#[test]
fn a_minority_takes_over_only_on_an_order() {
    for seed in 0..4 {
        let mut cluster = Cluster::cautious(seed, NODES);
        cluster.partition([0, 0, 0, 1, 1]);
        cluster.serve(&[3, 4], Timing::default().lonely_ms + 5_000);
        assert_eq!(cluster.primaries(), BTreeSet::from([0]), "seed {seed}");
        assert!(cluster.machine(3).awaits_operator() && cluster.machine(4).awaits_operator());
        // A restart does not end the wait.
        cluster.kill(3);
        cluster.start(3);
        (0..3).for_each(|node| cluster.kill(node));
        cluster.serve(&[3], Timing::default().lonely_ms + 5_000);
        assert_eq!(cluster.primaries(), BTreeSet::new(), "seed {seed}");
        cluster.order(4);
        cluster.run(4_000);
        assert_eq!(cluster.only_primary(), 4, "seed {seed}");
        assert!(!cluster.machine(3).awaits_operator());
    }
}

/// The nodes from `first_upgraded` on have a release that cannot talk to the others, among which is the primary.
#[test]
fn upgraded_nodes_do_not_take_over_beside_members_of_an_incompatible_release() {
    for (size, first_upgraded) in [(2, 1), (3, 2), (3, 1)] {
        for is_cautious in [false, true] {
            let mut cluster =
                if is_cautious { Cluster::cautious(1, size) } else { Cluster::of_size(1, size) };
            cluster.serve(&[0], 6_000);
            for node in &mut cluster.nodes[first_upgraded..size] {
                let machine = node.machine.as_mut().unwrap();
                machine.set_incompatible_peers((0..first_upgraded).map(id).collect());
            }
            cluster.partition(std::array::from_fn(|node| (node >= first_upgraded).into()));
            cluster.serve(&[size - 1], Timing::default().lonely_ms + 5_000);
            assert_eq!(cluster.primaries(), BTreeSet::from([0]), "{size} {first_upgraded} {is_cautious}");
            assert!(cluster.machine(size - 1).awaits_operator());
            (0..first_upgraded).for_each(|node| cluster.kill(node));
            cluster.order(size - 1);
            cluster.run(4_000);
            assert_eq!(cluster.only_primary(), size - 1);
        }
    }
}

#[test]
fn a_cautious_majority_takes_over_beside_a_standby_of_an_incompatible_release() {
    let mut cluster = Cluster::cautious(1, NODES);
    for node in &mut cluster.nodes[1..4] {
        node.machine.as_mut().unwrap().set_incompatible_peers(vec![id(4)]);
    }
    cluster.partition([0, 0, 0, 0, 1]);
    cluster.kill(0);
    cluster.run(8_000);
    assert_eq!(cluster.only_primary(), 1);
}

#[test]
fn half_of_the_nodes_need_no_order() {
    for size in [2, 4] {
        let mut cluster = Cluster::cautious(1, size);
        (0..size / 2).for_each(|node| cluster.kill(node));
        cluster.run(6_000);
        assert_eq!(cluster.only_primary(), size / 2);
    }
}

#[test]
fn the_last_node_restores_its_own_crashed_vm_without_an_order() {
    let mut cluster = Cluster::cautious(2, 3);
    (1..3).for_each(|node| cluster.kill(node));
    cluster.run(3_000);
    let (term, ..) = cluster.nodes[0].vm.take().unwrap();
    cluster.input(0, Input::Exited { term });
    cluster.run(5_000);
    assert!(cluster.machine(0).following().is_some_and(|new| new > term));
}

#[test]
fn an_order_does_not_unseat_a_primary() {
    let mut cluster = Cluster::cautious(3, NODES);
    cluster.nodes[4].is_deaf = true;
    cluster.run(3_000);
    cluster.nodes[4].is_deaf = false;
    cluster.order(3);
    cluster.run(10_000);
    assert_eq!((cluster.only_primary(), cluster.restored.len()), (0, 0));
}

/// Elections had stepped back to older snapshots, none of which could be restored either.
#[test]
fn an_order_restores_the_newest_snapshot_although_it_was_skipped() {
    for seed in 0..4 {
        let mut cluster = Cluster::new(seed);
        cluster.is_corrupt = true;
        cluster.run(8_000 + 70 * seed);
        let newest = cluster.doom(0..NODES);
        let all: Vec<_> = cluster.nodes.iter().flat_map(|node| &node.store).map(|one| one.id).collect();
        cluster.doomed.extend(all.into_iter().map(|id| (id, (0..NODES).collect())));
        cluster.run(80_000);
        assert!(cluster.restored.is_empty() && !cluster.passed_over.is_empty(), "seed {seed}");
        cluster.doomed.get_mut(&newest.id).unwrap().remove(&2);
        cluster.order(2);
        cluster.run(15_000);
        assert_eq!((cluster.only_primary(), cluster.restored[0].1), (2, newest.seq), "seed {seed}");
    }
}
