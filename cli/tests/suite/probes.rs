//! Health probes, for a service whose process runs but does not work.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::command_failover::{count_durably, example, planned_with};
use crate::faults::handicap::Handicap;
use crate::merge::process_address;
use crate::support::{Bench, PROGRAM};

/// Queries the service as a client would, but fails for the address in the file `broken`, and for every
/// address while `all-broken` exists.
const PROBE: &str = r#"#!/bin/sh
here=$(dirname "$0")
[ "$(cat "$here/broken" 2>/dev/null)" != "$SUSTAIN_ADDRESS" ] || exit 7
[ ! -e "$here/all-broken" ] || exit 8
exec "$here/server" --ask "$SUSTAIN_ADDRESS"
"#;

fn probe_every(cluster: &Cluster, node: usize, interval: &str) {
    let text = fs::read_to_string(cluster.config(node)).unwrap();
    let changed = text.replacen("interval = \"5s\"", &format!("interval = \"{interval}\""), 1);
    assert_ne!(changed, text);
    fs::write(cluster.config(node), changed).unwrap();
}

fn start(programs: &Path, probe_interval: &str) -> Cluster {
    let probe = programs.join("works");
    fs::write(&probe, PROBE).unwrap();
    fs::set_permissions(&probe, fs::Permissions::from_mode(0o755)).unwrap();
    let option = format!("command:{}", probe.display());
    let mut cluster = planned_with(PROGRAM.as_ref(), programs, &["--probe", &option]);
    (0..4).for_each(|node| probe_every(&cluster, node, probe_interval));
    (0..4).for_each(|node| cluster.spawn(node));
    cluster
}

/// Regression: the process kept running, its node kept sending heartbeats, and clients waited forever.
#[test]
fn a_service_that_fails_its_probe_moves_to_another_node() {
    fail_the_probe(None);
}

/// Regression: until its next probe, a successor called the service down and advised a forced reboot.
#[test]
fn a_successor_does_not_keep_the_failed_probe_of_the_former_primary() {
    let bench = Bench::new();
    let programs = example(&bench);
    let mut cluster = start(&programs, "10m");
    let primary = cluster.server(None);
    count_durably(&cluster, primary);
    let is_failing = |cluster: &Cluster, node: usize| {
        Some(cluster.status(node)?.to_string().contains("fails probes through this node"))
    };
    // A standby probes once when it starts.
    fs::write(programs.join("all-broken"), "").unwrap();
    for node in (0..4).filter(|node| *node != primary) {
        cluster.kill(node);
        cluster.spawn(node as u8);
        cluster.wait("a failed probe", || is_failing(&cluster, node)?.then_some(()));
    }
    fs::remove_file(programs.join("all-broken")).unwrap();
    cluster.kill(primary);
    let next = cluster.server(Some(primary));
    cluster.wait("a passed probe", || (!is_failing(&cluster, next)?).then_some(()));
}

/// Regression: a snapshot was committed after the election had chosen its parent, which all nodes called a conflict.
#[test]
#[ignore = "needs strace and root; make test-sync runs it"]
fn the_successor_continues_from_a_snapshot_that_a_slow_disk_was_committing() {
    fail_the_probe(Some(Duration::from_millis(300)));
}

fn fail_the_probe(sync_delay: Option<Duration>) {
    let bench = Bench::new();
    let programs = example(&bench);
    // A failure is detected in well under the default 15 s.
    let cluster = start(&programs, "200ms");
    let primary = cluster.server(None);
    let (counted, id) = count_durably(&cluster, primary);
    let daemon = cluster.nodes[primary].as_ref().unwrap().id();
    let handicap = sync_delay.map(|delay| Handicap::delayed_syncs(daemon, delay));
    fs::write(programs.join("broken"), process_address(&cluster, primary)).unwrap();
    let next = cluster.server(Some(primary));
    drop(handicap);
    let (restored, same) = cluster.wait("a response", || cluster.ask(3, "/peek"));
    assert!(same == id && restored >= counted, "{counted} was durable, but {restored} was restored");
    let log = cluster.log(primary);
    assert!(
        log.contains("the service is unhealthy and is stopped on this node")
            && log.contains("exit status: 7"),
        "{log}"
    );
    cluster.wait_for_durability(next);
    assert!(!cluster.logs().contains("snapctl resolve"), "{}", cluster.logs());
    cluster.wait("the old primary to become a standby", || {
        let service = cluster.status(primary)?["services"][0].clone();
        (service["role"] == "candidate" && service["problem"].is_null()).then_some(())
    });
    assert_eq!(cluster.server(None), next);
}
