//! The database guest under pressure: a short interval, a slow link, and pgbench.

use std::thread::sleep;
use std::time::Duration;

use sustain_testkit::report::{Report, Target, median};

use crate::Outcome;
use crate::database::{Database, NODES, PRIMARY};
use crate::observe::{Events, Process, now_ms};
use crate::options::Options;

/// Without the second setting, only the ticks that follow a request would take a snapshot.
pub(crate) const SHORT_INTERVAL: [&str; 4] = ["--interval", "100ms", "--idle-interval", "100ms"];

/// The primary's events while a client visits the service for this long.
fn watch(database: &Database, seconds: u64) -> Outcome<Events> {
    let begun_ms = now_ms();
    database.visited(|| sleep(Duration::from_secs(seconds)));
    database.status()?;
    Events::since(&database.cluster, PRIMARY, begun_ms)
}

/// Records how soon snapshots became durable, and returns their number per second.
fn record(report: &mut Report, name: &str, events: &Events) -> f64 {
    report.samples(&format!("{name}_durable_after_seconds"), &events.durability_lags());
    report.figure(&format!("{name}_nothing_durable_seconds"), events.longest_gap());
    report.samples(&format!("{name}_pause_ms"), &events.values("snapshot", "pause_ms"));
    report.figure(&format!("{name}_rebases"), events.of("rebased").count() as f64);
    events.of("snapshot").count() as f64 / events.seconds()
}

/// Measures a guest that has booted with an interval of 100 ms.
pub(crate) fn short_interval(options: &Options, database: &Database, report: &mut Report) -> Outcome<()> {
    report.note("input", "the database guest at 100 ms: two web requests a second, then pgbench");
    report.figure("boot_seconds", database.boot_seconds);
    let rate = record(report, "web", &watch(database, options.pick(40, 10))?);
    // Ticks at the edges of the window may be missed.
    report.judge("web_snapshots_per_second", rate, Target::AtLeast(9.5));
    database.prepare_pgbench()?;
    let begun_ms = now_ms();
    report.figure("pgbench_tps", database.pgbench(options.pick(30, 10))?);
    let rate = record(report, "pgbench", &Events::since(&database.cluster, PRIMARY, begun_ms)?);
    report.figure("pgbench_snapshots_per_second", rate);
    let rate = record(report, "afterwards", &watch(database, options.pick(20, 5))?);
    report.figure("afterwards_snapshots_per_second", rate);
    Ok(())
}

/// Compares durability at 10 Mbit/s with default settings and with frequent rebases.
pub(crate) fn slow_link(options: &Options, database: &Database, report: &mut Report) -> Outcome<()> {
    report.note(
        "input",
        "the database guest at 1 s with two web requests a second; each node uploads 10 Mbit/s",
    );
    database.settle()?;
    (0..NODES).for_each(|node| database.cluster.network().limit_upload(node, 10));
    database.settle()?;
    let usual = watch(database, options.pick(25, 10))?;
    record(report, "default", &usual);
    database.set(&["--rebase-after", "15"])?;
    let rebasing = watch(database, options.pick(65, 40))?;
    record(report, "rebasing", &rebasing);
    if rebasing.of("rebased").count() == 0 {
        return Err("no rebase was completed".into());
    }
    // One interval is the resolution of this comparison.
    report.judge(
        "delay_by_rebase_seconds",
        rebasing.longest_gap() - usual.longest_gap(),
        Target::AtMost(1.0),
    );
    Ok(())
}

/// One run of pgbench.
struct Run {
    tps: f64,
    /// Of QEMU, the primary's daemon, and the standbys together.
    cpu_percent: [f64; 3],
    events: Events,
}

fn run_at(database: &Database, interval: &str, seconds: u64) -> Outcome<Run> {
    // The first snapshot after an hourly run stores all its changes, which must not count against this run.
    database.set(&["--interval", "1s"])?;
    database.settle()?;
    database.set(&["--interval", interval])?;
    let qemu = Process(database.status()?["vm_pid"].as_u64().ok_or("there is no VM")?);
    let processes = [vec![qemu], database.daemons()?].concat();
    let cpu = || processes.iter().map(|process| process.cpu_seconds()).collect::<Outcome<Vec<f64>>>();
    let (begun_ms, before) = (now_ms(), cpu()?);
    let tps = database.pgbench(seconds)?;
    let (after, events) = (cpu()?, Events::since(&database.cluster, PRIMARY, begun_ms)?);
    let used: Vec<f64> =
        after.iter().zip(before).map(|(after, before)| (after - before) * 100.0 / events.seconds()).collect();
    Ok(Run { tps, cpu_percent: [used[0], used[1], used[2..].iter().sum()], events })
}

/// Compares pgbench's rate at an interval of a second and of an hour.
pub(crate) fn throughput(options: &Options, database: &Database, report: &mut Report) -> Outcome<()> {
    report.note(
        "input",
        "the database guest; pgbench at scale 2 with 8 clients, in pairs of alternating order",
    );
    database.set(&["--interval", "1s", "--idle-interval", "1s"])?;
    database.prepare_pgbench()?;
    let (intervals, mut runs) = (["1s", "1h"], [Vec::new(), Vec::new()]);
    for pair in 0..options.pick(4, 2) {
        for side in [pair % 2, 1 - pair % 2] {
            runs[side].push(run_at(database, intervals[side], options.pick(20, 10))?);
        }
    }
    for (interval, runs) in intervals.iter().zip(&runs) {
        let all = |value: &dyn Fn(&Run) -> f64| runs.iter().map(value).collect::<Vec<_>>();
        report.rates(&format!("tps_{interval}"), &all(&|run| run.tps));
        let snapshots = all(&|run| run.events.of("snapshot").count() as f64 / run.events.seconds());
        report.figure(&format!("snapshots_per_second_{interval}"), median(&snapshots));
        for (number, name) in ["qemu", "primary", "standbys"].into_iter().enumerate() {
            report.figure(
                &format!("{name}_cpu_percent_{interval}"),
                median(&all(&|run| run.cpu_percent[number])),
            );
        }
    }
    for field in ["pause_ms", "seconds", "chunks_changed"] {
        let values: Vec<f64> = runs[0].iter().flat_map(|run| run.events.values("snapshot", field)).collect();
        report.samples(&format!("snapshot_{field}"), &values);
    }
    let kept: Vec<f64> =
        runs[0].iter().zip(&runs[1]).map(|(often, rarely)| often.tps / rarely.tps * 100.0).collect();
    let kept = report.rates("kept_percent_of_pairs", &kept);
    report.judge("kept_percent", kept, Target::AtLeast(90.0));
    Ok(())
}
