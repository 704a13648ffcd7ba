//! The checker for synchronous mode: whatever a plain PostgreSQL or SMTP client was told must survive every fault,
//! and so must its connection while its node is in contact with the quorum.

mod clients;
mod connections;
mod ledger;
mod nemesis;
mod smtp;
mod trial;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::Instant;

use serde::Serialize;
use sustain_testkit::random::shuffle;

use super::settings::{Settings, variable};
use super::sites::{THREE_SITES, setup};
use super::testbed::{Testbed, ensure};
use super::workload::Postgres;
use connections::Counts;
use ledger::{Protocol, Tally};
use nemesis::{FAULTS, Fault};
use trial::Trial;

/// The control may happen to lose nothing of one protocol.
const CONTROL_ATTEMPTS: usize = 3;

/// The last line of output. `docs/design/fault-testing.md` defines the fields.
#[derive(Default, Serialize)]
struct Summary {
    faults: usize,
    #[serde(flatten)]
    tally: Tally,
    #[serde(flatten)]
    connections: Counts,
    lost_without_gate: Option<usize>,
    violations: usize,
    seed: u64,
    seconds: u64,
}

struct Checker {
    settings: Settings,
    /// The names in `SUSTAIN_FAULTS_ONLY`.
    only: Option<Vec<String>>,
    summary: Summary,
    failures: Vec<String>,
}

/// Runs the scenarios, prints the timeline and the summary, and panics if a rule was violated.
pub(super) fn check() {
    let settings = Settings { is_synchronous: true, fill_run: true, ..Settings::from_environment() };
    let faults: Vec<&str> = FAULTS.iter().map(|fault| fault.name).chain(["no-gate"]).collect();
    let scenarios = selection("SCENARIOS", &["lan", "sites"]).unwrap_or(vec!["lan".into(), "sites".into()]);
    let logs = tempfile::TempDir::with_prefix_in("sync-", env!("CARGO_TARGET_TMPDIR")).unwrap().keep();
    println!("seed {}, logs in {}", settings.seed, logs.display());
    let (started, summary) = (Instant::now(), Summary { seed: settings.seed, ..Summary::default() });
    let mut checker = Checker { settings, only: selection("ONLY", &faults), summary, failures: Vec::new() };
    for scenario in &scenarios {
        let result = catch_unwind(AssertUnwindSafe(|| checker.scenario(scenario, &logs.join(scenario))));
        if let Err(error) = result.unwrap_or_else(|_| Err("a panic".into())) {
            checker.failures.push(format!("scenario {scenario} was abandoned: {error}"));
        }
    }
    let Checker { mut summary, failures, .. } = checker;
    (summary.violations, summary.seconds) = (failures.len(), started.elapsed().as_secs());
    println!("{}", serde_json::to_string(&summary).unwrap());
    assert!(failures.is_empty(), "{}\nnode logs and timelines: {}", failures.join("\n"), logs.display());
    std::fs::remove_dir_all(logs).unwrap();
}

/// The names in a variable, if it is set.
fn selection(name: &str, known: &[&str]) -> Option<Vec<String>> {
    let check = |name: &str| ensure(known.contains(&name), || format!("expected some of {known:?}"));
    variable(name, |names| names.split(',').map(|name| check(name).map(|()| name.to_owned())).collect())
}

impl Checker {
    fn scenario(&mut self, scenario: &str, logs: &Path) -> Result<(), String> {
        let bed = if scenario == "sites" {
            let mut bed = setup::testbed(&THREE_SITES, &Postgres, &self.settings, logs);
            bed.note("scenario sites");
            setup::form_cluster(&mut bed, &THREE_SITES, &self.settings)?;
            bed
        } else {
            let mut bed = Testbed::new(&Postgres, &self.settings, 3, logs);
            bed.note("scenario lan");
            bed.start_nodes();
            bed
        };
        bed.initialize()?;
        let mut trial = Trial::start(bed);
        let result = self.rounds(&mut trial);
        if let Err(error) = &result {
            trial.bed.note(&format!("  VIOLATION: {error}"));
        }
        if result.is_err() || !self.failures.is_empty() {
            trial.save_state();
        }
        result
    }

    fn is_selected(&self, name: &str) -> bool {
        self.only.as_ref().is_none_or(|names| names.iter().any(|selected| selected == name))
    }

    fn rounds(&mut self, trial: &mut Trial) -> Result<(), String> {
        let is_lan = trial.bed.sites.is_none();
        let mut faults = FAULTS.to_vec();
        faults.retain(|fault| (is_lan || fault.is_for_sites) && self.is_selected(fault.name));
        shuffle(&mut faults, self.settings.seed);
        trial.recover()?;
        let result = faults.iter().try_for_each(|fault| self.round(trial, fault));
        let before = trial.ledger().tally();
        self.summary.tally += before;
        let mut connections = trial.connections();
        self.summary.connections += connections.counts;
        self.failures.append(&mut connections.violations);
        drop(connections);
        result?;
        if is_lan && self.is_selected("no-gate") { self.control(trial, before) } else { Ok(()) }
    }

    fn round(&mut self, trial: &mut Trial, fault: &Fault) -> Result<(), String> {
        self.summary.faults += 1;
        let label = format!("fault {} ({})", self.summary.faults, fault.name);
        let mut violations = Vec::from_iter(trial.inject(&label, fault.inject).err());
        let findings = trial.recover().and_then(|()| trial.verify());
        violations.extend(findings.iter().flatten().map(ToString::to_string));
        violations.append(&mut trial.connections().violations);
        for violation in violations {
            trial.bed.note(&format!("  VIOLATION: {violation}"));
            self.failures.push(format!("{label}: {violation}"));
        }
        findings.map(drop).map_err(|error| format!("{label}: {error}"))
    }

    /// Disables the output gate, and requires that the checker then finds lost writes of each protocol.
    fn control(&mut self, trial: &mut Trial, before: Tally) -> Result<(), String> {
        trial.kill(&[0, 1, 2]);
        trial.bed.has_output_gate = false;
        trial.recover()?;
        let mut undetected = Protocol::ALL.to_vec();
        for _ in 0..CONTROL_ATTEMPTS {
            trial.inject("control without the output gate", nemesis::isolate_then_kill)?;
            trial.recover()?;
            for finding in trial.verify()? {
                trial.bed.note(&format!("  found: {finding}"));
                undetected.retain(|protocol| !finding.is_loss_of(*protocol));
            }
            let lost = trial.ledger().tally().acknowledged_lost - before.acknowledged_lost;
            self.summary.lost_without_gate = Some(lost);
            if undetected.is_empty() {
                return Ok(());
            }
        }
        Err(format!("without the output gate, the checker found no loss for {undetected:?}"))
    }
}
