//! A type 0 (immutable) service that runs on several nodes at once.

use crate::cluster::Cluster;
use crate::command_failover::{count_durably, example, planned_with};
use crate::support::{Bench, PROGRAM, run_of};

/// The example's counter is not immutable, which lets the test tell the instances apart.
fn start(kind: &str) -> (Bench, Cluster) {
    let bench = Bench::new();
    let mut cluster = planned_with(PROGRAM.as_ref(), &example(&bench), &["--type", kind]);
    (0..4).for_each(|node| cluster.spawn(node));
    (bench, cluster)
}

fn copies(cluster: &Cluster, node: usize) -> Option<usize> {
    Some(cluster.status(node)?["services"][0]["copies"].as_array()?.len())
}

#[test]
fn copies_serve_with_and_without_the_primary_until_they_are_stopped() {
    let (_bench, mut cluster) = start("0");
    let primary = cluster.server(None);
    assert_eq!(primary, 0);
    count_durably(&cluster, primary);
    let copied = cluster.wait("a copy", || cluster.at(1, &["copy", "counter", "node-4"]));
    assert_eq!(copied["nodes"][0]["name"], "node-4");
    let count = |cluster: &Cluster, node: u8| cluster.wait("a response", || cluster.ask(node, "/count")).0;
    // The two instances diverge from here.
    let mut served = 0;
    for _ in 0..20 {
        served = count(&cluster, 0);
    }
    let copy = count(&cluster, 3);
    assert!(copy < served, "the copy counted {copy}, the primary {served}");
    cluster.wait("the others to learn of the copy", || copies(&cluster, 2).filter(|count| *count == 1));
    let mixed: Vec<u64> = (0..6).map(|_| count(&cluster, 2)).collect();
    let of_copy = mixed.iter().filter(|count| **count < served).count();
    assert_eq!(of_copy, 3, "requests must alternate: {mixed:?}");

    cluster.kill(0);
    assert_eq!(count(&cluster, 3), copy + 4, "the copy must keep serving during a failover");
    let next = cluster.server(Some(0));
    assert_ne!(next, 3, "a standby with a higher priority must take over");

    // The copy returns after a restart of its node, and stops on `shrink`.
    cluster.kill(3);
    cluster
        .wait("the loss of the copy to be detected", || copies(&cluster, next).filter(|count| *count == 0));
    cluster.spawn(3);
    cluster.wait("the copy to return", || copies(&cluster, next).filter(|count| *count == 1));
    let ended = cluster.at(next, &["shrink", "counter"]).unwrap();
    assert_eq!(ended["nodes"][0]["name"], "node-4");
    let one = count(&cluster, next as u8);
    assert_eq!((count(&cluster, 3), count(&cluster, 2)), (one + 1, one + 2), "only the primary must remain");
}

#[test]
fn a_mutable_service_is_not_copied() {
    let (_bench, cluster) = start("1");
    let primary = cluster.server(None);
    count_durably(&cluster, primary);
    let mut copy = run_of(PROGRAM.as_ref());
    let refused =
        copy.args(["copy", "counter", "node-4", "--config"]).arg(cluster.config(1)).output().unwrap();
    let why = String::from_utf8_lossy(&refused.stderr);
    assert_eq!(refused.status.code(), Some(11), "{why}");
    assert!(why.contains("only a service of type 0"), "{why}");
}
