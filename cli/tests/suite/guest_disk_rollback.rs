//! An operator's commands right after a failover, while most of the disk is still on other nodes.

use std::time::Duration;

use sustain_testkit::disk_guest::create_disk_service;
use sustain_testkit::host::{Need, lacks};

use crate::cluster::Cluster;
use crate::guest_disk_failover::instants;
use crate::support::guest;

const TIMEOUT: Duration = Duration::from_secs(300);

/// The node through which the client connects.
const ENTRY: u8 = 3;

/// Waits until the guest's numbers in memory and on disk are equal and at least `least`.
fn number(cluster: &Cluster, query: &str, least: u64) -> u64 {
    let ask = || cluster.network().at(ENTRY, || instants(cluster, ENTRY, query));
    let fits = |(memory, disk): &(u64, u64)| memory == disk && *disk >= least;
    cluster.wait_up_to(TIMEOUT, "the guest's numbers", || ask().filter(fits)).0
}

/// Lets the guest write further numbers, each after checking the one on its disk. Returns the last.
fn write(cluster: &Cluster) -> u64 {
    let first = number(cluster, "?run=1", 0);
    number(cluster, "", first + 20);
    // One more write may have been waiting for that request.
    number(cluster, "", number(cluster, "?run=0", 0))
}

/// Regression: a pin missed the successor's snapshots, and a rollback was refused until the disk was local.
#[test]
#[ignore = "long VM test; make test-vm runs it"]
fn guest_disk_is_pinned_rolled_back_and_moved_before_it_is_local() {
    if lacks(Need::NetworkNamespaces) {
        return;
    }
    let mut cluster = Cluster::planned_in_network(&std::env::temp_dir(), 4).unwrap();
    [0, 2, 3].into_iter().for_each(|node| cluster.spawn(node));
    create_disk_service(&cluster, &guest(), 512, &[]);
    write(&cluster);
    cluster.wait_for_durability(0);
    [0, 2, 3].into_iter().for_each(|node| cluster.network().limit_upload(node, 10));
    // It has the highest priority of the standbys.
    cluster.spawn(1);
    let status = |cluster: &Cluster| Some(cluster.admin(1, "/v1/status").ok()?["services"][0].clone());
    cluster.wait("the new standby", || status(&cluster)?["durable_seq"].as_u64());
    cluster.kill_with_vm(0);

    let pinned = write(&cluster);
    assert_eq!(cluster.server(Some(0)), 1, "{}", cluster.logs());
    let run = |arguments: &[&str]| {
        let before = status(&cluster).unwrap();
        assert!(before["bytes_left"].as_u64() > Some(0), "the disk is local before {arguments:?}: {before}");
        cluster.try_at(1, arguments).unwrap_or_else(|error| panic!("{error}\n{}", cluster.logs()))
    };
    let roll_back = |to: &str| run(&["rollback", "disk", "--yes", "--to", to]);
    run(&["pin", "disk@latest", "--name", "resumed"]);
    let latest = write(&cluster);
    let undo = roll_back("resumed")["pinned"].take();
    assert_eq!(number(&cluster, "", 0), pinned);
    write(&cluster);
    roll_back(undo.as_str().unwrap());
    assert_eq!(number(&cluster, "", 0), latest);
    roll_back("1ms ago");
    assert_eq!(number(&cluster, "", 0), latest);

    let last = write(&cluster);
    let target = cluster.admin(2, "/v1/status").unwrap()["name"].take();
    run(&["move", "disk", target.as_str().unwrap()]);
    assert_eq!((number(&cluster, "", 0), cluster.server(Some(1))), (last, 2));
    write(&cluster);
}
