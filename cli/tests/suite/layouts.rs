//! Clusters of the shapes that several tests need.

use std::fs::File;
use std::panic::resume_unwind;
use std::path::PathBuf;

use sustain_testkit::host::{Need, lacks};

use crate::cluster::Cluster;
use crate::faults::disk::Disk;
use crate::faults::testbed::move_to_disk;

/// The witness of [`two_pcs_and_a_witness`].
pub(crate) const WITNESS: usize = 2;

/// Starts all nodes of a planned cluster.
pub(crate) fn started(mut cluster: Cluster) -> Cluster {
    for node in 0..cluster.nodes.len() {
        cluster.spawn(node as u8);
    }
    cluster
}

/// Joins and starts a further node, with options for `snapctl invite`.
pub(crate) fn join(cluster: &mut Cluster, options: &[&str]) {
    let node = cluster.join_node(0, options);
    cluster.spawn(node);
    cluster.wait_for_peers(node.into());
}

pub(crate) fn two_pcs_and_a_witness() -> Cluster {
    with_witness(Cluster::start(2, &[]))
}

/// Adds a witness to two nodes that run.
pub(crate) fn with_witness(mut cluster: Cluster) -> Cluster {
    join(&mut cluster, &["--witness"]);
    (0..2).for_each(|node| cluster.wait_for_peers(node));
    cluster
}

/// Runs a test in a thread of its own, which may enter a namespace.
pub(crate) fn in_namespaces(test: fn()) {
    if !lacks(Need::NetworkNamespaces) && !lacks(Need::LoopDevices) {
        std::thread::spawn(test).join().unwrap_or_else(|panic| resume_unwind(panic));
    }
}

/// Starts nodes that each have their own file system, and moves this thread to the last node's machine.
pub(crate) fn start_on_disks(
    nodes: u8,
    uplink_megabits: u32,
    mount: fn(PathBuf) -> Disk,
) -> (Cluster, Vec<Disk>) {
    let mut cluster = Cluster::planned_in_network(&std::env::temp_dir(), nodes).unwrap();
    let mut disks = Vec::new();
    for node in 0..nodes {
        let config = cluster.config(node.into());
        cluster.allow(node.into(), &["outbound", "outbound-lan"]);
        move_to_disk(&config, "store");
        move_to_disk(&config, "run");
        let disk = mount(config.with_file_name("disk"));
        let command = disk.wrap(&cluster.command(node, &cluster.programs[0]));
        cluster.try_spawn_with(node, command, File::create(config.with_file_name("log")).unwrap()).unwrap();
        disks.push(disk);
    }
    cluster.network().limit_upload(0, uplink_megabits);
    cluster.network().enter(nodes - 1);
    (cluster, disks)
}
