//! `snapctl upgrade`, on stores and clusters of this build and of a released `snapctl`.
//!
//! `make test-upgrade` runs the ignored tests for each release that has only store format 1.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;

use serde_json::{Value, json};
use sustain_store::{Store, StoreFormat, StoreOptions};

use crate::cluster::Cluster;
use crate::command_failover::example;
use crate::membership::{join, wait_until_healthy};
use crate::support::{Bench, PROGRAM, files_below, noise, patch, run_of};
use crate::upgrade::released_snapctl;

const STATE_BYTES: usize = 2 << 20;

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Runs a command on the bench's store with a given `snapctl`.
fn run_with(program: &Path, bench: &Bench, arguments: &[&str]) -> Output {
    run_of(program).arg("--store").arg(bench.store()).arg("--json").args(arguments).output().unwrap()
}

/// Changes the file `state`, and returns the argument that pushes it and its contents.
fn next_state(bench: &Bench, number: u64) -> (String, Vec<u8>) {
    let path = bench.path("state");
    if number == 0 {
        bench.write("state", &noise(1, STATE_BYTES));
    }
    patch(&path, number * 70_000, &noise(number + 2, 5_000));
    (format!("state={}", path.display()), fs::read(path).unwrap())
}

/// Pushes four snapshots with a given `snapctl`. It rebases after the second and pins the third. Returns the last
/// three.
fn fill(program: &Path, bench: &Bench) -> Vec<(String, Vec<u8>)> {
    let run = |arguments: &[&str]| {
        let output = run_with(program, bench, arguments);
        assert!(output.status.success(), "{}", stderr(&output));
        serde_json::from_slice::<Value>(&output.stdout).unwrap()
    };
    let mut pushed = Vec::new();
    for number in 0..4 {
        let (region, bytes) = next_state(bench, number);
        pushed.push((
            run(&["push", "mail", "--region", &region])["snapshot"].as_str().unwrap().to_owned(),
            bytes,
        ));
        match number {
            1 => drop(run(&["rebase", "mail"])),
            2 => drop(run(&["pin", "mail@latest", "--name", "kept"])),
            _ => {}
        }
    }
    pushed.split_off(1)
}

fn assert_restores(bench: &Bench, pushed: &[(String, Vec<u8>)]) {
    for (snapshot, bytes) in pushed {
        let out = bench.gather(snapshot, "out");
        assert!(fs::read(out.join("state")).unwrap() == *bytes, "{snapshot}");
        fs::remove_dir_all(out).unwrap();
    }
    assert_eq!(bench.json(&["verify"])["bad"], json!([]));
}

fn pack_bytes(store: &Path) -> u64 {
    files_below(&store.join("packs")).iter().map(|pack| pack.metadata().unwrap().len()).sum()
}

/// Upgrades the bench's store, which [`fill`] has filled in format 1.
fn upgrade_store(bench: &Bench, pushed: &[(String, Vec<u8>)]) {
    let unconfirmed = bench.run(&["upgrade"]);
    assert_eq!(unconfirmed.status.code(), Some(2));
    assert!(stderr(&unconfirmed).contains("--yes"), "{}", stderr(&unconfirmed));
    let (preview, before) = (bench.json(&["upgrade", "--dry-run"]), pack_bytes(&bench.store()));
    assert_eq!((&preview["format"], &preview["services"][0]["format"]), (&json!(1), &json!(1)));
    let done = bench.json(&["upgrade", "--yes"]);
    assert_eq!([&done["format_before"], &done["format"], &done["services"][0]["format"]], [1, 2, 2]);
    assert!(pack_bytes(&bench.store()) < before + STATE_BYTES as u64 / 10, "the data was rewritten");
    assert_restores(bench, pushed);
    // Nothing is left to confirm or to do.
    assert_eq!(bench.json(&["upgrade"])["services"][0]["base"], Value::Null);
    bench.json(&["push", "mail", "--region", &next_state(bench, 5).0]);
    bench.json(&["rebase", "mail"]);
    let pinned = bench.json(&["pins"])[0]["snapshot"].as_str().unwrap().to_owned();
    assert_restores(bench, &[(pinned, pushed[1].1.clone())]);
}

#[test]
fn a_store_is_upgraded_only_with_confirmation() {
    let bench = Bench::new();
    let options = StoreOptions { create: true, ..StoreOptions::default() };
    drop(Store::open_as(&bench.store(), options, StoreFormat::V1).unwrap());
    upgrade_store(&bench, &fill(PROGRAM.as_ref(), &bench));
}

fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    files_below(directory).into_iter().map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

#[test]
#[ignore = "needs the released snapctl; make test-upgrade runs it"]
fn a_store_of_the_release_stays_usable_by_it_until_it_is_upgraded() {
    let (old, bench) = (released_snapctl(), Bench::new());
    let mut pushed = fill(&old, &bench);
    let (region, bytes) = next_state(&bench, 4);
    let snapshot =
        bench.json(&["push", "mail", "--region", &region])["snapshot"].as_str().unwrap().to_owned();
    pushed.push((snapshot, bytes));
    let verified = run_with(&old, &bench, &["verify"]);
    assert!(verified.status.success() && verified.stderr.is_empty(), "{}", stderr(&verified));
    upgrade_store(&bench, &pushed);
}

#[test]
#[ignore = "needs the released snapctl; make test-upgrade runs it"]
fn the_release_refuses_a_format_2_store_without_damaging_it() {
    let (old, bench) = (released_snapctl(), Bench::new());
    let pushed = fill(PROGRAM.as_ref(), &bench);
    let (region, before) = (next_state(&bench, 4).0, contents(&bench.store()));
    let commands = [&["log", "mail"][..], &["verify"], &["gc"], &["rebase", "mail"]];
    for command in commands.into_iter().chain([&["push", "mail", "--region", &region][..]]) {
        let output = run_with(&old, &bench, command);
        let text = stderr(&output) + &String::from_utf8_lossy(&output.stdout);
        assert!(output.status.code() == Some(13) && text.contains("version"), "{command:?}: {text}");
        assert!(contents(&bench.store()) == before, "{command:?} changed the store");
    }
    // The release's hint is to move the file away. It then finds only manifests that it cannot read.
    fs::remove_file(bench.store().join("key")).unwrap();
    commands.into_iter().for_each(|command| drop(run_with(&old, &bench, command)));
    assert_restores(&bench, &pushed[1..]);
    assert_eq!(fs::read(bench.store().join("key")).unwrap(), before[&bench.store().join("key")]);
}

/// The report of an upgrade that a member keeps from completing.
pub(crate) fn incomplete_upgrade(cluster: &Cluster, node: usize) -> Value {
    let output = run_of(PROGRAM.as_ref())
        .args(["upgrade", "--yes", "--json", "--config"])
        .arg(cluster.config(node))
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(3), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Makes a node like one whose configuration was written by hand.
fn remove_record(cluster: &Cluster, node: usize) {
    fs::remove_file(cluster.config(node).with_file_name("node.format")).unwrap();
}

fn is_marked_new(cluster: &Cluster, node: usize) -> bool {
    cluster.config(node).with_file_name("store").join("new").exists()
}

fn assert_gathers(cluster: &Cluster, node: usize, (snapshot, bytes): &(String, Vec<u8>)) {
    let to = tempfile::tempdir().unwrap();
    cluster.wait("a gather", || cluster.at(node, &["gather", snapshot, "--to", to.path().to_str().unwrap()]));
    assert!(fs::read(to.path().join("state")).unwrap() == *bytes, "{snapshot} at node-{}", node + 1);
}

fn push_at(cluster: &Cluster, bench: &Bench, number: u64) -> (String, Vec<u8>) {
    let (region, bytes) = next_state(bench, number);
    let pushed = cluster.wait("a push", || cluster.at(0, &["push", "files", "--region", &region]));
    (pushed["snapshot"].as_str().unwrap().to_owned(), bytes)
}

#[test]
fn nodes_upgrade_stores_of_format_1_when_they_start() {
    let (bench, mut cluster) = (Bench::new(), Cluster::planned(3, &[]));
    // The nodes of the first release have stores, but no records.
    for node in 0..3 {
        remove_record(&cluster, node);
        let options = StoreOptions { create: true, ..StoreOptions::default() };
        Store::open_as(&cluster.config(node).with_file_name("store"), options, StoreFormat::V1).unwrap();
        cluster.spawn(node as u8);
    }
    wait_until_healthy(&cluster, &[0, 1, 2]);
    let pushed = push_at(&cluster, &bench, 0);
    for node in 0..3 {
        assert_eq!(cluster.status(node).unwrap()["store_format"], 2);
        assert_gathers(&cluster, node, &pushed);
        assert!(!has_lost_chunks(&cluster, node));
    }
}

fn has_lost_chunks(cluster: &Cluster, node: usize) -> bool {
    cluster.config(node).with_file_name("store").join("capability-lost-chunks").exists()
}

fn wait_for_lost_chunks(cluster: &Cluster, node: usize) {
    cluster.wait("the capability", || has_lost_chunks(cluster, node).then_some(()));
}

#[test]
fn a_new_cluster_has_every_capability() {
    wait_for_lost_chunks(&Cluster::start(1, &[]), 0);
}

#[test]
fn an_existing_cluster_gets_a_capability_only_with_consent_and_with_all_members() {
    let mut cluster = Cluster::planned(3, &[]);
    for node in 0..3 {
        fs::write(cluster.config(node).with_file_name("node.format"), "format = \"V2\"\ncapable = []\n")
            .unwrap();
    }
    (0..2).for_each(|node| cluster.spawn(node));
    let lacks_one = |report: &Value| {
        report["disabled"] == json!({ "cluster-settings": ["node-3"], "lost-chunks": ["node-3"] })
    };
    cluster.wait("the report", || cluster.at(0, &["upgrade", "--dry-run"]).filter(lacks_one));
    assert!(lacks_one(&incomplete_upgrade(&cluster, 0)));
    let refusal = cluster.try_at(0, &["time-zone", "Europe/Rome"]).unwrap_err().to_string();
    assert!(refusal.contains("snapctl upgrade"), "{refusal}");
    cluster.spawn(2);
    wait_until_healthy(&cluster, &[0, 1, 2]);
    assert_eq!(
        cluster.try_at(0, &["upgrade"]).unwrap()["disabled"],
        json!({ "cluster-settings": [], "lost-chunks": [] })
    );
    assert_eq!(cluster.try_at(0, &["upgrade", "--yes"]).unwrap()["disabled"], json!({}));
    join(&mut cluster, 0, &[]);
    (0..4).for_each(|node| wait_for_lost_chunks(&cluster, node));
}

#[test]
fn a_cluster_configured_by_hand_has_every_capability_once_all_its_nodes_have_started() {
    let mut cluster = Cluster::planned(3, &[]);
    (0..3).for_each(|node| remove_record(&cluster, node));
    (0..2).for_each(|node| cluster.spawn(node));
    cluster.wait("an exchange", || {
        cluster.at(0, &["upgrade", "--dry-run"]).filter(|it| it["nodes"][0]["format"] == 2)
    });
    // The third node may yet turn out to run an older release. A restart does not end the wait.
    cluster.kill(0);
    cluster.spawn(0);
    cluster.wait("the status", || cluster.status(0));
    assert!((0..2).all(|node| is_marked_new(&cluster, node) && !has_lost_chunks(&cluster, node)));
    cluster.spawn(2);
    for node in 0..3 {
        wait_for_lost_chunks(&cluster, node);
        cluster.wait("the mark's removal", || (!is_marked_new(&cluster, node)).then_some(()));
    }
}

/// `status --check` passed on a node that had just started, so a rolling upgrade stopped the next one too soon.
#[test]
fn a_starting_node_reports_the_services_that_it_has_not_started() {
    let bench = Bench::new();
    let mut cluster = Cluster::planned(2, &[]);
    cluster.allow(0, &["command-driver"]);
    (0..2).for_each(|node| cluster.spawn(node));
    cluster.create_example(0, "counter", &example(&bench), &["--no-wait"]);
    (0..2).for_each(|node| cluster.kill(node));
    // The node waits some seconds for the definitions of the absent one.
    cluster.spawn(0);
    let status = cluster.wait("the status", || cluster.status(0));
    assert!(status["problems"].to_string().contains("counter: "), "{status}");
}
