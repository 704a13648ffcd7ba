//! `snapctl status` reports each problem for as long as it lasts.

use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::command_failover::{example, start};
use crate::support::{Bench, snapctl};

/// Configures a cluster with the service on every node, without starting it.
fn planned(nodes: u8, programs: &Path) -> Cluster {
    let cluster = Cluster::planned(nodes, &[]);
    let mut add = snapctl();
    // `--force` adds the service even if it cannot run.
    add.args(["service", "add", "counter", "--force", "--interval", "250ms", "--forward", "8080:80"]);
    add.args(["--client-addresses=hidden", "--command-dir"]).arg(programs);
    for node in 0..nodes {
        add.arg("--config").arg(cluster.config(node.into()));
    }
    let added = add.output().unwrap();
    assert!(matches!(added.status.code(), Some(0 | 3)), "{}", String::from_utf8_lossy(&added.stderr));
    cluster
}

/// Replaces one of the example's programs with a shell script.
fn replace(programs: &Path, verb: &str, script: &str) -> PathBuf {
    let path = programs.join(verb);
    // A separate process writes the file: if this one forked while it held the file open, executing it would fail.
    let write = "rm -f \"$1\" && printf '#!/bin/sh\\n%s\\n' \"$2\" > \"$1\" && chmod 755 \"$1\"";
    let written = Command::new("sh").args(["-c", write, "sh"]).arg(&path).arg(script).status().unwrap();
    assert!(written.success());
    path
}

/// Waits until a node's status reports a problem that contains this text.
fn wait_for_problem(cluster: &Cluster, node: usize, text: &str) {
    cluster.wait(text, || {
        let status = cluster.status(node)?;
        let problem = &status["services"][0]["problem"];
        let is_it = problem["what"].as_str()?.contains(text) && problem["age_ms"].is_u64();
        is_it.then_some(())
    });
}

fn table(cluster: &Cluster, node: usize) -> String {
    let output = snapctl().args(["status", "--config"]).arg(cluster.config(node)).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn a_missing_majority_and_failing_snapshots_are_reported_until_resolved() {
    let bench = Bench::new();
    let programs = example(&bench);
    let flag = bench.write("fail", b"");
    let real = bench.path("real-snapshot");
    std::fs::rename(programs.join("snapshot"), &real).unwrap();
    let script = format!(
        "[ ! -e {} ] || {{ echo no room for it >&2; exit 4; }}\nexec {}",
        flag.display(),
        real.display()
    );
    replace(&programs, "snapshot", &script);
    let mut cluster = planned(3, &programs);
    cluster.spawn(0);
    wait_for_problem(&cluster, 0, "1 of 3 nodes answer");
    (1..3).for_each(|node| cluster.spawn(node));
    assert_eq!(cluster.server(None), 0);
    wait_for_problem(&cluster, 0, "no room for it");
    assert!(table(&cluster, 0).contains("\n  problem: cannot take a snapshot: "), "{}", table(&cluster, 0));
    let log = std::fs::read_to_string(cluster.config(0).with_file_name("log")).unwrap();
    let warning = log.lines().find(|line| line.contains("no room for it")).unwrap();
    assert!(warning.contains("service") && warning.contains("counter"), "{warning}");
    std::fs::remove_file(flag).unwrap();
    cluster.wait_for_durability(0);
    for node in 0..3 {
        cluster
            .wait("no problem", || cluster.status(node)?["services"][0]["problem"].is_null().then_some(()));
        assert!(!table(&cluster, node).contains("problem:"));
    }
}

#[test]
fn a_failed_start_is_reported_on_both_nodes() {
    let bench = Bench::new();
    let programs = example(&bench);
    replace(&programs, "start", "echo nothing to serve >&2\nexit 3");
    let mut cluster = planned(2, &programs);
    (0..2).for_each(|node| cluster.spawn(node));
    wait_for_problem(&cluster, 0, "nothing to serve");
    wait_for_problem(&cluster, 0, "exit code 3");
    wait_for_problem(&cluster, 1, "no primary: there is no snapshot to restore");
}

#[test]
fn a_node_that_cannot_run_the_service_reports_it() {
    let bench = Bench::new();
    let programs = example(&bench);
    replace(&programs, "check", "echo a part is missing >&2\nexit 1");
    let mut cluster = planned(2, &programs);
    (0..2).for_each(|node| cluster.spawn(node));
    wait_for_problem(&cluster, 0, "does not stand in elections");
    wait_for_problem(&cluster, 1, "a part is missing");
}

/// Regression: nodes without the service cannot vote on it, which looked as if the node were merely waiting.
#[test]
fn a_service_on_too_few_nodes_reports_the_nodes_that_lack_it() {
    let bench = Bench::new();
    let programs = example(&bench);
    let mut cluster = Cluster::planned(3, &[]);
    let mut add = snapctl();
    add.args([
        "service",
        "add",
        "counter",
        "--forward",
        "8080:80",
        "--client-addresses=hidden",
        "--command-dir",
    ])
    .arg(&programs);
    assert!(add.arg("--config").arg(cluster.config(0)).output().unwrap().status.success());
    (0..3).for_each(|node| cluster.spawn(node));
    wait_for_problem(&cluster, 0, "1 of 3 nodes answer");
    cluster.wait("the nodes that lack it", || {
        let status = cluster.status(0)?;
        let what = status["services"][0]["problem"]["what"].as_str()?.to_owned();
        (what.contains("node-2") && what.contains("node-3")).then_some(())
    });
}

/// Regression: status and the metrics kept naming the last primary while the problem said that there was none.
#[test]
fn a_standby_that_reaches_no_other_node_reports_no_primary() {
    let bench = Bench::new();
    let cluster = start(&example(&bench));
    let primary = || Some(cluster.status(3)?["services"][0]["server"].clone());
    let known = cluster.wait("a primary", || primary().filter(|id| !id.is_null()));
    (0..3).for_each(|node| cluster.signal(node, Signal::STOP));
    let service = cluster.wait("a failed election", || {
        let service = cluster.status(3)?["services"][0].clone();
        service["problem"]["what"].as_str()?.starts_with("no primary").then_some(service)
    });
    assert!(service["server"].is_null(), "{service}");
    (0..3).for_each(|node| cluster.signal(node, Signal::CONT));
    cluster.wait("the primary's return", || primary().filter(|id| *id == known));
}
