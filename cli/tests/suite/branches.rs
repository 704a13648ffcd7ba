//! What clients and operators see after a partition, and of standbys that could not take over.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use sustain_testkit::host::{Need, lacks};

use crate::cluster::{Cluster, get_text};
use crate::command_failover::{add_to, example};
use crate::marks::{enable_http, http_of};
use crate::support::{Bench, PROGRAM, snapctl};

/// Reads the list, and records the process id of the node that succeeded.
const PROBE: &[u8] = br#"#!/bin/bash
exec 3<> "/dev/tcp/${SUSTAIN_ADDRESS/://}" && echo list >&3 && read -r <&3 && touch "$0.$PPID"
"#;

/// Three nodes in network namespaces. The first is the primary, and has a durable snapshot.
fn start(programs: &Path, options: &[&str]) -> Cluster {
    let mut cluster = Cluster::planned_in_network(&std::env::temp_dir(), 3).unwrap();
    add_to(&cluster, PROGRAM.as_ref(), programs, options);
    enable_http(&cluster);
    for path in (0..3).map(|node| cluster.config(node)) {
        let config = std::fs::read_to_string(&path).unwrap();
        assert!(config.contains("rebase-after = 60"));
        std::fs::write(path, config.replace("rebase-after = 60", "rebase-after = 8")).unwrap();
    }
    (0..3).for_each(|node| cluster.spawn(node));
    assert_eq!(cluster.server(None), 0);
    cluster.wait_for_durability(0);
    cluster
}

fn ask(cluster: &Cluster, node: u8, path: &str) -> u64 {
    cluster.wait("a response", || cluster.network().at(node, || cluster.ask(node, path))).0
}

fn service(cluster: &Cluster, node: usize) -> Value {
    cluster.wait("the status", || cluster.status(node))["services"][0].take()
}

/// The exit code and all output of a command.
fn run(cluster: &Cluster, node: usize, arguments: &[&str]) -> (i32, String) {
    let output = snapctl().args(arguments).arg("--config").arg(cluster.config(node)).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn wait_until_healthy(cluster: &Cluster) {
    for node in 0..3 {
        cluster.wait("no problem", || cluster.at(node, &["status", "--check"]));
    }
}

#[test]
fn an_isolated_primary_with_the_only_client_continues_with_its_connections_and_marks() {
    if lacks(Need::NetworkNamespaces) {
        return;
    }
    let bench = Bench::new();
    let (programs, probe) = (bench.path("programs"), bench.write("probe", PROBE));
    std::fs::set_permissions(&probe, PermissionsExt::from_mode(0o755)).unwrap();
    let build = concat!(env!("CARGO_MANIFEST_DIR"), "/../testdata/command-list/build");
    assert!(Command::new(build).arg(&programs).status().unwrap().success());
    let mut cluster = start(&programs, &["--probe", &format!("command:{}", probe.display())]);
    let connect = |cluster: &Cluster, node| {
        cluster.network().at(node, || TcpStream::connect((cluster.address(node), 8080))).unwrap()
    };
    let request = |mut connection: &TcpStream, line: &str| {
        writeln!(connection, "{line}").unwrap();
        BufReader::new(connection).lines().next().unwrap().unwrap()
    };
    let connection = connect(&cluster, 0);
    cluster.network_mut().partition(&[&[0], &[1, 2]]);
    let standby = 3 - cluster.server(Some(0));
    let probed = bench.path(&format!("probe.{}", cluster.status(standby).unwrap()["pid"]));
    let _ = std::fs::remove_file(&probed);
    cluster.wait("a probe of the majority's primary", || probed.exists().then_some(()));
    assert_eq!(request(&connection, "1"), "ok");
    let http = |cluster: &Cluster, path: &str| -> Value {
        let text =
            cluster.network().at(0, || get_text(http_of(cluster, 0), &format!("/services/counter/{path}")));
        serde_json::from_str(&text.unwrap()).unwrap()
    };
    let mark = http(&cluster, "mark")["mark"].as_str().unwrap().to_owned();
    cluster.network_mut().heal();
    cluster.wait("a greater term", || (service(&cluster, 0)["term"]["counter"].as_u64()? > 2).then_some(()));
    assert_eq!(request(&connection, "2"), "ok");
    cluster.wait("a durable mark", || {
        (http(&cluster, &format!("marks/{mark}"))["state"] == "durable").then_some(())
    });
    assert!(http(&cluster, &format!("mark?after={mark}"))["mark"].is_string());
    assert_eq!(request(&connect(&cluster, 2), "list").split_whitespace().collect::<Vec<_>>(), ["1", "2"]);
    wait_until_healthy(&cluster);
}

/// Regression: the replaced primary kept its paused VM, and was no standby, until the next periodic snapshot.
#[test]
fn a_replaced_primary_becomes_a_standby_although_the_interval_is_long() {
    if lacks(Need::NetworkNamespaces) {
        return;
    }
    let bench = Bench::new();
    let mut cluster = Cluster::planned_in_network(&std::env::temp_dir(), 3).unwrap();
    for node in 0..3 {
        cluster.allow(node.into(), &["command-driver"]);
        cluster.spawn(node);
    }
    // A tolerance that followed the members would cause a snapshot when the partition ends.
    cluster.create_example(0, "counter", &example(&bench), &["--interval", "1h", "--tolerance", "0"]);
    cluster.network_mut().partition(&[&[0], &[1, 2]]);
    let successor = cluster.server(Some(0));
    cluster.wait("the successor's snapshot", || {
        service(&cluster, successor)["snapshots_taken"].as_u64().filter(|taken| *taken > 0)
    });
    ask(&cluster, 0, "/count");
    ask(&cluster, 2, "/count");
    cluster.network_mut().heal();
    let standbys = || (0..3).filter(|node| service(&cluster, *node)["role"] == "candidate").count();
    cluster.wait("two standbys", || (standbys() == 2).then_some(()));
}

#[test]
fn a_conflict_is_reported_everywhere_across_restarts_and_resolving_it_pins_the_other_branch() {
    if lacks(Need::NetworkNamespaces) {
        return;
    }
    let bench = Bench::new();
    let mut cluster = start(&example(&bench), &[]);
    cluster.network_mut().partition(&[&[0], &[1, 2]]);
    let successor = cluster.server(Some(0));
    // A new primary learns that it has a majority from its next poll of the peers, within a second. Until then the
    // higher priority would win.
    cluster.wait("two seconds of snapshots", || {
        service(&cluster, successor)["snapshots_taken"].as_u64().filter(|taken| *taken > 8)
    });
    let minority = (0..9).map(|_| ask(&cluster, 0, "/count")).max().unwrap();
    let majority = ask(&cluster, 2, "/count");
    cluster.network_mut().heal();
    cluster.wait("the verdict", || (service(&cluster, 0)["role"] == "candidate").then_some(()));
    (0..3).for_each(|node| cluster.kill(node));
    (0..3).for_each(|node| cluster.spawn(node));
    let other = |node| {
        cluster.wait("the conflict", || {
            service(&cluster, node)["conflicts"][0]["snapshot"].as_str().map(str::to_owned)
        })
    };
    for node in 0..3 {
        other(node);
        let (code, text) = run(&cluster, node, &["status", "--check"]);
        assert!(code == 1 && text.contains("to continue from the branch of node-1"), "{text}");
        assert!(cluster.log(node).lines().any(|line| line.contains("WARN") && line.contains("conflict")));
    }
    assert_eq!(ask(&cluster, 0, "/peek"), majority);
    for (keep, code) in [("ffffffffffff", 10), ("counter@latest", 2)] {
        assert_eq!(run(&cluster, 2, &["resolve", "counter", "--keep", keep]).0, code);
    }
    let resolve = |keep: &str| {
        cluster.at(2, &["resolve", "counter", "--keep", keep]).unwrap_or_else(|| panic!("{}", cluster.logs()))
    };
    let resolved = resolve(&other(2));
    assert_eq!(ask(&cluster, 1, "/peek"), minority);
    wait_until_healthy(&cluster);
    let pins: Vec<Value> =
        (0..3).map(|node| cluster.wait("the pin", || cluster.at(node, &["pins"])?.get(0).cloned())).collect();
    assert!(pins.iter().all(|pin| pin["name"] == resolved["pinned"][0]["name"]), "{pins:?}");
    // The kills may have left a snapshot without traffic behind, which stays for a day.
    let pinned_seq = pins[2]["seq"].as_u64().unwrap();
    cluster.wait("the pinned branch to be no head", || {
        let heads = service(&cluster, 2)["unmerged"].take();
        heads.as_array()?.iter().all(|head| head["seq"] != pinned_seq).then_some(())
    });
    resolve(pins[2]["snapshot"].as_str().unwrap());
    assert_eq!(ask(&cluster, 1, "/peek"), majority);
    wait_until_healthy(&cluster);
}

#[test]
fn a_standby_with_another_definition_is_reported_on_every_node_and_skipped() {
    let bench = Bench::new();
    let mut cluster = Cluster::planned(3, &[]);
    add_to(&cluster, PROGRAM.as_ref(), &example(&bench), &["--tolerance", "1"]);
    let config = std::fs::read_to_string(cluster.config(1)).unwrap();
    std::fs::write(cluster.config(1), config.replace("tolerance = 1", "tolerance = 0")).unwrap();
    (0..3).for_each(|node| cluster.spawn(node));
    for node in 0..3 {
        let standbys = cluster.wait("the obstacle", || {
            let mut service = service(&cluster, node);
            let is_named = service["problem"]["what"].as_str()?.starts_with("node-2 cannot take over");
            (is_named && service["standbys"][1]["obstacle"].is_null()).then(|| service["standbys"].take())
        });
        assert!(
            standbys[0]["obstacle"].as_str().unwrap().ends_with("tolerance 0 instead of 1"),
            "{standbys}"
        );
        assert_eq!(
            (run(&cluster, node, &["status"]).0, run(&cluster, node, &["status", "--check"]).0),
            (0, 1)
        );
    }
    cluster.wait_for_durability(0);
    cluster.kill(0);
    assert_eq!(cluster.server(Some(0)), 2);
}
