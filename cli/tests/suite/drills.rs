//! Drills: trial restores beside the running service.

use std::fs;
use std::path::Path;

use crate::cluster::Cluster;
use crate::command_failover::{count_durably, example, planned_with};
use crate::support::{Bench, PROGRAM, processes_with, snapctl};

fn start(programs: &Path, options: &[&str]) -> Cluster {
    let mut cluster =
        planned_with(PROGRAM.as_ref(), programs, &[&["--probe", "http:/peek"], options].concat());
    (0..4).for_each(|node| cluster.spawn(node));
    cluster
}

#[test]
fn a_drill_restores_the_newest_durable_snapshot_without_disturbing_the_service() {
    let bench = Bench::new();
    let programs = example(&bench);
    let cluster = start(&programs, &[]);
    let primary = cluster.server(None);
    let (counted, id) = count_durably(&cluster, primary);
    let durable_seq = |node: usize| cluster.status(node)?["services"][0]["durable_seq"].as_u64();
    let durable = durable_seq(primary);
    cluster.wait("the standby to learn of the durable snapshot", || {
        durable_seq(2).filter(|seq| Some(*seq) >= durable)
    });
    let report = cluster.wait("a drill", || cluster.at(2, &["drill", "counter"]));
    assert!(report["failure"].is_null() && report["answer_ms"].is_u64(), "{report}");
    assert!(report["seq"].as_u64() >= durable, "{durable:?}: {report}");
    let shown = cluster.status(2).unwrap()["services"][0]["drill"].clone();
    assert_eq!(shown, report);

    let (next, same) = cluster.wait("a response", || cluster.ask(3, "/count"));
    assert!(same == id && next > counted, "{counted} was counted, and then {next}");
    let refused =
        snapctl().args(["drill", "counter", "--config"]).arg(cluster.config(primary)).output().unwrap();
    let stderr = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(refused.status.code() == Some(11) && stderr.contains("ask another node"), "{stderr}");
    let server_program = programs.join("server");
    assert_eq!(
        processes_with(&format!("{}\0127", server_program.display())).len(),
        1,
        "only the service runs"
    );
}

/// Fails while the file `full` exists.
const RESTORE: &str = r#"#!/bin/sh
here=$(dirname "$0")
[ ! -e "$here/full" ] || { echo "the disk is full" >&2; exit 1; }
exec "$here/restore-well"
"#;

#[test]
fn scheduled_drills_detect_a_standby_that_could_not_take_over() {
    let bench = Bench::new();
    let programs = example(&bench);
    fs::copy(programs.join("restore"), programs.join("restore-well")).unwrap();
    fs::write(programs.join("restore"), RESTORE).unwrap();
    fs::write(programs.join("full"), "").unwrap();
    let cluster = start(&programs, &["--drill-every", "1s"]);
    let primary = cluster.server(None);
    let standby = (primary + 1) % 4;
    let problem =
        |node: usize| cluster.status(node)?["services"][0]["problem"]["what"].as_str().map(str::to_owned);
    let what = cluster.wait("the problem", || problem(standby));
    assert!(what.contains("a drill failed") && what.contains("the disk is full"), "{what}");
    assert_eq!(problem(primary), None, "the primary must be unaffected");
    fs::remove_file(programs.join("full")).unwrap();
    cluster.wait("a successful drill", || {
        let service = cluster.status(standby)?["services"][0].clone();
        (service["problem"].is_null() && service["drill"]["failure"].is_null()).then_some(())
    });
}
