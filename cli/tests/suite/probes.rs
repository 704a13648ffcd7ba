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

/// Queries the service as a client would, but fails for the address in the file `broken`.
const PROBE: &str = r#"#!/bin/sh
here=$(dirname "$0")
[ "$(cat "$here/broken" 2>/dev/null)" != "$SUSTAIN_ADDRESS" ] || exit 7
exec "$here/server" --ask "$SUSTAIN_ADDRESS"
"#;

/// Probes five times a second, so that a failure is detected in well under the default 15 s.
fn probe_often(cluster: &Cluster, node: usize) {
    let text = fs::read_to_string(cluster.config(node)).unwrap();
    let often = text.replacen("interval = \"5s\"", "interval = \"200ms\"", 1);
    assert_ne!(often, text);
    fs::write(cluster.config(node), often).unwrap();
}

fn start(programs: &Path) -> Cluster {
    let probe = programs.join("works");
    fs::write(&probe, PROBE).unwrap();
    fs::set_permissions(&probe, fs::Permissions::from_mode(0o755)).unwrap();
    let option = format!("command:{}", probe.display());
    let mut cluster = planned_with(PROGRAM.as_ref(), programs, &["--probe", &option]);
    (0..4).for_each(|node| probe_often(&cluster, node));
    (0..4).for_each(|node| cluster.spawn(node));
    cluster
}

/// Regression: the process kept running, its node kept sending heartbeats, and clients waited forever.
#[test]
fn a_service_that_fails_its_probe_moves_to_another_node() {
    fail_the_probe(None);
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
    let cluster = start(&programs);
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
