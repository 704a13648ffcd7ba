//! Handover: a primary that shuts down cleanly, or is asked to move, loses no acknowledged write.

use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::command_failover::{before_snapshots, count_durably, example, start};
use crate::support::{Bench, snapctl};

const RESTORE_EXCEPT_ON_NODE_4: &str = r#"#!/bin/sh
case $SUSTAIN_STATE in */node-4/*) exit 1 ;; esac
exec tar -C "$SUSTAIN_STATE" -xf "$SUSTAIN_SNAPSHOT/state"
"#;

const RESTORE_THAT_FAILS_SLOWLY_ON_NODE_2: &str = r#"#!/bin/sh
case $SUSTAIN_STATE in */node-2/*) sleep 10; exit 1 ;; esac
exec tar -C "$SUSTAIN_STATE" -xf "$SUSTAIN_SNAPSHOT/state"
"#;

/// Waits for a signalled node to exit, and returns its exit code.
fn exit_code(cluster: &mut Cluster, node: usize) -> Option<i32> {
    let mut process = cluster.nodes[node].take().unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    while process.try_wait().unwrap().is_none() {
        assert!(Instant::now() < deadline, "the node did not exit\n{}", cluster.log(node));
        std::thread::sleep(Duration::from_millis(10));
    }
    process.wait().unwrap().code()
}

/// Regression: the service was killed when its last snapshot was a second old, and later writes were lost.
#[test]
fn a_stopped_primary_hands_over_all_writes() {
    let bench = Bench::new();
    let mut cluster = start(&example(&bench));
    let first = cluster.server(None);
    let (_, id) = count_durably(&cluster, first);
    // Hand over twice, so that the second primary is itself a restored one.
    let mut primary = first;
    for asked in [2, 3] {
        // A new primary calls no snapshot durable until its first poll of the peers, even if they have stored it.
        cluster.wait_for_durability(primary);
        let (before, _) = cluster.wait("a count", || cluster.ask(asked, "/count"));
        cluster.signal(primary, Signal::TERM);
        assert_eq!(exit_code(&mut cluster, primary), Some(0));
        let (counted, same) = cluster.wait("a response", || cluster.ask(asked, "/count"));
        assert_eq!((counted, &same), (before + 1, &id), "{}", cluster.log(primary));
        let log = cluster.log(primary);
        assert!(log.contains("handed over without loss at snapshot"), "{log}");
        primary = cluster.server(Some(primary));
    }
}

/// No node is left to take over. The final state is in the stores, and the next start resumes from it.
#[test]
fn a_cleanly_stopped_cluster_resumes_with_all_writes() {
    let bench = Bench::new();
    let mut cluster = start(&example(&bench));
    let primary = cluster.server(None);
    count_durably(&cluster, primary);
    let (before, id) = cluster.wait("a count", || cluster.ask(3, "/count"));
    (0..4).for_each(|node| cluster.signal(node, Signal::TERM));
    for node in 0..4 {
        assert_eq!(exit_code(&mut cluster, node), Some(0));
    }
    (0..4).for_each(|node| cluster.spawn(node));
    // An increment that timed out during the start could still be applied, so wait with reads.
    cluster.wait("the service", || cluster.ask(3, "/peek"));
    let counted = cluster.wait("a response", || cluster.ask(3, "/count"));
    assert_eq!(counted, (before + 1, id));
}

/// Regression: the command waited for its whole timeout, and then said that the target did not run the service yet.
#[test]
fn a_move_names_the_node_that_took_over_when_its_target_fails() {
    let bench = Bench::new();
    let programs = example(&bench);
    std::fs::write(programs.join("restore"), RESTORE_EXCEPT_ON_NODE_4).unwrap();
    let cluster = start(&programs);
    let (counted, id) = count_durably(&cluster, cluster.server(None));
    let mut command = snapctl();
    let output =
        command.args(["move", "counter", "node-4", "--config"]).arg(cluster.config(1)).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(3), "{stderr}");
    let primary = cluster.server(None) + 1;
    let expected = format!("node-4 could not take over, so counter runs on node-{primary}");
    assert!(stderr.contains(&expected), "{stderr}\n{}", cluster.logs());
    let (restored, same) = cluster.wait("a response", || cluster.ask(2, "/peek"));
    assert!(restored >= counted && same == id, "{restored} {same}");
}

/// A third node moves the service to the node with the lowest priority. Then the service moves back.
#[test]
fn a_service_moves_to_the_requested_node() {
    let bench = Bench::new();
    let cluster = start(&example(&bench));
    let first = cluster.server(None);
    let (_, id) = count_durably(&cluster, first);
    let mut before = cluster.wait("a count", || cluster.ask(1, "/count")).0;
    for (at, to) in [(1, 3), (2, 0), (0, 0)] {
        let name = format!("node-{}", to + 1);
        let moved = cluster.at(at, &["move", "counter", &name]).unwrap();
        assert_eq!(moved["to"], name);
        assert_eq!(cluster.server(None), to, "{moved}");
        let (counted, same) = cluster.wait("a response", || cluster.ask(2, "/count"));
        assert_eq!((counted, &same), (before + 1, &id), "{}", cluster.log(first));
        before = counted;
    }
    let refused = |node: &str| {
        let mut command = snapctl();
        let command = command.args(["move", "counter", node, "--config"]).arg(cluster.config(1));
        let output = command.output().unwrap();
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (code, stderr) = refused("nobody");
    assert!(code == Some(10) && stderr.contains("nobody is not a member"), "{stderr}");
    cluster.signal(2, Signal::STOP);
    let (code, stderr) = refused("node-3");
    assert!(code == Some(11) || code == Some(12), "{stderr}");
    assert!(
        stderr.contains("stays on node-1") || stderr.contains("cannot move counter from node-1"),
        "{stderr}"
    );
    cluster.signal(2, Signal::CONT);
}

fn start_without_periodic_snapshots(programs: &Path) -> Cluster {
    let mut cluster = Cluster::planned(3, &[]);
    for node in 0..3 {
        cluster.allow(node.into(), &["command-driver"]);
        cluster.spawn(node);
    }
    cluster.create_example(0, "counter", programs, &["--interval", "1h"]);
    cluster
}

/// Regression: the repetition of a command that had timed out was refused, although its move was under way.
#[test]
fn a_repeated_move_waits_for_the_one_in_progress() {
    let bench = Bench::new();
    let programs = example(&bench);
    let hold = programs.join("hold");
    before_snapshots(&programs, &format!("while [ -e '{}' ]; do sleep 0.05; done", hold.display()));
    let cluster = start_without_periodic_snapshots(&programs);
    let move_briefly =
        |at, to| cluster.try_at(at, &["move", "counter", to, "--timeout", "1s"]).unwrap_err().to_string();

    std::fs::write(&hold, "").unwrap();
    for at in [0, 0, 1] {
        let timeout = move_briefly(at, "node-2");
        assert!(timeout.contains("node-2 is not running counter yet"), "{timeout}");
    }
    let back = move_briefly(0, "node-1");
    assert!(back.contains("counter is still changing its primary"), "{back}");
    let refusal = move_briefly(0, "node-3");
    assert!(refusal.contains("a handover is already in progress"), "{refusal}");
    std::fs::remove_file(&hold).unwrap();
    cluster.wait("the move", || {
        (cluster.admin(1, "/v1/status").ok()?["services"][0]["role"] == "server").then_some(())
    });
}

/// Regression: the command took the target's claim for its success.
#[test]
fn a_move_that_is_repeated_during_the_restore_reports_its_failure() {
    let bench = Bench::new();
    let programs = example(&bench);
    std::fs::write(programs.join("restore"), RESTORE_THAT_FAILS_SLOWLY_ON_NODE_2).unwrap();
    let cluster = start_without_periodic_snapshots(&programs);
    cluster.try_at(0, &["move", "counter", "node-2", "--timeout", "1s"]).unwrap_err();
    let status = |node| cluster.admin(node, "/v1/status").unwrap();
    let target = status(1)["id"].clone();
    cluster.wait("the target's claim", || (status(2)["services"][0]["server"] == target).then_some(()));
    let error = cluster.try_at(2, &["move", "counter", "node-2"]).unwrap_err().to_string();
    assert!(error.contains("counter runs on node-"), "{error}");
}

/// Regression: the target of a failed move stayed preferred, and could win against the target of the next one.
#[test]
fn a_move_reaches_its_target_after_a_failed_move_to_another_node() {
    let bench = Bench::new();
    let programs = example(&bench);
    let fault = programs.join("fault");
    before_snapshots(&programs, &format!("[ ! -e '{}' ] || exit 1", fault.display()));
    let cluster = start_without_periodic_snapshots(&programs);
    let status = || cluster.admin(0, "/v1/status").unwrap()["services"][0].clone();
    // The greater ID would break the tie, so that node is the first target.
    let mut standbys = status()["standbys"].as_array().unwrap().clone();
    standbys.sort_by_key(|standby| standby["id"].to_string());
    let first = standbys[1]["node"].as_str().unwrap();
    let second = standbys[0]["node"].as_str().unwrap();

    std::fs::write(&fault, "").unwrap();
    let error = cluster.try_at(0, &["move", "counter", first, "--timeout", "90s"]).unwrap_err().to_string();
    assert!(error.contains("node-1 has cancelled the move"), "{error}");
    std::fs::remove_file(&fault).unwrap();
    cluster.wait("another snapshot", || status()["problem"].is_null().then_some(()));
    assert_eq!(cluster.try_at(0, &["move", "counter", second]).unwrap()["to"], second);
}
