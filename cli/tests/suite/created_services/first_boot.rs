//! A service that has run before must not answer as a new, empty one.

use std::fs;

use super::{cluster, count, peek, run};
use crate::command_failover::example;
use crate::resource_limits::add_table;
use crate::support::{Bench, files_below};

#[test]
fn a_first_server_with_damaged_snapshots_waits_for_its_peer() {
    let bench = Bench::new();
    let mut cluster = cluster(2, 2);
    cluster.create_example(0, "counter", &example(&bench), &[]);
    let state = count(&cluster, 0);
    cluster.wait_for_durability(0);
    cluster.kill(1);
    cluster.kill_with_vm(0);
    for pack in files_below(&cluster.config(0).with_file_name("store/packs")) {
        fs::remove_file(pack).unwrap();
    }
    // Without this record, only the manifests show that the service has run.
    fs::remove_file(cluster.config(0).with_file_name("run/counter/runs.json")).unwrap();

    add_table(&cluster, 0, "[timing]\nlonely-ms = 1000");
    cluster.spawn(0);
    cluster.wait("the end of an election", || {
        let status = cluster.admin(0, "/v1/status").ok()?;
        assert_ne!(status["services"][0]["role"], "server", "the service has booted as a new one");
        run(&cluster, 0, "status").1.contains("usable snapshot").then_some(())
    });
    cluster.spawn(1);
    assert_eq!(peek(&cluster, 0), state);
}
