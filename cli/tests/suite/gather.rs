//! Gathering from peers into a directory: after kills, and when no node has the newest snapshot complete.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::cluster::Cluster;
use crate::resource_limits::share;
use crate::support::{Bench, noise, patch, snapctl};

const MIB: usize = 1 << 20;

fn push(cluster: &Cluster, ram: &Path) -> String {
    let region = format!("ram={}", ram.display());
    let pushed = cluster.wait("a push", || cluster.at(0, &["push", "files", "--region", &region]));
    pushed["snapshot"].as_str().unwrap().to_owned()
}

fn wait_for_copies(cluster: &Cluster, nodes: std::ops::Range<usize>, snapshot: &str) {
    for node in nodes {
        cluster.wait("the copy", || {
            let log = cluster.at(node, &["log", "files"])?;
            log.as_array()?.iter().any(|held| held["id"] == snapshot).then_some(())
        });
    }
}

fn files_in(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files_in(&path) } else { vec![path] }).collect()
}

/// The disk space used by the files in a directory.
fn bytes_in(directory: &Path) -> u64 {
    files_in(directory)
        .iter()
        .filter_map(|path| fs::metadata(path).ok())
        .map(|file| 512 * file.blocks())
        .sum()
}

/// Regression: a partly transferred pack was fetched again in full.
#[test]
fn a_gather_resumes_after_its_node_was_killed() {
    let bench = Bench::new();
    let ram = bench.write("ram", &noise(5, 160 * MIB));
    let mut cluster = Cluster::planned(4, &[]);
    (0..3).for_each(|node| cluster.spawn(node));
    let snapshot = push(&cluster, &ram);
    wait_for_copies(&cluster, 1..3, &snapshot);
    // Otherwise the first node would replicate to the last, leaving nothing to gather.
    cluster.kill(0);
    let out = bench.path("out");
    let gather = ["gather", snapshot.as_str(), "--to", out.to_str().unwrap()];
    let store = cluster.directory().join("node-4/store");
    let incoming = store.join("incoming");
    let mut received = 0;
    while received < 16 << 20 {
        let _ = fs::remove_dir_all(&store);
        cluster.spawn(3);
        cluster.wait("the empty node", || cluster.status(3));
        let mut command = snapctl();
        command.args(gather).arg("--config").arg(cluster.config(3)).stderr(Stdio::null());
        let mut child = command.stdout(Stdio::null()).spawn().unwrap();
        let until = Instant::now() + Duration::from_secs(60);
        while child.try_wait().unwrap().is_none() && Instant::now() < until {
            // Two packs of 16 MiB that arrive side by side reach this sum, however they are staggered.
            if bytes_in(&incoming) > 20 << 20 {
                break;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        cluster.kill(3);
        // A pack that was renamed but not yet journaled is fetched again. It is not counted here.
        received = bytes_in(&incoming);
        assert!(!child.wait().unwrap().success() || received == 0);
    }
    cluster.spawn(3);
    let gathered = cluster.wait("the gather", || cluster.at(3, &gather));
    let number = |name: &str| gathered[name].as_u64().unwrap();
    assert!(number("bytes_resumed") > 0, "{gathered}");
    // The last groups may have been requested from both peers.
    assert!(number("bytes_fetched") < (160 * MIB) as u64 - received + (8 << 20), "{received} of {gathered}");
    assert!(fs::read(out.join("ram")).unwrap() == fs::read(&ram).unwrap());
    assert_eq!(files_in(&incoming), Vec::<PathBuf>::new());
}

#[test]
fn an_interrupted_gather_also_stops_at_the_node() {
    let bench = Bench::new();
    let ram = bench.write("ram", &noise(7, 48 * MIB));
    let mut cluster = Cluster::planned(3, &[]);
    // Without this quota the node would fetch the snapshot as a replica.
    share(&cluster, 2, "storage = \"64B\"");
    // The upload limit makes the gather last for seconds.
    share(&cluster, 1, "upload = \"12MiB\"");
    (0..2).for_each(|node| cluster.spawn(node));
    let snapshot = push(&cluster, &ram);
    wait_for_copies(&cluster, 1..2, &snapshot);
    cluster.kill(0);
    let out = bench.path("out");
    let store = cluster.directory().join("node-3/store");
    let interrupted = (0..20).any(|_| {
        let _ = fs::remove_dir_all(&store);
        cluster.spawn(2);
        cluster.wait("the empty node", || cluster.status(2));
        let mut command = snapctl();
        command.args(["gather", &snapshot, "--to"]).arg(&out).arg("--config").arg(cluster.config(2));
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        while child.try_wait().unwrap().is_none() && bytes_in(&store.join("incoming")) < 4 << 20 {
            std::thread::sleep(Duration::from_millis(2));
        }
        let pid = rustix::process::Pid::from_child(&child);
        let _ = rustix::process::kill_process(pid, rustix::process::Signal::INT);
        let ended = child.wait().unwrap().code() == Some(130);
        if ended {
            // The transfer stops once the node has noticed the interruption.
            std::thread::sleep(Duration::from_millis(500));
            let packs = || bytes_in(&store.join("incoming")) + bytes_in(&store.join("packs"));
            let received = cluster.wait("the transfer to stop", || {
                let before = packs();
                std::thread::sleep(Duration::from_millis(500));
                (packs() == before).then_some(before)
            });
            assert!(received < (48 * MIB) as u64, "the node fetched all {received} bytes");
            assert!(files_in(&out).is_empty(), "nothing is written");
            cluster
                .wait("the gather", || cluster.at(2, &["gather", &snapshot, "--to", out.to_str().unwrap()]));
            assert!(fs::read(out.join("ram")).unwrap() == fs::read(&ram).unwrap());
        }
        cluster.kill(2);
        let _ = fs::remove_dir_all(&out);
        ended
    });
    assert!(interrupted, "every gather finished before it could be interrupted");
}

/// Regression: the gather failed if the newest snapshot was unavailable, although an older one was complete.
#[test]
fn the_newest_complete_snapshot_is_gathered_and_skipped_ones_are_reported() {
    let bench = Bench::new();
    let ram = bench.write("ram", &noise(3, 3 * MIB));
    let mut cluster = Cluster::start(3, &[]);
    let first = push(&cluster, &ram);
    wait_for_copies(&cluster, 1..3, &first);
    let packs = |node: usize| -> BTreeSet<PathBuf> {
        files_in(&cluster.directory().join(format!("node-{}/store/packs", node + 1))).into_iter().collect()
    };
    let before: Vec<_> = (0..3).map(packs).collect();
    let content = fs::read(&ram).unwrap();
    patch(&ram, MIB as u64, &noise(4, 500_000));
    let newest = push(&cluster, &ram);
    wait_for_copies(&cluster, 1..3, &newest);
    let lost: Vec<_> =
        (0..3).flat_map(|node| packs(node).difference(&before[node]).cloned().collect::<Vec<_>>()).collect();
    assert!(lost.len() >= 3);
    (0..3).for_each(|node| cluster.kill(node));
    lost.iter().for_each(|path| fs::remove_file(path).unwrap());
    (0..3).for_each(|node| cluster.spawn(node as u8));
    let out = bench.path("out");
    let gather = ["gather", "files@latest", "--to", out.to_str().unwrap()];
    let reaches =
        |status: &Value| status["peers"].as_array().unwrap().iter().all(|peer| peer["reachable"] == true);
    cluster.wait("the others", || cluster.status(1).filter(reaches));
    let run =
        || snapctl().args(gather).arg("--json").arg("--config").arg(cluster.config(1)).output().unwrap();
    let output = cluster.wait("the gather", || {
        let output = run();
        out.join("ram").exists().then_some(output)
    });
    assert_eq!(output.status.code(), Some(3));
    let gathered: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(gathered["snapshot"], first.as_str());
    assert_eq!(gathered["passed_over"][0]["snapshot"], newest.as_str(), "{gathered}");
    assert!(gathered["passed_over"][0]["reason"].as_str().unwrap().contains("pack"), "{gathered}");
    assert!(fs::read(out.join("ram")).unwrap() == content);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("skipped the newer snapshot") && stderr.contains(&newest), "{stderr}");
    // An explicit ID never falls back to another snapshot.
    assert!(cluster.at(1, &["gather", &newest, "--to", out.to_str().unwrap()]).is_none());
}

#[test]
fn an_empty_node_gathers_the_latest_snapshot_and_reports_progress() {
    let bench = Bench::new();
    let ram = bench.write("ram", &noise(6, 36 * MIB));
    let mut cluster = Cluster::planned(3, &[]);
    // The upload limit leaves time for progress events.
    share(&cluster, 1, "upload = \"12MiB\"");
    (0..2).for_each(|node| cluster.spawn(node));
    let snapshot = push(&cluster, &ram);
    wait_for_copies(&cluster, 1..2, &snapshot);
    cluster.kill(0);
    cluster.spawn(2);
    cluster.wait("a reachable peer", || {
        cluster.status(2).filter(|status| status.to_string().contains("\"reachable\":true"))
    });
    let out = bench.path("out");
    let mut command = snapctl();
    command.args(["gather", "files@latest", "--json", "--events", "--to"]).arg(&out);
    let done = command.arg("--config").arg(cluster.config(2)).output().unwrap();
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    let lines: Vec<Value> = String::from_utf8(done.stdout)
        .unwrap()
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let (result, events) = lines.split_last().unwrap();
    assert_eq!(result["snapshot"], snapshot.as_str());
    assert!(events.len() >= 2, "{events:?}");
    for event in events {
        assert_eq!(event["event"], "progress");
        assert!(event["bytes"].as_u64() <= event["bytes_total"].as_u64(), "{event}");
    }
    assert!(fs::read(out.join("ram")).unwrap() == fs::read(&ram).unwrap());
}
