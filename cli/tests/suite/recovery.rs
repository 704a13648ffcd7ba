//! The procedures in docs/operations/recovery.md: a total outage, a reinstalled machine, and a single surviving disk.

use std::fs;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::command_failover::{count_durably, example, start};
use crate::support::{Bench, noise};

/// All nodes fail at once and return one by one. The old primary returns last, or only after a new one was elected.
#[test]
fn a_cluster_that_lost_power_goes_on_whoever_comes_back_first() {
    let bench = Bench::new();
    let mut cluster = start(&example(&bench));
    let mut server = cluster.server(None);
    let (mut counted, id) = count_durably(&cluster, server);
    for round in 0..3 {
        (0..4).for_each(|node| cluster.kill(node));
        let mut order: Vec<usize> = (0..4).filter(|node| *node != server).collect();
        order.rotate_left(round);
        if round == 0 {
            order.push(server);
        }
        for node in &order {
            cluster.spawn(*node as u8);
            std::thread::sleep(Duration::from_millis(300));
        }
        let asked = order[0] as u8;
        let (restored, same) = cluster.wait("an answer", || cluster.ask(asked, "/peek"));
        assert_eq!(same, id, "round {round}: it was begun anew");
        assert!(restored >= counted, "round {round}: {counted} was durable, and {restored} came back");
        let before = server;
        server = cluster.server(None);
        if round > 0 {
            cluster.spawn(before as u8);
        }
        counted = count_durably(&cluster, server).0;
    }
}

/// The files that docs/operations/recovery.md recommends backing up.
const BACKUP: [&str; 3] = ["config.toml", "node.key", "cluster.secret"];

/// Deletes a node's directory, except for the backup and `spared`.
fn set_up_anew(cluster: &Cluster, node: usize, spared: Option<&str>) {
    let folder = cluster.config(node).parent().unwrap().to_owned();
    let old = folder.with_extension("old");
    fs::rename(&folder, &old).unwrap();
    fs::create_dir(&folder).unwrap();
    for name in BACKUP.into_iter().chain(spared) {
        fs::rename(old.join(name), folder.join(name)).unwrap();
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
fn a_node_that_is_set_up_anew_from_its_backup_has_everything_again() {
    let bench = Bench::new();
    let mut cluster = Cluster::start(4, &[]);
    let bytes = noise(1, 300_000);
    let snapshot = push_durably(&cluster, &bench, &bytes, "durable");
    cluster.kill(0);
    set_up_anew(&cluster, 0, None);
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
fn one_disk_of_the_whole_cluster_gives_everything_back() {
    let bench = Bench::new();
    let mut cluster = Cluster::start(4, &[]);
    let bytes = noise(1, 300_000);
    push_durably(&cluster, &bench, &bytes, "2");
    (0..4).for_each(|node| cluster.kill(node));
    set_up_anew(&cluster, 3, Some("store"));
    cluster.spawn(3);
    let out = bench.path("out");
    let gather = ["gather", "files@latest", "--to", out.to_str().unwrap()];
    cluster.wait("a gathering", || cluster.at(3, &gather));
    assert!(fs::read(out.join("state")).unwrap() == bytes);
}
