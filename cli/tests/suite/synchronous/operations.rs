//! An operator's commands on a synchronous service.

use serde_json::Value;

use crate::cluster::Cluster;
use crate::counter::{Counter, SERVICE, SYNC, TIMEOUT};

/// Regression: a reply just before the switch counted as traffic that the log lacks, so a failover ended in a conflict.
#[test]
#[ignore = "make test-sync runs it"]
fn guest_that_becomes_asynchronous_has_no_unlogged_traffic_on_record() {
    let mut cluster = Cluster::planned(1, &[]);
    // The primary records traffic four times per heartbeat, which must be slower than the command.
    let timing = "\n[timing]\nheartbeat-ms = 4000\nsuspect-ms = 24000\nstall-ms = 12000\n";
    std::fs::write(cluster.config(0), std::fs::read_to_string(cluster.config(0)).unwrap() + timing).unwrap();
    cluster.spawn(0);
    // A request that timed out during the boot could be answered after the change, and would rightly count.
    let counter = Counter::create(cluster, 10 * TIMEOUT, &SYNC);
    counter.read("/count");
    counter.run(&["service", "set", SERVICE, "--yes", "--durability", "async"]);
    let seq = counter.service(0)["running_seq"].as_u64();
    let records = counter.config(0).with_file_name("run").join(SERVICE).join("runs.json");
    let runs = counter.until("the record of a later snapshot", || {
        let runs: Value = serde_json::from_slice(&std::fs::read(&records).ok()?).ok()?;
        (runs[0]["observed_seq"].as_u64() > seq).then_some(runs)
    });
    assert_eq!(runs[0]["traffic_seq"], 0);
}

#[test]
fn guest_stays_rolled_back_after_a_failover() {
    let mut counter = Counter::on_three_nodes(&SYNC);
    let pinned = counter.read("/count");
    counter.run(&["pin", &format!("{SERVICE}@latest"), "--name", "before"]);
    drop(counter.load(&[0, 1, 2]));
    counter.run(&["rollback", SERVICE, "--yes", "--to", "before"]);
    assert_eq!(counter.read("/peek"), pinned);
    let killed = counter.kill_primary();
    assert_eq!(counter.read("/peek"), pinned, "the log from before the rollback was replayed");

    counter.restart(killed);
    counter.wait_for_voters(3);
    let load = counter.load(&[0, 1, 2]);
    counter.kill_primary();
    counter.expect_service(&load, &counter.live());
}

#[test]
#[ignore = "make test-sync runs it"]
fn guest_keeps_a_replaced_seed_through_a_failover() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let option = ["--cloud-init", file.path().to_str().unwrap()];
    std::fs::write(&file, "#cloud-config\nfqdn: old\n").unwrap();
    let mut counter = Counter::with_disk(&option);
    std::fs::write(&file, "#cloud-config\nfqdn: new\n").unwrap();
    counter.try_at(1, &[["service", "set", SERVICE, "--yes"].as_slice(), &option].concat()).unwrap();
    counter.kill_primary();
    counter.read("/peek");
    assert_eq!(counter.shell("strings /dev/vdb | grep fqdn"), "fqdn: new\n");
}
