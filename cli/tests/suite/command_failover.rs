//! End-to-end failover with the command driver: a process is added to four nodes, killed with its node, and restored
//! with its state on another node.

use std::path::{Path, PathBuf};
use std::process::Command;

use sustain_testkit::example::copy_example;

use crate::cluster::Cluster;
use crate::resource_limits::add_table;
use crate::support::{Bench, PROGRAM, files_below, processes_with, run_of, snapctl};

/// Installs the programs of `testdata/command-example`.
pub(crate) fn example(bench: &Bench) -> PathBuf {
    let directory = bench.path("programs");
    copy_example(env!("CARGO_TARGET_TMPDIR"), &directory);
    directory
}

/// Makes the example service run a shell command at the beginning of each snapshot.
pub(crate) fn before_snapshots(programs: &Path, command: &str) {
    let snapshot = programs.join("snapshot");
    let text = std::fs::read_to_string(&snapshot).unwrap();
    let (first_line, rest) = text.split_once('\n').unwrap();
    std::fs::write(&snapshot, format!("{first_line}\n{command}\n{rest}")).unwrap();
}

/// Starts four nodes that run the example.
pub(crate) fn start(programs: &Path) -> Cluster {
    let mut cluster = planned(programs);
    (0..4).for_each(|node| cluster.spawn(node));
    cluster
}

/// Configures four nodes with the example, without starting them.
pub(crate) fn planned(programs: &Path) -> Cluster {
    planned_with(PROGRAM.as_ref(), programs, &[])
}

/// Like [`planned`], with a given `snapctl` and extra options for `service add`.
pub(crate) fn planned_with(program: &Path, programs: &Path, options: &[&str]) -> Cluster {
    let cluster = Cluster::planned_with(program, &std::env::temp_dir(), 4, &[]);
    add_to(&cluster, program, programs, options);
    cluster
}

/// Adds the example to all nodes of a cluster.
pub(crate) fn add_to(cluster: &Cluster, program: &Path, programs: &Path, options: &[&str]) {
    let mut add = run_of(program);
    add.args(["--json", "service", "add", "counter", "--interval", "250ms", "--forward", "8080:80"]);
    add.arg("--command-dir").arg(programs).args(options);
    // The first release lacks the option, and no release needs it.
    if program == Path::new(PROGRAM) {
        add.arg("--client-addresses=hidden");
    }
    for node in 0..cluster.nodes.len() {
        add.arg("--config").arg(cluster.config(node));
    }
    let added = add.output().unwrap();
    assert!(added.status.success(), "{}", String::from_utf8_lossy(&added.stderr));
    let value: serde_json::Value = serde_json::from_slice(&added.stdout).unwrap();
    assert_eq!(value["other_nodes"], serde_json::json!([]));
}

/// Increments the counter and waits until that is durable. Returns the count and the boot ID.
pub(crate) fn count_durably(cluster: &Cluster, primary: usize) -> (u64, String) {
    let (_, id) = cluster.wait("the first response", || cluster.ask(3, "/count"));
    let mut counted = 0;
    for _ in 0..20 {
        counted = cluster.wait("a count", || cluster.ask(3, "/count")).0;
    }
    cluster.wait_for_durability(primary);
    (counted, id)
}

/// Regression: one of the two durable copies was corrupt, and both the successor and the next standby gave up.
#[test]
fn a_successor_repairs_its_damaged_packs_from_peers() {
    let bench = Bench::new();
    let mut cluster = start(&example(&bench));
    let primary = cluster.server(None);
    let (counted, id) = count_durably(&cluster, primary);
    let store = cluster.config(1).with_file_name("store");
    let packs: Vec<PathBuf> =
        files_below(&store).into_iter().filter(|path| path.extension() == Some("pack".as_ref())).collect();
    assert!(!packs.is_empty());
    for pack in &packs {
        let mut bytes = std::fs::read(pack).unwrap();
        bytes.iter_mut().for_each(|byte| *byte ^= 0x55);
        std::fs::write(pack, bytes).unwrap();
    }
    cluster.kill(primary);
    assert_eq!(cluster.server(Some(primary)), 1, "the standby with the highest priority must take over");
    let (restored, same) = cluster.wait("a response after the failover", || cluster.ask(3, "/peek"));
    assert_eq!(same, id, "the service was restarted, not restored");
    assert!(restored >= counted, "{counted} was durable, but {restored} was restored");
    let log = std::fs::read_to_string(cluster.config(1).with_file_name("log")).unwrap();
    assert!(log.contains("packs are missing or damaged"), "no repair was needed: {log}");
}

#[test]
fn a_plain_process_survives_the_loss_of_its_node() {
    let bench = Bench::new();
    let programs = example(&bench);
    let mut cluster = start(&programs);
    let primary = cluster.server(None);
    assert_eq!(primary, 0, "the first configured node must be the first primary");
    let (counted, id) = count_durably(&cluster, primary);
    let refused =
        snapctl().args(["service", "rm", "counter", "--config"]).arg(cluster.config(primary)).output();
    let refused = refused.unwrap();
    assert_eq!(refused.status.code(), Some(11), "{}", String::from_utf8_lossy(&refused.stderr));
    // The primary rebases a running service itself, and the refusal must not call the process a VM.
    let mut rebase = snapctl();
    let rebase =
        rebase.args(["rebase", "counter", "--config"]).arg(cluster.config(primary)).output().unwrap();
    let stderr = String::from_utf8_lossy(&rebase.stderr).into_owned();
    assert!(
        rebase.status.code() == Some(2) && stderr.contains("its primary rebases it automatically"),
        "{stderr}"
    );
    assert!(stderr.contains("hint: `rebase-after`") && !stderr.contains("VM"), "{stderr}");
    let listed = cluster.at(primary, &["service", "ls"]).unwrap();
    assert_eq!((&listed[0]["role"], &listed[0]["driver"]), (&"server".into(), &"command".into()));
    // Regression: a standby marked as durable only the snapshots that a heartbeat happened to name.
    let marked = |node: usize| {
        let log = cluster.at(node, &["log", "counter"])?;
        let first = log.as_array()?.iter().position(|snapshot| snapshot["durable"] == false);
        let durable = &log.as_array()?[..first.unwrap_or(log.as_array()?.len())];
        // The newest snapshots may still be replicating.
        (durable.len() + 3 >= log.as_array()?.len() && durable.len() >= 5).then_some(())
    };
    (0..4).for_each(|node| cluster.wait("durable marks without gaps", || marked(node)));
    let checked = cluster.at(primary, &["service", "check"]).unwrap();
    assert_eq!(checked[0]["ports"][0]["state"], "served by the running node");

    cluster.kill(primary);
    let successor = cluster.server(Some(primary));
    assert_eq!(successor, 1, "the standby with the highest priority must take over");
    let (restored, same) = cluster.wait("a response after the failover", || cluster.ask(3, "/peek"));
    assert_eq!(same, id, "the service was restarted, not restored");
    assert!(restored >= counted, "{counted} was durable, but {restored} was restored");
    cluster.wait("a further increment", || cluster.ask(2, "/count").filter(|(count, _)| *count > restored));
    let server_program = programs.join("server");
    // The killed node's process died with it, so only one remains.
    cluster.wait("one process", || {
        (processes_with(&format!("{}\0127", server_program.display())).len() == 1).then_some(())
    });

    // If only the process dies, the same node restores it.
    let pid = |cluster: &Cluster| cluster.status(successor)?["services"][0]["vm_pid"].as_u64();
    let first = cluster.wait("the process", || pid(&cluster));
    // Wait for a durable snapshot of this term. Otherwise the failure would be attributed to the previous term's
    // snapshot.
    cluster.wait_for_durability(successor);
    assert!(Command::new("kill").args(["-KILL", &first.to_string()]).status().unwrap().success());
    cluster.wait("another process", || pid(&cluster).filter(|pid| *pid != first));
    assert_eq!(cluster.wait("a response after the restore", || cluster.ask(3, "/peek")).1, id);
    assert_eq!(cluster.server(None), successor);

    // The restarted node becomes a standby and forwards its clients.
    cluster.spawn(0);
    let new_primary = cluster.status(successor).unwrap()["id"].clone();
    cluster.wait("the restarted node to become a standby", || {
        let service = &cluster.status(0)?["services"][0];
        (service["server"] == new_primary && service["role"] == "candidate").then_some(())
    });
    assert_eq!(cluster.wait("a response through the restarted node", || cluster.ask(0, "/peek")).1, id);
}

/// Wraps the example's `snapshot`. On request it writes garbage, and then fails until a restore succeeds.
const CORRUPTING_SNAPSHOT: &str = r#"#!/bin/sh
set -eu
here=$(dirname "$0")
[ ! -e "$here/spoilt" ] || { echo "nothing more is taken" >&2; exit 1; }
[ -e "$here/spoil" ] || exec "$here/snapshot-well"
echo garbage > "$SUSTAIN_SNAPSHOT/state"
mv "$here/spoil" "$here/spoilt"
"#;

/// Fails on garbage, as tar does.
const CHECKING_RESTORE: &str = r#"#!/bin/sh
set -eu
here=$(dirname "$0")
tar -C "$SUSTAIN_STATE" -xf "$SUSTAIN_SNAPSHOT/state" || { echo "this is no state" >&2; exit 1; }
rm -f "$here/spoilt"
"#;

/// Regression: the newest snapshot was garbage, and the service stayed down although hundreds of good ones existed.
#[test]
fn an_unrestorable_snapshot_is_skipped_for_the_previous_one() {
    let bench = Bench::new();
    let programs = example(&bench);
    std::fs::rename(programs.join("snapshot"), programs.join("snapshot-well")).unwrap();
    // Overwriting an existing program keeps it executable.
    std::fs::copy(programs.join("stop"), programs.join("snapshot")).unwrap();
    std::fs::write(programs.join("snapshot"), CORRUPTING_SNAPSHOT).unwrap();
    std::fs::write(programs.join("restore"), CHECKING_RESTORE).unwrap();
    let mut cluster = planned(&programs);
    for node in 0..4 {
        // After all nodes have failed, none stands for election until its penalty ends, by default after 30 s.
        add_table(&cluster, node, "[timing]\npenalty-ms = 8000");
        cluster.spawn(node as u8);
    }
    let primary = cluster.server(None);
    let (counted, id) = count_durably(&cluster, primary);

    std::fs::write(programs.join("spoil"), "").unwrap();
    let refused = || cluster.log(primary).contains("nothing more is taken").then_some(());
    cluster.wait("the snapshot after the garbage to fail", refused);
    let service = |node: usize| Some(cluster.status(node)?["services"][0].clone());
    let garbage = cluster.wait("durable garbage", || {
        let (durable, running) =
            (service(primary)?["durable_seq"].clone(), service(primary)?["running_seq"].clone());
        (durable == running).then_some(durable)
    });
    let pid = cluster.wait("the process", || service(primary)?["vm_pid"].as_u64());
    assert!(Command::new("kill").args(["-KILL", &pid.to_string()]).status().unwrap().success());

    let (restored, same) = cluster.wait("a response after the restore", || cluster.ask(3, "/peek"));
    assert_eq!(same, id, "the service was restarted, not restored");
    assert!(restored >= counted, "{counted} was durable, but {restored} was restored");
    let logs: Vec<_> = (0..4).map(|node| cluster.log(node)).collect();
    let tries = logs.iter().filter(|log| log.contains("this is no state")).count();
    assert_eq!(tries, 4, "every node must try the snapshot");
    let reports_skip =
        |log: &&String| log.contains(&format!("snapshot {garbage} (")) && log.contains("is skipped");
    assert_eq!(
        logs.iter().filter(reports_skip).count(),
        1,
        "the new primary must report the skipped snapshot"
    );
}
