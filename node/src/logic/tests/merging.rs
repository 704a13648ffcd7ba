//! Servers that worked apart, and what is left of both in the end (P24, P28): whole clusters in virtual time.

use super::sim::cluster::{Cluster, NODES};

/// Nothing that any snapshot had is missing, except what clients deleted, and nothing of that is back.
pub(crate) fn check(cluster: &Cluster, seed: u64) {
    let server = cluster.only_server();
    let world = cluster.world.as_ref().unwrap();
    let things = &world.content(server).things;
    let lost: Vec<u64> = world
        .ever
        .iter()
        .copied()
        .filter(|one| !things.contains_key(one) && !world.deleted.contains(one))
        .collect();
    assert!(lost.is_empty(), "seed {seed}: {lost:?} were lost");
    assert!(world.returned.is_empty(), "seed {seed}: {:?} came back", world.returned);
}

/// Lets so many faults happen to a cluster, each followed by at most so long a pause, and checks what is left. How many
/// merges there were.
pub(crate) fn suffer(mut cluster: Cluster, seed: u64, faults: usize, pause_ms: u64) -> usize {
    let run = std::panic::AssertUnwindSafe(move || {
        cluster.loss = 0.05;
        cluster.run(6_000);
        cluster.suffer(faults, 3, pause_ms);
        cluster.run(60_000);
        check(&cluster, seed);
        cluster.world.as_ref().unwrap().merges
    });
    std::panic::catch_unwind(run).unwrap_or_else(|_| panic!("SUSTAIN_SEED={seed} repeats it"))
}

#[test]
fn what_two_sides_of_a_cut_did_is_in_one_server_after_it() {
    for seed in 0..200 {
        let mut cluster = Cluster::merging(seed);
        cluster.run(8_000);
        cluster.partition([0, 0, 1, 1, 1]);
        cluster.run(20_000 + 100 * seed);
        assert_eq!(cluster.servers().len(), 2, "seed {seed}");
        cluster.partition([0; NODES]);
        // A helper may fail, and is then tried again after a while.
        cluster.run(60_000);
        check(&cluster, seed);
        assert_eq!(cluster.world.as_ref().unwrap().merges, 1, "seed {seed}");
    }
}

/// Servers are killed, cut off and brought back at any moment of a merge.
#[test]
fn random_faults_lose_nothing_that_a_snapshot_had() {
    let mut merges = 0;
    for seed in 0..400 {
        merges += suffer(Cluster::merging(seed), seed, 15, 8_000);
    }
    assert!(merges > 400, "only {merges} merges");
}
