//! The checker on PCs in different places: runs scenarios, and compares their figures with the targets.

mod events;
mod paths;
mod scenarios;
pub(super) mod setup;
mod traffic;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use serde::Serialize;

use super::run::{Run, Summary};
use super::settings::{Settings, variable};
use super::workload::List;
use scenarios::{ALL, Scenario};
pub(super) use scenarios::{HOME_AND_WITNESS, SHORT, THREE_SITES};

/// What the scenarios measure. A figure is `None` if no scenario has produced it.
#[derive(Default, Serialize)]
struct Figures {
    false_failovers: usize,
    reconnect_ms: Option<u64>,
    direct_again_ms: Option<u64>,
    added_delay_ms: Option<u64>,
    added_delay_median_ms: Option<u64>,
    added_delay_max_ms: Option<u64>,
    uplink_used_percent: Option<u64>,
    relay_share_used_percent: Option<u64>,
}

/// The last line of output. `dev/testkit/fault-testing.md` defines the fields.
#[derive(Default, Serialize)]
struct Report {
    #[serde(flatten)]
    summary: Summary,
    #[serde(flatten)]
    figures: Figures,
}

/// A scenario in progress.
struct Trial<'a, 'b> {
    run: &'a mut Run<'b>,
    figures: &'a mut Figures,
}

/// The scenarios that `SUSTAIN_FAULTS_SCENARIOS` names, or all.
pub(super) fn selected() -> Vec<Scenario> {
    let find = |name: &str| ALL.into_iter().find(|it| it.name == name).ok_or(format!("no scenario {name}"));
    variable("SCENARIOS", |names| names.split(',').map(find).collect()).unwrap_or(ALL.to_vec())
}

/// Runs the scenarios, prints the timeline and the report, and panics if a rule was violated or a target missed.
pub(super) fn check(scenarios: &[Scenario]) {
    let (started, settings) = (Instant::now(), Settings::from_environment());
    let logs = tempfile::TempDir::with_prefix_in("sites-", env!("CARGO_TARGET_TMPDIR")).unwrap().keep();
    println!("seed {}, logs in {}", settings.seed, logs.display());
    let (mut report, mut failures) = (Report::default(), Vec::new());
    for scenario in scenarios {
        let Report { summary, figures } = &mut report;
        let finished = catch_unwind(AssertUnwindSafe(|| {
            let bed = setup::testbed(scenario, &List, &settings, &logs.join(scenario.name));
            Run::new(bed, format!("scenario {}", scenario.name), summary, &mut failures).run(|run| {
                setup::form_cluster(&mut run.bed, scenario, &settings)?;
                (scenario.steps)(&mut Trial { run, figures })
            });
        }));
        if finished.is_err() {
            failures.push(format!("scenario {} panicked", scenario.name));
        }
    }
    let summary = &mut report.summary;
    (summary.violations, summary.seed, summary.seconds) =
        (failures.len(), settings.seed, started.elapsed().as_secs());
    println!("{}", serde_json::to_string(&report).unwrap());
    assert!(failures.is_empty(), "{}\nnode logs and timelines: {}", failures.join("\n"), logs.display());
    std::fs::remove_dir_all(logs).unwrap();
}
