//! A service that has run before must not boot as a new, empty one.

use super::sim::cluster::{Cluster, NODES};
use crate::Timing;

#[test]
fn a_majority_without_snapshots_waits_for_the_node_that_may_have_them() {
    let mut cluster = Cluster::new(6);
    let holder = NODES - 1;
    // The other standbys remember the term and store nothing, like witnesses.
    for node in &mut cluster.nodes[1..holder] {
        node.is_full = true;
    }
    cluster.run(8_000);
    cluster.kill(0);
    cluster.kill(holder);
    cluster.run(5_000);
    cluster.nodes[0].store.clear();
    cluster.nodes[0].runs.clear();
    for node in &mut cluster.nodes[1..holder] {
        node.is_full = false;
    }
    cluster.start(0);
    cluster.run(2 * Timing::default().lonely_ms);
    assert_eq!(cluster.boots, 1);
    assert!(cluster.primaries().is_empty());
    cluster.start(holder);
    cluster.run(10_000);
    cluster.only_primary();
    assert_eq!(cluster.boots, 1);
}
