//! The health endpoints, the histograms and the example alert rules, against running nodes.

use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

use sustain_testkit::http::{self, Response};

use super::planned;
use crate::cluster::Cluster;
use crate::command_failover::example;
use crate::marks::http_of;
use crate::support::Bench;

const DOCS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs");

/// Waits for a response that `is_awaited` accepts.
fn get(cluster: &Cluster, node: u8, path: &str, is_awaited: impl Fn(&Response) -> bool) -> String {
    let get = || http::get(http_of(cluster, node), path, Duration::from_secs(10)).ok();
    cluster.wait(path, || get().filter(&is_awaited)).body
}

fn value(metrics: &str, name: &str) -> Option<f64> {
    let series = format!("{name}{{service=\"counter\"}} ");
    metrics.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok())
}

/// Three nodes, and the metrics of the second, which has run a drill and then taken over from the first.
fn fail_over(bench: &Bench) -> (Cluster, String) {
    let mut cluster = planned(3, &example(bench), &["--type", "2", "--tolerance", "0"]);
    (0..3).for_each(|node| cluster.spawn(node));
    assert_eq!(cluster.server(None), 0);
    get(&cluster, 1, "/metrics", |got| value(&got.body, "sustain_service_survivable_losses") == Some(1.0));
    cluster.wait("a drill", || cluster.at(1, &["drill", "counter"]));
    cluster.kill(0);
    let is_durable =
        |got: &Response| value(&got.body, "sustain_service_durability_delay_seconds_count") > Some(0.0);
    let metrics = get(&cluster, 1, "/metrics", is_durable);
    (cluster, metrics)
}

#[test]
fn health_and_metrics_follow_a_failover_and_the_loss_of_the_majority() {
    let bench = Bench::new();
    let (mut cluster, metrics) = fail_over(&bench);
    let value = |name: &str| value(&metrics, &format!("sustain_service_{name}")).unwrap();
    assert!(value("failover_duration_seconds_count") >= 1.0, "{metrics}");
    assert!(
        value("failover_duration_seconds_sum") >= 1.2,
        "it must include the heartbeat timeout: {metrics}"
    );
    assert!(value("snapshot_pause_seconds_count") >= 1.0 && value("snapshot_duration_seconds_sum") > 0.0);
    assert_eq!(value("survivable_losses"), 0.0, "{metrics}");

    for document in ["alerts.yml", "reference/status.md"] {
        let text = std::fs::read_to_string(format!("{DOCS}/{document}")).unwrap();
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let names: Vec<&str> = words.filter(|word| word.starts_with("sustain_")).collect();
        assert!(names.len() > 10, "{names:?}");
        for name in names {
            let is_served = ["\n{} ", "\n{}{", "# TYPE {} "]
                .iter()
                .any(|form| metrics.contains(&form.replace("{}", name)));
            // This cluster has no address.
            let is_expected = name != "sustain_address_held";
            assert_eq!(is_served, is_expected, "{document} names {name}, and the metrics are\n{metrics}");
        }
    }

    let has = |status| move |got: &Response| got.status == status;
    for path in ["/healthz", "/readyz", "/readyz?service=counter"] {
        assert_eq!(get(&cluster, 2, path, has(200)), "ok\n");
    }
    get(&cluster, 2, "/readyz?service=other", has(404));
    get(&cluster, 2, "/page/data?range=1y", has(400));
    cluster.kill(1);
    get(&cluster, 2, "/readyz", |got| got.status == 503 && got.body.starts_with("counter is down"));
    get(&cluster, 2, "/readyz?service=counter", has(503));
    get(&cluster, 2, "/healthz", has(200));
    assert_eq!(cluster.status(2).unwrap()["verdicts"][0]["safety"], "down");
}

#[test]
fn the_page_reports_a_failure_without_its_paths_or_output() {
    let bench = Bench::new();
    let programs = example(&bench);
    std::fs::write(programs.join("snapshot"), "#!/bin/sh\necho \"password in $0\" >&2; exit 1\n").unwrap();
    let mut cluster = planned(3, &programs, &[]);
    (0..3).for_each(|node| cluster.spawn(node));
    cluster.wait("the cause in the status", || {
        cluster.status(2).filter(|all| all.to_string().contains("password"))
    });
    for node in [0, 2] {
        let data =
            get(&cluster, node, "/page/data", |got| got.body.contains("node-1 is not taking snapshots"));
        assert!(!data.contains("password") && !data.contains('/'), "{data}");
    }
}

#[test]
#[ignore = "needs promtool; make test-connections SLICE=page runs it"]
fn promtool_accepts_the_metrics_and_the_alert_rules() {
    let promtool = |arguments: &[&str], input: &str| {
        let mut command = Command::new("promtool");
        let mut child = command.args(arguments).current_dir(DOCS).stdin(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        assert!(child.wait().unwrap().success(), "promtool {arguments:?}");
    };
    promtool(&["check", "rules", "alerts.yml"], "");
    promtool(&["test", "rules", "alerts-test.yml"], "");
    promtool(&["check", "metrics"], &fail_over(&Bench::new()).1);
}
