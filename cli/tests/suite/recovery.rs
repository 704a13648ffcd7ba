//! The procedures in docs/operations/recovery.md: a total outage, a reinstalled machine, and a single surviving disk.

use std::fs;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::command_failover::{count_durably, example, start};
use crate::support::{Bench, noise};

/// All nodes fail at once and return one by one. The old primary returns last, or only after a new one was elected.
#[test]
fn a_cluster_recovers_from_a_power_failure_in_any_start_order() {
    let bench = Bench::new();
    let mut cluster = start(&example(&bench));
    let mut primary = cluster.server(None);
    let (mut counted, id) = count_durably(&cluster, primary);
    for round in 0..3 {
        (0..4).for_each(|node| cluster.kill(node));
        let mut order: Vec<usize> = (0..4).filter(|node| *node != primary).collect();
        order.rotate_left(round);
        if round == 0 {
            order.push(primary);
        }
        for node in &order {
            cluster.spawn(*node as u8);
            std::thread::sleep(Duration::from_millis(300));
        }
        let asked = order[0] as u8;
        let (restored, same) = cluster.wait("a response", || cluster.ask(asked, "/peek"));
        assert_eq!(same, id, "round {round}: the service was restarted, not restored");
        assert!(restored >= counted, "round {round}: {counted} was durable, but {restored} was restored");
        let before = primary;
        primary = cluster.server(None);
        if round > 0 {
            cluster.spawn(before as u8);
        }
        counted = count_durably(&cluster, primary).0;
    }
}

/// The files that docs/operations/recovery.md recommends backing up.
const BACKUP: [&str; 3] = ["config.toml", "node.key", "cluster.secret"];

/// Deletes a node's directory, except for the backup and `spared`.
fn reinstall(cluster: &Cluster, node: usize, spared: Option<&str>) {
    let directory = cluster.config(node).parent().unwrap().to_owned();
    let old = directory.with_extension("old");
    fs::rename(&directory, &old).unwrap();
    fs::create_dir(&directory).unwrap();
    for name in BACKUP.into_iter().chain(spared) {
        fs::rename(old.join(name), directory.join(name)).unwrap();
    }
    fs::remove_dir_all(old).unwrap();
}

fn push_durably(cluster: &Cluster, bench: &Bench, bytes: &[u8], wait: &str) -> String {
    let region = format!("state={}", bench.write("state", bytes).display());
    let push = ["push", "files", "--region", &region, "--wait", wait];
    cluster.wait("a push", || cluster.at(0, &push))["snapshot"].as_str().unwrap().to_owned()
}

/// Regression: the files were restored, but no node reported them as durable because they had no primary.
#[test]
fn a_node_reinstalled_from_its_backup_recovers_its_snapshots() {
    let bench = Bench::new();
    let mut cluster = Cluster::start(4, &[]);
    let bytes = noise(1, 300_000);
    let snapshot = push_durably(&cluster, &bench, &bytes, "durable");
    cluster.kill(0);
    reinstall(&cluster, 0, None);
    cluster.spawn(0);
    cluster.wait("the snapshot", || {
        let log = cluster.at(0, &["log", "files"])?;
        log.as_array()?
            .iter()
            .any(|one| one["id"] == snapshot.as_str() && one["durable"] == true)
            .then_some(())
    });
    let out = bench.path("out");
    cluster.at(0, &["gather", "files@latest", "--to", out.to_str().unwrap()]).unwrap();
    assert!(fs::read(out.join("state")).unwrap() == bytes);
}

/// Only one disk and its node's backup survive.
#[test]
fn one_surviving_disk_restores_the_data() {
    let bench = Bench::new();
    let mut cluster = Cluster::start(4, &[]);
    let bytes = noise(1, 300_000);
    push_durably(&cluster, &bench, &bytes, "2");
    (0..4).for_each(|node| cluster.kill(node));
    reinstall(&cluster, 3, Some("store"));
    cluster.spawn(3);
    let out = bench.path("out");
    let gather = ["gather", "files@latest", "--to", out.to_str().unwrap()];
    cluster.wait("a gather", || cluster.at(3, &gather));
    assert!(fs::read(out.join("state")).unwrap() == bytes);
}
