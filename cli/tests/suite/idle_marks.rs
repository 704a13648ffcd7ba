//! Marks and commands that wait for a snapshot which is not due for a long time.

use std::fs;

use serde_json::Value;

use crate::cluster::Cluster;
use crate::command_failover::{before_snapshots, example};
use crate::marks::{enable_http, http_of, mark_of, mark_state};
use crate::support::{Bench, run_of};

const SERVICE: &str = "counter";

/// Such a mark names the second snapshot from then on. Regression: the service was idle again after the first.
#[test]
fn a_mark_that_is_given_during_a_failing_snapshot_does_not_wait_for_the_idle_interval() {
    let bench = Bench::new();
    let programs = example(&bench);
    let [hold, held] = ["hold", "held"].map(|name| programs.join(name));
    let fail = format!(
        "if [ -e '{0}' ]; then : >'{1}'; while [ -e '{0}' ]; do sleep 0.05; done; exit 1; fi",
        hold.display(),
        held.display()
    );
    before_snapshots(&programs, &fail);
    let mut cluster = Cluster::planned(2, &[]);
    enable_http(&cluster);
    for node in 0..2 {
        cluster.allow(node.into(), &["command-driver"]);
        cluster.spawn(node);
    }
    cluster.create_example(0, SERVICE, &programs, &["--interval", "100ms", "--idle-interval", "200ms"]);
    let status = || Some::<Value>(cluster.admin(0, "/v1/status").ok()?["services"][0].clone());
    let idle_at =
        |ms: u64| status().filter(|it| it["pace"]["cause"] == "idle" && it["pace"]["interval_ms"] == ms);
    cluster.wait("an idle service", || idle_at(200));
    cluster.try_at(0, &["service", "set", SERVICE, "--idle-interval", "60s"]).unwrap();
    cluster.wait("the setting", || idle_at(60_000));

    let mark = || cluster.wait("a mark", || mark_of(SERVICE, http_of(&cluster, 0), None));
    fs::write(&hold, "").unwrap();
    mark();
    cluster.wait("the snapshot", || held.exists().then_some(()));
    let mark = mark();
    fs::remove_file(&hold).unwrap();
    cluster.wait("the mark's fate", || {
        assert!(status()?["snapshot_age_ms"].as_u64() < Some(50_000), "the mark caused no snapshot");
        mark_state(SERVICE, http_of(&cluster, 0), &mark).filter(|state| state == "durable")
    });
}

/// Regression: these commands took the last periodic snapshot for the present state.
#[test]
fn commands_that_need_the_latest_state_do_not_wait_for_a_long_interval() {
    let bench = Bench::new();
    let programs = example(&bench);
    let fault = bench.path("fault");
    before_snapshots(&programs, &format!("if [ -e '{}' ]; then exit 1; fi", fault.display()));
    let mut cluster = Cluster::planned(2, &[]);
    for node in 0..2 {
        cluster.allow(node.into(), &["command-driver"]);
        cluster.spawn(node);
    }
    cluster.create_example(0, SERVICE, &programs, &["--interval", "1h"]);
    crate::recovery::export(&cluster, &bench.path("recovery"));
    cluster.try_at(0, &["archive", "set", bench.path("archive").to_str().unwrap()]).unwrap();
    let seq = || cluster.admin(0, "/v1/status").unwrap()["services"][0]["running_seq"].as_u64().unwrap();
    let latest = format!("{SERVICE}@latest");
    for (node, command) in [
        (0, &["pin", &latest, "--name", "on-the-primary"][..]),
        (1, &["pin", &latest, "--name", "on-the-standby"]),
        (0, &["archive", "run"]),
    ] {
        let before = seq();
        cluster.try_at(node, command).unwrap();
        cluster.wait("a new snapshot", || (seq() > before).then_some(()));
    }
    let pins = cluster.admin(1, "/v1/pins").unwrap();
    assert_ne!(pins[0]["snapshot"], pins[1]["snapshot"]);
    assert_eq!(pins.as_array().unwrap().len(), 2);

    let run = |node, arguments: &[&str]| {
        let mut command = run_of(&cluster.programs[0]);
        command.args(arguments).arg("--config").arg(cluster.config(node)).output().unwrap()
    };
    let outcomes = |name| {
        let file = bench.path(name).with_extension("raw");
        let pin = ["pin", &latest, "--name", name];
        let export = ["export", SERVICE, "--region", "state", "--to", file.to_str().unwrap()];
        let commands = [(1, &pin[..]), (1, &export), (0, &["archive", "run"])];
        let outputs = std::thread::scope(|scope| {
            let running = commands.map(|(node, arguments)| scope.spawn(move || run(node, arguments)));
            running.map(|command| command.join().unwrap())
        });
        outputs.map(|output| {
            let text = [output.stdout, output.stderr].concat();
            (output.status.code(), String::from_utf8_lossy(&text).contains("may lack recent writes"))
        })
    };
    assert_eq!(outcomes("fresh"), [(Some(0), false); 3]);
    fs::write(fault, "").unwrap();
    let [pin, export, (upload_code, has_upload_warned)] = outcomes("old");
    assert_eq!([pin, export], [(Some(3), true); 2]);
    // The archive may also refuse an upload while snapshots fail.
    assert!(upload_code != Some(0) && has_upload_warned);
}
