//! The cost of an idle service with default settings and one client connection a minute.

use std::thread::sleep;
use std::time::{Duration, Instant};

use sustain_testkit::report::{Report, Target, greatest};

use crate::Outcome;
use crate::database::{Database, PRIMARY, REBASE_AFTER};
use crate::observe::{Events, now_ms};
use crate::options::Options;

const MINUTE: Duration = Duration::from_secs(60);
const DAY_SECONDS: f64 = 86_400.0;

pub(crate) fn measure(options: &Options, database: &Database, report: &mut Report) -> Outcome<()> {
    let minutes = options.pick(3, 1);
    report.note(
        "input",
        &format!("the database guest; a day is extrapolated from {minutes} minutes and one rebase"),
    );
    report.figure("boot_seconds", database.boot_seconds);
    let daemons = database.daemons()?;
    let counters = || -> Outcome<Vec<[f64; 3]>> {
        daemons.iter().map(|it| Ok([it.received_bytes()?, it.written_bytes()?, it.cpu_seconds()?])).collect()
    };
    // The first base is from the middle of the boot.
    database.rebase()?;
    // The interval stretches only a minute after a boot, and free memory is released periodically.
    sleep(options.pick(Duration::from_secs(70), Duration::ZERO));
    let (begun_ms, before, mut resident) = (now_ms(), counters()?, Vec::new());
    for _ in 0..minutes {
        let started = Instant::now();
        database.visit()?;
        while started.elapsed() < MINUTE {
            resident.push(daemons[PRIMARY].resident_bytes()? / 1e6);
            sleep(Duration::from_secs(1));
        }
    }
    let (after, events) = (counters()?, Events::since(&database.cluster, PRIMARY, begun_ms)?);
    let standbys = || (0..daemons.len()).filter(|node| *node != PRIMARY);
    let standby_resident: Outcome<Vec<f64>> = standbys().map(|node| daemons[node].resident_bytes()).collect();
    // Rebases are hours apart, so the window bears its share of one.
    database.rebase()?;
    let (rebased, share) = (counters()?, events.of("snapshot").count() as f64 / f64::from(REBASE_AFTER));
    let rate = |node: usize, counter: usize| {
        let [before, after, rebased] = [&before, &after, &rebased].map(|counters| counters[node][counter]);
        (after - before + (rebased - after) * share) / events.seconds()
    };
    let received: Vec<f64> = standbys().map(|node| rebased[node][0] - after[node][0]).collect();
    report.figure("rebase_received_mb", greatest(&received) / 1e6);
    let worst = |counter| greatest(&standbys().map(|node| rate(node, counter)).collect::<Vec<_>>());
    report.figure("snapshots", events.of("snapshot").count() as f64);
    report.figure("rebases", events.of("rebased").count() as f64);
    report.judge("standby_received_gb_per_day", worst(0) * DAY_SECONDS / 1e9, Target::AtMost(2.0));
    report.judge("standby_written_gb_per_day", worst(1) * DAY_SECONDS / 1e9, Target::AtMost(2.0));
    report.judge("standby_cpu_percent", worst(2) * 100.0, Target::AtMost(1.0));
    report.judge("primary_cpu_percent", rate(PRIMARY, 2) * 100.0, Target::AtMost(2.0));
    report.samples("primary_resident_mb", &resident);
    report.judge("primary_resident_mb_max", greatest(&resident), Target::AtMost(150.0));
    report.judge("standby_resident_mb", greatest(&standby_resident?) / 1e6, Target::AtMost(150.0));
    Ok(())
}
