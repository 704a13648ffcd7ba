//! Daemons without a VM: files pushed at one node are replicated, and survive the loss of that node.

use std::fs;

use rustix::process::Signal;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::resource_limits::share;
use crate::support::{Bench, noise, patch, snapctl};
use crate::usage::fails;

#[test]
fn files_pushed_at_a_node_that_is_then_lost_are_gathered_at_another() {
    let bench = Bench::new();
    let ram = bench.write("ram", &noise(3, 3 << 20));
    let region = format!("ram={}", ram.display());
    let mut cluster = Cluster::start(4, &[]);
    let push = |cluster: &Cluster, more: &[&str]| {
        let arguments = [&["push", "files", "--region", &region], more].concat();
        let pushed = cluster.wait("a push", || cluster.at(0, &arguments));
        pushed["snapshot"].as_str().unwrap().to_owned()
    };
    let first = push(&cluster, &[]);
    patch(&ram, 1 << 20, &noise(4, 5_000));
    // A node accepts a change list, as a standalone store does.
    let list = format!("ram={}", bench.write("ram.changed", b"1048576 5000").display());
    let newest = push(&cluster, &["--changed", &list, "--since", &first]);
    let durable = |cluster: &Cluster, node: usize| {
        let log = cluster.at(node, &["log", "files"])?;
        let held =
            |snapshot: &&serde_json::Value| snapshot["id"] == newest.as_str() && snapshot["durable"] == true;
        log.as_array()?.iter().find(held).map(drop)
    };
    cluster.wait("durability", || durable(&cluster, 0));
    // The other nodes learn it a little later. Until then they must report "unknown", not "no".
    cluster.wait("a replica to know it", || {
        let log = cluster.at(1, &["log", "files"])?;
        let copy = log.as_array()?.iter().find(|snapshot| snapshot["id"] == newest.as_str())?;
        copy["durable"].as_bool().map(|is_durable| assert!(is_durable, "{copy}"))
    });

    cluster.kill(0);
    for node in 1..4 {
        let out = bench.path(&format!("out{node}"));
        let to = out.to_str().unwrap().to_owned();
        let gather = ["gather", newest.as_str(), "--to", &to];
        cluster.wait("a gather", || cluster.at(node, &gather));
        assert_eq!(fs::read(out.join("ram")).unwrap(), fs::read(&ram).unwrap());
    }

    cluster.spawn(0);
    cluster.wait("the restarted node", || durable(&cluster, 0));
    let verified = cluster.at(0, &["verify"]).unwrap();
    assert_eq!(verified["bad"].as_array().unwrap().len(), 0);
    // A second daemon with the same configuration is refused.
    let second = snapctl().args(["node", "--config"]).arg(cluster.config(0)).output().unwrap();
    assert_eq!(second.status.code(), Some(11), "{}", String::from_utf8_lossy(&second.stderr));
}

/// Regression: a node with a copied configuration and its own store removed the first node's disks.
#[test]
fn a_second_node_with_the_same_run_directory_is_refused() {
    let cluster = Cluster::start(1, &[]);
    cluster.wait("the node", || cluster.status(0));
    let config = fs::read_to_string(cluster.config(0)).unwrap();
    let config = config.replace("store = \"store\"", "store = \"own-store\"");
    let config = config.replace("\"admin.sock\"", "\"own.sock\"");
    let copy = cluster.config(0).with_file_name("copy.toml");
    fs::write(&copy, config).unwrap();
    let second = snapctl().args(["node", "--config"]).arg(copy).output().unwrap();
    let stderr = String::from_utf8_lossy(&second.stderr);
    assert_eq!(second.status.code(), Some(11), "{stderr}");
    assert!(stderr.contains("another node keeps its VMs there"), "{stderr}");
}

/// Regression: SIGHUP, which makes most daemons reload their configuration, silently terminated the node.
#[test]
fn a_node_survives_sighup_and_reports_what_a_restart_would_do() {
    let cluster = Cluster::start(1, &[]);
    cluster.wait("the node", || cluster.status(0));
    let expect_log = |what: &str| {
        cluster.signal(0, Signal::HUP);
        cluster.wait(what, || cluster.log(0).contains(what).then_some(()));
    };
    expect_log("the configuration is unchanged");
    let path = cluster.config(0);
    let config = fs::read_to_string(&path).unwrap();
    fs::write(&path, config.replace("cluster = \"test\"", "cluster = \"other\"")).unwrap();
    expect_log("the configuration has changed");
    fs::write(&path, "no configuration").unwrap();
    expect_log("would fail to restart");
    fs::write(&path, config).unwrap();
    cluster.wait("the node's status after SIGHUP", || cluster.status(0));
}

/// Regression: the message suggested a command that could not fetch the snapshot.
#[test]
fn a_snapshot_held_only_by_a_failed_node_is_reported_as_unavailable() {
    let bench = Bench::new();
    let mut cluster = Cluster::planned(3, &[]);
    // The upload limit keeps the snapshot from being replicated in time.
    share(&cluster, 0, "upload = \"256KiB\"");
    (0..3).for_each(|node| cluster.spawn(node));
    let region = format!("ram={}", bench.write("ram", &noise(5, 24 << 20)).display());
    let pushed = cluster.wait("a push", || cluster.at(0, &["push", "files", "--region", &region]));
    let newest = cluster.wait("the others to learn of the snapshot", || {
        let newest = cluster.status(1)?["keeping"]["newest"].as_array()?.first()?.clone();
        (newest["snapshot"] == pushed["snapshot"]).then_some(newest)
    });
    assert_eq!((&newest["service"], &newest["seq"]), (&"files".into(), &1.into()));
    let pusher = cluster.wait("the node's ID", || cluster.status(0))["id"].clone();
    assert_eq!((&newest["node"], &newest["survives"]), (&pusher, &Value::Null));
    let config = cluster.config(1).display().to_string();
    let log = ["log", "files", "--config", &config];
    let text = fails(&log, 10);
    assert!(text.contains("`snapctl gather files@latest"), "{text}");
    cluster.kill(0);
    let is_missed =
        || fails(&log, 10).contains("currently unavailable: only node-1 had all of the data").then_some(());
    cluster.wait("the loss to be noticed", is_missed);
}
