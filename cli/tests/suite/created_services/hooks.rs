//! What a service's hook is told, and what follows from its failures.

use std::fs;

use serde_json::Value;

use super::{count, expect, wait_for_text};
use crate::cluster::Cluster;
use crate::command_failover::example;
use crate::support::Bench;

/// Starts a service on the first of two nodes. Its hook is a script that gets the location as `$0`.
fn with_hook(bench: &Bench, script: &str) -> Cluster {
    let mut cluster = Cluster::planned(2, &[]);
    for node in 0..2 {
        cluster.allow(node.into(), &["command-driver", "hooks"]);
        cluster.spawn(node);
    }
    let script = format!("--hook-arg={script}");
    cluster.create_example(0, "counter", &example(bench), &["--hook=/bin/sh", "--hook-arg=-c", &script]);
    cluster
}

/// Regression: the hook was told `nowhere`, so a floating address vanished while its clients should have waited.
#[test]
fn the_service_stays_where_it_is_while_a_command_holds_its_clients() {
    let bench = Bench::new();
    let file = bench.write("calls", b"");
    let cluster = with_hook(&bench, &format!("echo $0 >> {file:?}"));
    let calls = || fs::read_to_string(&file).unwrap();
    let has_call = |location: &str| calls().lines().any(|call| call == location);
    cluster.wait("the first calls", || (has_call("here") && has_call("elsewhere")).then_some(()));
    count(&cluster, 0);
    expect(&cluster, 0, "pin counter@latest --name good", 0, "good");
    fs::write(&file, "").unwrap();

    expect(&cluster, 0, "rollback counter --to good --yes", 0, "to undo this");
    expect(&cluster, 0, "service restart counter --yes", 0, "counter");
    count(&cluster, 0);
    cluster.wait("a further call", || has_call("here").then_some(()));
    assert!(!has_call("nowhere"), "{}", calls());

    expect(&cluster, 0, "service stop counter --yes", 0, "counter");
    cluster.wait("the withdrawal", || has_call("nowhere").then_some(()));
}

#[test]
fn a_failing_hook_is_a_problem_until_it_works_or_is_removed() {
    let bench = Bench::new();
    let failing = bench.write("failing", b"elsewhere");
    let cluster =
        with_hook(&bench, &format!("! grep -qx $0 {failing:?} || {{ echo no permission >&2; exit 2; }}"));
    let wait_for = |node: usize, safety: &str, failure: Option<&str>| {
        cluster.wait(&format!("{safety} with {failure:?} on node-{}", node + 1), || {
            let status = cluster.admin(node, "/v1/status").ok()?;
            let problems: Vec<&str> =
                status["problems"].as_array()?.iter().filter_map(Value::as_str).collect();
            let is_expected = match failure {
                None => problems.is_empty(),
                Some(location) => {
                    let words = format!("failed for `{location}`: exit status: 2; stderr: no permission");
                    problems.iter().any(|problem| problem.contains(&words))
                }
            };
            (is_expected && status["verdicts"][0]["safety"] == safety).then_some(())
        });
    };
    wait_for(1, "safe", Some("elsewhere"));
    fs::write(&failing, "").unwrap();
    wait_for(1, "safe", None);

    fs::write(&failing, "here").unwrap();
    wait_for(0, "at-risk", Some("here"));
    wait_for(1, "safe", Some("here"));
    expect(&cluster, 1, "status --check", 1, "no permission");
    wait_for_text(&cluster, 0, "status", "counter is not healthy");
    expect(&cluster, 0, "service set counter --hook none", 0, "counter");
    wait_for(0, "safe", None);
}
