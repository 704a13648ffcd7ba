//! The checker for synchronous mode: whatever a plain PostgreSQL or SMTP client was told must survive every fault,
//! and so must its connection while its node is in contact with the quorum. Replies must also come in time.
//! [`disk_mode`] has the rules that differ in disk mode.

mod bridged;
mod clients;
mod commands;
mod connections;
mod disk_mode;
mod footprint;
mod gaps;
mod ledger;
mod nemesis;
mod partition;
mod sickness;
mod smtp;
mod trial;
mod uplink;
mod witness;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::Serialize;
use sustain_node::config::DurabilityMode;
use sustain_testkit::random::shuffle;

use super::settings::{Settings, variable};
use super::sites::{THREE_SITES, setup};
use super::testbed::{Testbed, ensure};
use super::workload::Postgres;
use connections::Counts;
use footprint::Footprint;
use ledger::{Protocol, Tally};
use nemesis::{Fault, Place};
use trial::Trial;

/// The control may happen to lose nothing of one protocol.
const CONTROL_ATTEMPTS: usize = 3;

const SCENARIOS: [&str; 5] = ["lan", "sites", "uplink", "bridged", "witness"];

fn all_faults() -> impl Iterator<Item = Fault> {
    nemesis::FAULTS
        .into_iter()
        .chain(sickness::FAULTS)
        .chain(uplink::FAULTS)
        .chain(bridged::FAULTS)
        .chain(witness::FAULTS)
        .chain(commands::FAULTS)
}

/// The faults of a scenario.
fn faults_of(scenario: &str) -> Vec<Fault> {
    let belongs = |fault: &Fault| match fault.place {
        Place::Lan => scenario == "lan",
        Place::LanAndSites => scenario == "lan" || scenario == "sites",
        Place::Uplink => scenario == "uplink",
        Place::Bridged => scenario == "bridged",
        Place::Witness => scenario == "witness",
    };
    let borrowed: &[&str] = match scenario {
        "bridged" => &bridged::BORROWED,
        "witness" => &witness::BORROWED,
        _ => &[],
    };
    let borrow = |name: &&str| faults_of("lan").into_iter().find(|fault| fault.name == *name).unwrap();
    all_faults().filter(belongs).chain(borrowed.iter().map(borrow)).collect()
}

/// The last line of output. `dev/testkit/fault-testing.md` defines the fields.
#[derive(Default, Serialize)]
struct Summary {
    faults: usize,
    #[serde(flatten)]
    tally: Tally,
    #[serde(flatten)]
    connections: Counts,
    lost_without_gate: Option<usize>,
    file_systems_checked: usize,
    safe_tested: usize,
    false_safe: usize,
    longest_gap_ms: BTreeMap<&'static str, u128>,
    uplink_used_percent: BTreeMap<&'static str, u64>,
    witness: Option<Footprint>,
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
pub(super) fn check(mode: DurabilityMode) {
    let settings = Settings { mode, fill_run: true, ..Settings::from_environment() };
    let faults: Vec<&str> = all_faults().map(|fault| fault.name).chain(["no-gate"]).collect();
    let scenarios = selection("SCENARIOS", &SCENARIOS).unwrap_or(SCENARIOS.map(String::from).into());
    let logs = tempfile::TempDir::with_prefix_in("sync-", env!("CARGO_TARGET_TMPDIR")).unwrap().keep();
    println!("seed {}, logs in {}", settings.seed, logs.display());
    let (started, summary) = (Instant::now(), Summary { seed: settings.seed, ..Summary::default() });
    let mut checker = Checker { settings, only: selection("ONLY", &faults), summary, failures: Vec::new() };
    for scenario in &scenarios {
        // A scenario may move its thread into another network namespace.
        let run = || checker.scenario(scenario, &logs.join(scenario));
        let result = std::thread::scope(|scope| scope.spawn(run).join());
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
        let mut bed = if scenario == "sites" {
            let mut bed = setup::testbed(&THREE_SITES, &Postgres::Forwarded, &self.settings, logs);
            bed.note("scenario sites");
            setup::form_cluster(&mut bed, &THREE_SITES, &self.settings)?;
            bed
        } else if scenario == "uplink" {
            uplink::testbed(&self.settings, logs)?
        } else if scenario == "bridged" {
            bridged::testbed(&self.settings, logs)?
        } else if scenario == "witness" {
            witness::testbed(&self.settings, logs)?
        } else {
            let mut bed = Testbed::new(&Postgres::Forwarded, &self.settings, 3, logs);
            bed.note("scenario lan");
            bed.start_nodes();
            bed
        };
        bed.boot_time = (self.settings.mode == DurabilityMode::Disk).then_some(disk_mode::BOOT_TIME);
        bed.initialize()?;
        let mut trial = Trial::start(bed, (scenario == "uplink").then_some(uplink::MEGABITS));
        let result = self.rounds(&mut trial, scenario);
        if let Err(error) = &result {
            trial.bed.note(&format!("  VIOLATION: {error}"));
        }
        if result.is_err() || !self.failures.is_empty() {
            trial.save_state();
        }
        if trial.bed.is_bridged() {
            // Once the guest is gone, nothing would close their connections.
            trial.clients.stop();
        }
        result
    }

    fn is_selected(&self, name: &str) -> bool {
        self.only.as_ref().is_none_or(|names| names.iter().any(|selected| selected == name))
    }

    fn rounds(&mut self, trial: &mut Trial, scenario: &str) -> Result<(), String> {
        let mut faults = faults_of(scenario);
        faults.retain(|fault| self.is_selected(fault.name));
        if trial.bed.is_disk_mode() {
            faults.retain(disk_mode::applies);
        } else {
            faults.iter_mut().for_each(uplink::allow_for_throttling);
        }
        shuffle(&mut faults, self.settings.seed);
        trial.recover()?;
        let result = faults.iter().try_for_each(|fault| self.round(trial, fault));
        let before = trial.ledger().tally();
        self.summary.tally += before;
        self.summary.safe_tested += trial.safe_tested;
        self.summary.false_safe += trial.false_safe;
        let mut connections = trial.connections();
        self.summary.connections += connections.counts;
        self.failures.append(&mut connections.violations);
        drop(connections);
        if let Some(meter) = trial.meter.take() {
            let footprint = meter.finish(&trial.bed);
            self.failures.extend(footprint.violations());
            self.summary.witness = Some(footprint);
        }
        result?;
        if scenario == "lan" && self.is_selected("no-gate") { self.control(trial, before) } else { Ok(()) }
    }

    fn round(&mut self, trial: &mut Trial, fault: &Fault) -> Result<(), String> {
        self.summary.faults += 1;
        let label = format!("fault {} ({})", self.summary.faults, fault.name);
        let boot = disk_mode::boot_id(trial)?;
        let mut violations = Vec::from_iter(trial.inject(&label, fault.inject).err());
        let recovered = trial.recover();
        let has_booted = recovered.is_ok() && disk_mode::boot_id(trial)? != boot;
        let boot_time = if has_booted { disk_mode::BOOT_TIME } else { Duration::ZERO };
        violations.extend(self.judge_gaps(trial, &Fault { gap_max: fault.gap_max + boot_time, ..*fault }));
        if has_booted {
            violations.extend(disk_mode::judge_boot(trial, fault).err());
            self.summary.file_systems_checked += 1;
        }
        if let Some(used) = trial.uplink_used.take() {
            self.summary.uplink_used_percent.insert(fault.name, used);
        }
        let findings = recovered.and_then(|()| trial.verify());
        violations.extend(findings.iter().flatten().map(ToString::to_string));
        violations.append(&mut trial.connections().violations);
        for violation in violations {
            trial.bed.note(&format!("  VIOLATION: {violation}"));
            self.failures.push(format!("{label}: {violation}"));
        }
        findings.map(drop).map_err(|error| format!("{label}: {error}"))
    }

    /// Records the longest gap since the fault was injected, and describes it if it exceeds the fault's bound.
    fn judge_gaps(&mut self, trial: &Trial, fault: &Fault) -> Option<String> {
        let now = Instant::now();
        let longest = |protocol: &Protocol| (*protocol, trial.gaps().longest(*protocol, now));
        let gaps: BTreeMap<_, _> = Protocol::of(&trial.bed).iter().map(longest).collect();
        for (protocol, gap) in &gaps {
            let age = now.saturating_duration_since(gap.ended);
            trial
                .bed
                .note(&format!("  longest gap of {protocol:?}: {:.2?}, until {age:.2?} ago", gap.length));
        }
        let gap = gaps.into_values().max().unwrap().length;
        let longest_ms = self.summary.longest_gap_ms.entry(fault.name).or_default();
        *longest_ms = gap.as_millis().max(*longest_ms);
        (gap > fault.gap_max)
            .then(|| format!("a client had no reply for {gap:.2?}; the bound is {:?}", fault.gap_max))
    }

    /// Disables the output gate, or in disk mode the flushes, and requires that the checker then finds lost writes.
    fn control(&mut self, trial: &mut Trial, before: Tally) -> Result<(), String> {
        trial.kill(&[0, 1, 2]);
        // A lease ends too soon for the slow exchange of a message.
        let (switch, mut undetected) = if trial.bed.is_disk_mode() {
            ("SUSTAIN_TEST_IGNORE_FLUSHES", vec![Protocol::Postgres, Protocol::Sqlite])
        } else {
            ("SUSTAIN_TEST_NO_OUTPUT_GATE", vec![Protocol::Postgres, Protocol::Smtp])
        };
        trial.bed.test_switch = Some(switch);
        trial.recover()?;
        for _ in 0..CONTROL_ATTEMPTS {
            trial.inject(&format!("control with {switch}"), nemesis::isolate_then_kill)?;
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
        Err(format!("with {switch}, the checker found no loss for {undetected:?}"))
    }
}
