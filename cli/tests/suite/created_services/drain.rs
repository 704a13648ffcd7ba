//! `snapctl drain` must not release a machine that a service may still need.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use rustix::process::Signal;

use super::{cluster, count, expect, peek, run, wait_for_text};
use crate::cluster::Cluster;
use crate::command_failover::example;
use crate::support::Bench;

/// Drains the first of two nodes while the service's start on the second one runs the shell command `fault`.
fn drain_to_a_faulty_node(fault: &str, options: &[&str]) {
    let bench = Bench::new();
    let programs = example(&bench);
    // A start then succeeds without an answer from the service, as that of a VM does.
    fs::remove_file(programs.join("alive")).unwrap();
    let marker = bench.path("broken");
    fs::write(&marker, "").unwrap();
    let start = fs::read_to_string(programs.join("start")).unwrap();
    let line =
        format!("case $SUSTAIN_RUN in */node-2/*) if [ -e {marker:?} ]; then {fault}; fi;; esac\nexec ");
    fs::write(programs.join("start"), start.replace("\nexec ", &format!("\n{line}"))).unwrap();
    let mut cluster = cluster(2, 2);
    cluster.create_example(0, "counter", &programs, options);
    let state = count(&cluster, 0);

    // The command is refused until the plan includes the new service's standby.
    let attempt = || Some(run(&cluster, 0, "drain node-1 --timeout 20s")).filter(|(code, _)| *code != 11);
    let (code, printed) = cluster.wait("a standby", attempt);
    assert!(code == 3 && printed.contains("has yet to prove"), "exit code {code}: {printed}");
    fs::remove_file(marker).unwrap();
    cluster.wait("the drain", || cluster.at(0, &["drain", "node-1", "--timeout=20s"]));
    cluster.kill(0);
    assert_eq!(peek(&cluster, 1), state);
}

#[test]
fn a_node_is_needed_until_its_service_has_passed_a_probe_elsewhere() {
    let mute = "exec perl -MIO::Socket -e \
        '$s = IO::Socket::INET->new(LocalAddr => $ENV{SUSTAIN_LISTEN}, Listen => 99); sleep'";
    drain_to_a_faulty_node(mute, &["--probe", "http:/peek", "--probe-timeout", "1s"]);
}

#[test]
fn a_node_is_needed_while_its_service_exits_early_elsewhere() {
    drain_to_a_faulty_node("(sleep 5; kill -9 $$) & :", &[]);
}

/// Starts two PCs and a witness, with a service that needs a majority.
fn with_witness(bench: &Bench) -> Cluster {
    let mut cluster = cluster(2, 2);
    let witness = cluster.join_node(0, &["--witness"]);
    cluster.spawn(witness);
    (0..3).for_each(|node| cluster.wait_for_peers(node));
    cluster.create_example(0, "counter", &example(bench), &["--type", "3"]);
    wait_for_text(&cluster, 0, "status", "counter is safe");
    cluster
}

#[test]
fn a_drained_pc_needs_the_witness_while_the_other_answers_late() {
    let bench = Bench::new();
    let cluster = with_witness(&bench);
    cluster.wait("the drain", || cluster.at(0, &["drain", "node-1"]));
    for _ in 0..40 {
        cluster.signal(1, Signal::STOP);
        let (code, printed) = std::thread::scope(|scope| {
            let drain = scope.spawn(|| run(&cluster, 0, "drain node-3 --timeout 1s"));
            sleep(Duration::from_millis(300));
            cluster.signal(1, Signal::CONT);
            drain.join().unwrap()
        });
        let is_refused = printed.contains("nothing was changed") || printed.contains("has failed");
        assert!(code != 0 && is_refused, "exit code {code}: {printed}");
    }
}

#[test]
fn a_witness_is_needed_while_the_service_is_down() {
    let bench = Bench::new();
    let mut cluster = with_witness(&bench);
    cluster.kill_with_vm(0);
    cluster.kill(1);

    // The PC that returns cannot start the service, which therefore has no primary.
    fs::write(bench.path("programs").join("start"), "#!/bin/sh\nexit 1\n").unwrap();
    cluster.spawn(1);
    cluster.wait_for_peers(1);
    for _ in 0..10 {
        expect(&cluster, 1, "drain node-3 --timeout 1s", 11, "nothing was changed");
        sleep(Duration::from_millis(100));
    }
}
