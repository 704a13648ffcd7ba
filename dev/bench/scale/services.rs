//! The daemons' costs with one, ten and twenty services that each take a snapshot every second.

use std::thread::sleep;
use std::time::{Duration, Instant};

use sustain_testkit::cluster::Layout;
use sustain_testkit::example::copy_example;
use sustain_testkit::report::{Report, Target};

use crate::Outcome;
use crate::observe::{Events, Process, now_ms};
use crate::options::Options;

const NODES: u8 = 3;
const COSTS: [&str; 4] = ["cpu_percent", "written_kb_per_second", "received_kb_per_second", "resident_mb"];

pub(crate) fn measure(options: &Options, report: &mut Report) -> Outcome<()> {
    report.note("input", "the command driver's example, a counter; sums over three daemons");
    let mut totals = Vec::new();
    for services in [1, 10, 20] {
        totals.push(costs(options, services, report)?);
    }
    for (number, name) in COSTS.into_iter().enumerate() {
        let ratio = totals[2][number] / totals[0][number];
        report.judge(&format!("twenty_to_one_{name}"), ratio, Target::AtMost(20.0));
    }
    Ok(())
}

/// Starts a cluster with this many services, and records its [`COSTS`].
fn costs(options: &Options, services: u16, report: &mut Report) -> Outcome<[f64; 4]> {
    let mut cluster = options.cluster(NODES, Layout::Namespaces)?;
    for node in 0..NODES {
        cluster.allow(node.into(), &["command-driver"]);
        cluster.try_spawn(node)?;
    }
    let programs = cluster.directory().join("programs");
    copy_example(&options.scratch, &programs);
    let programs = programs.display().to_string();
    for number in 0..services {
        let settings =
            ["--command-dir", &programs, "--forward", &format!("{}:80", 8_000 + number), "--no-wait"];
        cluster.create_service(0, &format!("counter-{number}"), &settings);
    }
    sleep(Duration::from_secs(3));
    let daemons: Vec<_> =
        (0..NODES.into()).map(|node| Process::of_node(&cluster, node)).collect::<Outcome<_>>()?;
    let sum =
        |counter: fn(Process) -> Outcome<f64>| daemons.iter().map(|it| counter(*it)).sum::<Outcome<f64>>();
    let counters = || {
        Outcome::Ok([sum(Process::cpu_seconds)?, sum(Process::written_bytes)?, sum(Process::received_bytes)?])
    };
    let (begun, begun_ms, before) = (Instant::now(), now_ms(), counters()?);
    sleep(Duration::from_secs(options.pick(12, 4)));
    let (after, seconds) = (counters()?, begun.elapsed().as_secs_f64());
    let rate = |counter: usize| (after[counter] - before[counter]) / seconds;
    let costs = [rate(0) * 100.0, rate(1) / 1e3, rate(2) / 1e3, sum(Process::resident_bytes)? / 1e6];
    let events = Events::since(&cluster, 0, begun_ms)?;
    report.figure(
        &format!("{services}_snapshots_per_second"),
        events.of("snapshot").count() as f64 / events.seconds(),
    );
    COSTS.iter().zip(costs).for_each(|(name, cost)| report.figure(&format!("{services}_{name}"), cost));
    Ok(costs)
}
