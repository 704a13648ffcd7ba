//! Simulations of diverged primaries, which check the merged result.

use super::sim::cluster::{Cluster, NODES};

/// Checks that everything in any snapshot is present unless clients deleted it, and that no deleted item has
/// returned.
pub(crate) fn check(cluster: &Cluster, seed: u64) {
    let primary = cluster.only_primary();
    let world = cluster.world.as_ref().unwrap();
    let items = &world.content(primary).items;
    let lost: Vec<u64> = world
        .ever
        .iter()
        .copied()
        .filter(|one| !items.contains_key(one) && !world.deleted.contains(one))
        .collect();
    assert!(lost.is_empty(), "seed {seed}: {lost:?} were lost");
    assert!(world.returned.is_empty(), "seed {seed}: {:?} came back", world.returned);
}

/// Injects `faults` faults, each followed by a pause of up to `pause_ms`, and checks the result. Returns the number
/// of merges.
pub(crate) fn inject_faults(mut cluster: Cluster, seed: u64, faults: usize, pause_ms: u64) -> usize {
    let run = std::panic::AssertUnwindSafe(move || {
        cluster.loss = 0.05;
        cluster.run(6_000);
        cluster.inject_faults(faults, 3, pause_ms);
        cluster.run(60_000);
        check(&cluster, seed);
        cluster.world.as_ref().unwrap().merges
    });
    std::panic::catch_unwind(run).unwrap_or_else(|_| panic!("SUSTAIN_SEED={seed} repeats it"))
}

#[test]
fn both_sides_of_a_partition_are_merged_into_one_primary() {
    partition_and_merge(11);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_both_sides_of_a_partition_are_merged_into_one_primary() {
    partition_and_merge(1);
}

fn partition_and_merge(stride: usize) {
    for seed in (0..200).step_by(stride) {
        let mut cluster = Cluster::merging(seed);
        cluster.run(8_000);
        cluster.partition([0, 0, 1, 1, 1]);
        cluster.run(20_000 + 100 * seed);
        assert_eq!(cluster.primaries().len(), 2, "seed {seed}");
        cluster.partition([0; NODES]);
        // A helper may fail, and is then retried after a delay.
        cluster.run(60_000);
        check(&cluster, seed);
        assert_eq!(cluster.world.as_ref().unwrap().merges, 1, "seed {seed}");
    }
}

/// Primaries are killed, isolated and restarted at any point of a merge.
#[test]
fn random_faults_lose_no_snapshotted_data() {
    merge_under_random_faults(40);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_random_faults_lose_no_snapshotted_data() {
    merge_under_random_faults(400);
}

fn merge_under_random_faults(seeds: usize) {
    let mut merges = 0;
    for seed in 0..seeds as u64 {
        merges += inject_faults(Cluster::merging(seed), seed, 15, 8_000);
    }
    assert!(merges > seeds, "only {merges} merges");
}
