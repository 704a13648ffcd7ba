//! The pace of snapshots: an idle service, and a host that cannot keep up.

use std::fs;
use std::time::Instant;

use serde_json::Value;

use crate::cluster::{Cluster, get_text};
use crate::command_failover::example;
use crate::marks::{enable_http, http_of, mark_of, mark_state};
use crate::support::Bench;

const SERVICE: &str = "counter";

fn start(programs: &std::path::Path, options: &[&str]) -> Cluster {
    let mut cluster = Cluster::planned(3, &[]);
    enable_http(&cluster);
    for node in 0..3 {
        cluster.allow(node.into(), &["command-driver"]);
        cluster.spawn(node);
    }
    cluster.create_example(0, SERVICE, programs, &[&["--interval", "100ms"], options].concat());
    cluster
}

fn status(cluster: &Cluster, node: usize) -> Option<Value> {
    Some(cluster.admin(node, "/v1/status").ok()?["services"][0].take())
}

/// Waits until a node reports this cause, with everything durable if the service is idle. Returns its status.
fn wait_for_cause(cluster: &Cluster, node: usize, cause: &str) -> Value {
    cluster.wait(cause, || {
        let is_settled = |it: &Value| cause != "idle" || it["durable_seq"] == it["running_seq"];
        status(cluster, node).filter(|it| it["pace"]["cause"] == cause && is_settled(it))
    })
}

/// Probes run all the time, from every node.
#[test]
fn an_idle_service_rests_and_loses_no_write_of_a_client() {
    let bench = Bench::new();
    let mut cluster = start(&example(&bench), &["--idle-interval", "1s", "--probe", "http:/peek"]);
    let idle = wait_for_cause(&cluster, 1, "idle");
    assert_eq!(idle["pace"]["interval_ms"], 1_000);
    cluster.wait("a safe verdict that explains the pace", || {
        let verdict = cluster.admin(1, "/v1/status").ok()?["verdicts"][0].take();
        (verdict["safety"] == "safe" && verdict["summary"].as_str()?.contains("It is idle")).then_some(())
    });
    let stretched = r#"sustain_service_interval_stretched{service="counter",cause="idle"} 1"#;
    cluster.wait("the metric", || {
        get_text(http_of(&cluster, 1), "/metrics").filter(|it| it.contains(stretched))
    });

    // From now on no snapshot follows in time unless something asks for it.
    cluster.try_at(0, &["service", "set", SERVICE, "--idle-interval", "60s"]).unwrap();
    cluster.wait("the setting", || status(&cluster, 0).filter(|it| it["pace"]["interval_ms"] == 60_000));
    cluster.wait("a snapshot that is older than a round of probes, and neither late nor a lag", || {
        let status = status(&cluster, 0).filter(|it| it["snapshot_age_ms"].as_u64() > Some(5_500))?;
        (status["snapshot_late"] == false && status["pace"]["lag_ms"].as_u64()? < 1_000).then_some(())
    });
    let prompt = |what: &str, act: &mut dyn FnMut()| {
        let before = wait_for_cause(&cluster, 0, "idle")["running_seq"].as_u64();
        act();
        let acted = Instant::now();
        cluster.wait(what, || {
            let status = status(&cluster, 0)?;
            assert!(status["snapshot_age_ms"].as_u64() < Some(50_000), "{what} caused no snapshot");
            // The status may predate the response to a client by a few ticks.
            (status["running_seq"].as_u64() > before && acted.elapsed().as_secs() >= 1).then_some(())
        });
    };
    let (http, mut mark, mut count) = (http_of(&cluster, 2), String::new(), 0);
    prompt("a mark", &mut || mark = cluster.wait("a mark", || mark_of(SERVICE, http, None)));
    cluster.wait("the mark's fate", || mark_state(SERVICE, http, &mark).filter(|state| state == "durable"));
    prompt("a write", &mut || count = cluster.wait("the count", || cluster.ask(1, "/count")).0);
    wait_for_cause(&cluster, 0, "idle");
    cluster.kill(0);
    assert_eq!(cluster.wait("the next primary", || cluster.ask(1, "/peek")).0, count);
}

#[test]
fn slow_snapshots_stretch_the_interval_until_they_are_quick_again() {
    let bench = Bench::new();
    let programs = example(&bench);
    let (snapshot, slow) = (programs.join("snapshot"), programs.join("slow"));
    let text = fs::read_to_string(&snapshot).unwrap();
    let (first_line, rest) = text.split_once('\n').unwrap();
    fs::write(&snapshot, format!("{first_line}\n[ ! -e '{}' ] || sleep 1\n{rest}", slow.display())).unwrap();
    let cluster = start(&programs, &[]);
    fs::write(&slow, "").unwrap();
    cluster.wait("a standby to report the pace", || {
        let pace = status(&cluster, 1)?["pace"].take();
        (pace["cause"] == "cpu" && pace["interval_ms"].as_u64()? >= 2_000).then_some(())
    });
    fs::remove_file(&slow).unwrap();
    cluster.wait("a shorter interval", || {
        status(&cluster, 1).filter(|it| it["pace"]["interval_ms"].as_u64().is_some_and(|ms| ms < 2_000))
    });
}
