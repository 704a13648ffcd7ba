//! Limits on the resources that a node shares: each is enforced, and its consequences are reported.

use std::fs;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::cluster::Cluster;
use crate::command_failover::{example, planned};
use crate::support::{Bench, noise, snapctl};

/// Sets a node's `[share]` limits.
pub(crate) fn share(cluster: &Cluster, node: usize, limits: &str) {
    add_table(cluster, node, &format!("[share]\n{limits}"));
}

/// Adds a table to a node's configuration.
pub(crate) fn add_table(cluster: &Cluster, node: usize, text: &str) {
    let path = cluster.config(node);
    // Insert it directly before an existing table, so that it captures no other keys.
    let config = fs::read_to_string(&path).unwrap();
    let table = config.find("\n[scrub]").unwrap();
    fs::write(&path, format!("{}\n{text}\n{}", &config[..table], &config[table..])).unwrap();
}

fn push(cluster: &Cluster, bench: &Bench, bytes: usize) -> String {
    let region = format!("state={}", bench.write("state", &noise(1, bytes)).display());
    let pushed = cluster.wait("a push", || cluster.at(0, &["push", "files", "--region", &region]));
    pushed["snapshot"].as_str().unwrap().to_owned()
}

fn durable(cluster: &Cluster, snapshot: &str) -> Option<()> {
    let log = cluster.at(0, &["log", "files"])?;
    let is = |found: &&Value| found["id"] == snapshot && found["durable"] == true;
    log.as_array()?.iter().find(is).map(drop)
}

fn refusal(cluster: &Cluster, name: &str) -> Option<String> {
    let status = cluster.status(0)?;
    let peer = status["peers"].as_array()?.iter().find(|peer| peer["name"] == name)?.clone();
    peer["refuses"].as_str().map(str::to_owned)
}

#[test]
fn the_storage_limit_is_enforced_and_reported() {
    let bench = Bench::new();
    let mut cluster = Cluster::planned(3, &[]);
    share(&cluster, 2, "storage = \"300KiB\"");
    (0..3).for_each(|node| cluster.spawn(node));
    let snapshot = push(&cluster, &bench, 400_000);
    let reason = cluster.wait("a refusal", || refusal(&cluster, "node-3"));
    assert!(reason.contains("its storage limit is too low"), "{reason}");
    cluster.wait("the replica on the other node", || {
        let log = cluster.at(1, &["log", "files"])?;
        log.as_array()?.iter().any(|found| found["id"] == snapshot.as_str()).then_some(())
    });
    assert_eq!(durable(&cluster, &snapshot), None, "one replica must not count as durable");
    assert_eq!(cluster.at(2, &["log", "files"]), None, "the full node must store nothing");

    cluster.kill(2);
    let config = fs::read_to_string(cluster.config(2)).unwrap();
    fs::write(cluster.config(2), config.replace("300KiB", "3MiB")).unwrap();
    cluster.spawn(2);
    cluster.wait("durability", || durable(&cluster, &snapshot));
    assert_eq!(refusal(&cluster, "node-3"), None);
}

#[test]
fn a_push_waits_for_durability_or_times_out() {
    let bench = Bench::new();
    let mut cluster = Cluster::planned(3, &[]);
    share(&cluster, 2, "storage = \"300KiB\"");
    (0..3).for_each(|node| cluster.spawn(node));
    let push = |seed: u64, bytes: usize, wait: &[&str]| {
        let region = format!("state={}", bench.write("state", &noise(seed, bytes)).display());
        let command = [&["push", "files", "--region", &region], wait].concat();
        snapctl().args(command).arg("--config").arg(cluster.config(0)).output().unwrap()
    };
    cluster.wait("a push", || push(1, 50_000, &["--wait", "durable"]).status.success().then_some(()));
    let one = push(2, 400_000, &["--wait", "0", "--json"]);
    let reported: Value = serde_json::from_slice(&one.stdout).unwrap();
    assert!(one.status.success() && reported["survives"] == 0, "{reported}");
    let late = push(3, 400_000, &["--wait", "1", "--timeout", "2"]);
    let stderr = String::from_utf8_lossy(&late.stderr).into_owned();
    assert_eq!(late.status.code(), Some(3), "{stderr}");
    assert!(
        stderr.contains("survives 0 losses besides this node's after 2 s; the target is 1 loss"),
        "{stderr}"
    );
}

/// Regression: a primary whose snapshots no peer accepted looked healthy, because it took them on time.
#[test]
fn snapshots_that_no_peer_accepts_are_reported_as_a_problem() {
    let bench = Bench::new();
    let mut cluster = planned(&example(&bench));
    (1..4).for_each(|node| share(&cluster, node, "storage = \"64B\""));
    (0..4).for_each(|node| cluster.spawn(node));
    let primary = cluster.server(None);
    let problem = cluster.wait("the problem", || {
        let status = cluster.status(primary)?;
        let what = status["services"][0]["problem"]["what"].as_str()?.to_owned();
        what.contains("no new snapshot has become durable").then_some(what)
    });
    assert!(problem.contains("fewer than 2 other nodes have it"), "{problem}");
    assert!(problem.contains("refuses some replicas: its storage limit is too low"), "{problem}");
}

#[test]
fn the_upload_limit_is_enforced() {
    let bench = Bench::new();
    let mut cluster = Cluster::planned(3, &[]);
    share(&cluster, 0, "upload = \"1MiB\"");
    (0..3).for_each(|node| cluster.spawn(node));
    cluster.wait("the node", || cluster.status(0));
    let begun = Instant::now();
    let snapshot = push(&cluster, &bench, 4 << 20);
    cluster.wait("durability", || durable(&cluster, &snapshot));
    // The primary uploads one copy for both peers, less the first second's burst allowance.
    assert!(begun.elapsed() >= Duration::from_millis(2_900), "{:?}", begun.elapsed());
}

#[test]
fn the_core_limit_is_enforced() {
    let mut cluster = Cluster::planned(1, &[]);
    share(&cluster, 0, "cores = 1");
    cluster.spawn(0);
    let pid = cluster.wait("the node", || cluster.status(0)?["pid"].as_u64());
    for thread in fs::read_dir(format!("/proc/{pid}/task")).unwrap() {
        // The thread may have exited.
        let Ok(status) = fs::read_to_string(thread.unwrap().path().join("status")) else { continue };
        let allowed = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).unwrap().trim();
        assert!(allowed.parse::<u32>().is_ok(), "a thread may use the cores {allowed}");
    }
}

/// Regression: both nodes could assign the same sequence number in one term.
#[test]
fn two_nodes_push_one_service_in_separate_terms() {
    let bench = Bench::new();
    let mut cluster = Cluster::planned(3, &[]);
    (0..3).for_each(|node| cluster.spawn(node));
    let push = |cluster: &Cluster, node: usize, seed: u64| {
        let region = format!("state={}", bench.write("state", &noise(seed, 300_000)).display());
        let pushed = cluster.wait("a push", || cluster.at(node, &["push", "files", "--region", &region]));
        pushed["snapshot"].as_str().unwrap().to_owned()
    };
    let entry = |cluster: &Cluster, node: usize, snapshot: &str| {
        let log = cluster.at(node, &["log", "files"])?;
        log.as_array()?.iter().find(|found| found["id"] == snapshot).cloned()
    };
    let is_durable = |cluster: &Cluster, node: usize, snapshot: &str| {
        entry(cluster, node, snapshot).filter(|found| found["durable"] == true)
    };
    let first = push(&cluster, 0, 1);
    cluster.wait("durability", || is_durable(&cluster, 0, &first));
    cluster.wait("the first snapshot on the other node", || entry(&cluster, 1, &first));
    let second = push(&cluster, 1, 2);
    let second = cluster.wait("durability there", || is_durable(&cluster, 1, &second));
    let first = entry(&cluster, 1, &first).unwrap();
    assert_ne!(first["term"], second["term"]);
    assert_eq!(second["seq"].as_u64(), first["seq"].as_u64().map(|seq| seq + 1));
    let third = push(&cluster, 1, 3);
    let third = cluster.wait("durability of the next", || is_durable(&cluster, 1, &third));
    assert_eq!(third["term"], second["term"], "the node must continue in its own term");
}
