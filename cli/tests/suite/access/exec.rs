//! `snapctl exec` with the command driver.

use std::fs;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::{Watched, assert_fails, at, remove_secret, succeeds, text, with_input};
use crate::cluster::Cluster;
use crate::command_failover::{example, planned};
use crate::support::{Bench, noise};

/// The node without a key.
const HOLDER: usize = 3;

fn shell(cluster: &Cluster, node: usize, script: &str) -> Command {
    at(cluster, node, &["exec", "counter", "--", "sh", "-c", script, "sh"])
}

/// Starts a program that runs until it is killed, and returns its process id too.
fn start_sleeping(cluster: &Cluster, command: &mut Command) -> (Watched, String) {
    let watched = Watched::start(command);
    watched.wait_for("\n");
    let pid = watched.text().trim().to_owned();
    assert!(pid.parse::<u32>().is_ok(), "{pid}\n{}", cluster.logs());
    (watched, pid)
}

fn wait_for_end(cluster: &Cluster, pid: &str) {
    let is_running =
        || fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "));
    cluster.wait("the program's end", || (!is_running()).then_some(()));
}

fn streams_and_status_pass_unchanged(cluster: &Cluster, node: usize) {
    let (input, words) = (noise(1, 700_000), ["two words", "", "--json", "$HOME;*", "'\"\\", "é\n\x1b"]);
    let mut command = shell(cluster, node, r#"cat; printf '%s\0' "$@" >&2; exit 42"#);
    let output = with_input(command.args(words), &input);
    assert_eq!((output.status.code(), text(&output.stderr)), (Some(42), words.join("\0") + "\0"));
    assert!(output.stdout == input);

    let mut dialogue = Watched::start(
        shell(cluster, node, r#"read -r a; echo "got $a"; read -r b; kill $$"#).stdin(Stdio::piped()),
    );
    dialogue.send("one\n");
    dialogue.wait_for("got one\n");
    dialogue.send("two\n");
    assert_eq!(dialogue.exit_code(), Some(128 + 15));

    assert_eq!(
        succeeds(&mut at(cluster, node, &["exec", "counter", "--env", "A=b=c", "--", "printenv", "A"])),
        "b=c\n"
    );
    assert_fails(
        &mut at(cluster, node, &["exec", "counter", "--", "no-such-program"]),
        127,
        "no-such-program",
    );
    assert_fails(shell(cluster, node, ":").arg("x".repeat(70_000)), 2, "standard input");
    assert_fails(&mut at(cluster, node, &["exec", "shop", "--", "true"]), 10, "shop");
    assert_fails(&mut at(cluster, node, &["console", "counter", "--log"]), 2, "no console");
}

fn the_program_ends_with_its_caller(cluster: &Cluster, node: usize) {
    let timed = ["exec", "counter", "--timeout", "0.2s", "--", "sleep", "600"];
    assert_fails(&mut at(cluster, node, &timed), 124, "timed out");

    let (mut interrupted, pid) =
        start_sleeping(cluster, &mut shell(cluster, node, "sleep 600 & echo $!; wait"));
    kill_process(Pid::from_child(&interrupted.child), Signal::INT).unwrap();
    assert_eq!(interrupted.exit_code(), Some(130));
    wait_for_end(cluster, &pid);

    let mut unread = shell(cluster, node, "yes").stdout(Stdio::piped()).spawn().unwrap();
    drop(unread.stdout.take());
    assert_eq!(unread.wait().unwrap().code(), Some(141));
}

fn sessions_are_bounded(cluster: &Cluster, node: usize) {
    let start = |_| Watched::start(shell(cluster, node, "echo up; cat").stdin(Stdio::piped()));
    let mut all: Vec<Watched> = (0..16).map(start).collect();
    all.iter().for_each(|one| one.wait_for("up\n"));
    assert_fails(&mut shell(cluster, node, ":"), 11, "already runs 16");
    all.iter_mut().for_each(|one| drop(one.child.stdin.take()));
    all.iter_mut().for_each(|one| assert_eq!(one.exit_code(), Some(0)));
}

#[test]
fn a_command_runs_once_from_any_node_with_the_key() {
    let bench = Bench::new();
    let mut cluster = planned(&example(&bench));
    remove_secret(&cluster, HOLDER);
    (0..4).for_each(|node| cluster.spawn(node));
    let primary = cluster.server(None);
    let standby = (primary + 1) % HOLDER;
    for node in [primary, standby] {
        cluster.wait("a command", || shell(&cluster, node, ":").status().unwrap().success().then_some(()));
    }
    streams_and_status_pass_unchanged(&cluster, standby);
    the_program_ends_with_its_caller(&cluster, standby);
    sessions_are_bounded(&cluster, primary);

    cluster.wait("the holder's copy", || cluster.at(HOLDER, &["log", "counter"]));
    let (marker, image) = (bench.path("marker"), bench.path("state.raw"));
    assert_fails(shell(&cluster, HOLDER, r#"touch "$1""#).arg(&marker), 14, "lacks the key");
    assert_fails(&mut at(&cluster, HOLDER, &["console", "counter", "--log"]), 14, "lacks the key");
    assert_fails(
        at(&cluster, HOLDER, &["export", "counter", "--region", "state", "--to"]).arg(&image),
        14,
        "lacks the key",
    );
    assert!(!marker.exists() && !image.exists());

    // Both nodes run on this machine, so a second run would append to the same file.
    let script = r#"echo ran >>"$1"; echo $$; exec sleep 600"#;
    let (mut lost, pid) = start_sleeping(&cluster, shell(&cluster, standby, script).arg(&marker));
    cluster.wait_for_durability(primary);
    cluster.kill(primary);
    assert_eq!(lost.exit_code(), Some(12));
    lost.wait_for("outcome is unknown");
    wait_for_end(&cluster, &pid);
    cluster.wait("the successor", || shell(&cluster, standby, ":").status().unwrap().success().then_some(()));
    assert_eq!(fs::read_to_string(marker).unwrap(), "ran\n");
}
