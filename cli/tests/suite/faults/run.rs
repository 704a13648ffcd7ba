//! The checker's main loop: write, inject a fault, recover, read back and judge.

use std::collections::BTreeSet;
use std::time::Instant;

use serde::Serialize;

use super::branches;
use super::clients::Pool;
use super::history::{Injection, Observation};
use super::nemesis::Nemesis;
use super::schedule::{Fault, schedule};
use super::settings::Settings;
use super::testbed::{Testbed, ensure, name, names, retry};
use super::verdict::{Case, Violation};
use super::workload::Workload;

/// The last line of output. `dev/testkit/fault-testing.md` defines the fields.
#[derive(Default, Serialize)]
pub(super) struct Summary {
    faults: usize,
    acknowledged: usize,
    acknowledged_lost: usize,
    durable: usize,
    durable_lost: usize,
    durable_excused: usize,
    conflicts: usize,
    pub(super) violations: usize,
    pub(super) seed: u64,
    pub(super) seconds: u64,
}

/// Runs the whole schedule, prints the timeline and the summary, and panics if a rule was violated.
pub(super) fn check(workload: &'static dyn Workload, settings: &Settings) {
    let started = Instant::now();
    let logs = tempfile::TempDir::with_prefix_in("faults-", env!("CARGO_TARGET_TMPDIR")).unwrap().keep();
    println!("seed {}, logs in {}", settings.seed, logs.display());
    let (mut summary, mut failures) = (Summary { seed: settings.seed, ..Summary::default() }, Vec::new());
    let faults = schedule(settings);
    let shares = faults.chunks(faults.len().div_ceil(settings.nodes.len()));
    for (index, (faults, &nodes)) in shares.zip(&settings.nodes).enumerate() {
        let bed = Testbed::new(workload, settings, nodes, &logs.join(format!("cluster-{}", index + 1)));
        let label = format!("cluster {} ({nodes} nodes, tolerance {})", index + 1, bed.tolerance);
        Run::new(bed, label, &mut summary, &mut failures).run(|run| {
            run.bed.start_nodes();
            run.bed.initialize()?;
            faults.iter().try_for_each(|fault| run.scheduled_round(*fault))
        });
    }
    (summary.violations, summary.seconds) = (failures.len(), started.elapsed().as_secs());
    println!("{}", serde_json::to_string(&summary).unwrap());
    assert!(failures.is_empty(), "{}\nnode logs and timelines: {}", failures.join("\n"), logs.display());
    std::fs::remove_dir_all(logs).unwrap();
}

/// The part of a run that uses one cluster.
pub(super) struct Run<'a> {
    pub(super) bed: Testbed,
    /// Names the current step in failure messages.
    label: String,
    /// Values that are already counted as missing.
    counted: BTreeSet<usize>,
    summary: &'a mut Summary,
    failures: &'a mut Vec<String>,
}

impl<'a> Run<'a> {
    pub(super) fn new(
        bed: Testbed,
        label: String,
        summary: &'a mut Summary,
        failures: &'a mut Vec<String>,
    ) -> Self {
        Self { bed, label, counted: BTreeSet::new(), summary, failures }
    }

    /// Takes the cluster through the steps, and adds its writes to the summary.
    pub(super) fn run(mut self, steps: impl FnOnce(&mut Self) -> Result<(), String>) {
        self.bed.note(&self.label);
        if let Err(error) = steps(&mut self) {
            self.fail(&format!("{error}; abandoning this cluster"));
        }
        if !self.failures.is_empty() {
            self.bed.save_state();
        }
        let writes = self.bed.journal.writes();
        self.summary.acknowledged += writes.iter().filter(|write| write.acknowledged_ms.is_some()).count();
        self.summary.durable += writes.iter().filter(|write| write.durable).count();
    }

    pub(super) fn fail(&mut self, message: &str) {
        self.bed.note(&format!("  VIOLATION: {message}"));
        self.failures.push(format!("{}: {message}", self.label));
    }

    fn scheduled_round(&mut self, fault: Fault) -> Result<(), String> {
        let mut nemesis = Nemesis::new(fault, &self.bed.nodes(), self.bed.wait_for_primary()?);
        self.round(&fault.to_string(), nemesis.record.clone(), |bed, record| {
            let result = nemesis.run(bed);
            *record = nemesis.record;
            result
        })
    }

    /// Judges one fault, which `inject` causes, repairs and adds to `record`. The record names the primary and the
    /// clients. An error means that the cluster cannot be used for further faults.
    pub(super) fn round(
        &mut self,
        fault: &str,
        mut record: Injection,
        inject: impl FnOnce(&mut Testbed, &mut Injection) -> Result<(), String>,
    ) -> Result<(), String> {
        let (nodes, mut pool) = (self.bed.nodes(), Pool::default());
        self.bed.write_durably(&mut pool, &record.clients)?;
        self.summary.faults += 1;
        self.label = format!("fault {} ({fault}, {} nodes)", self.summary.faults, nodes.len());
        let clients = names(&record.clients);
        self.bed.note(&format!("{}: primary {}, clients at {clients}", self.label, name(record.primary)));
        if let Err(error) = inject(&mut self.bed, &mut record) {
            self.fail(&error);
        }
        // A side without clients must get none while it may still have a primary of its own.
        let primary = self.bed.wait_for_primary()?;
        self.bed.write_durably(&mut pool, &nodes)?;
        drop(pool);
        self.bed.note(&format!("  writes are durable through every node, primary {}", name(primary)));
        self.verify(&record, nodes[self.summary.faults % nodes.len()])?;
        self.bed.wait("all problems to clear", || {
            nodes.iter().try_for_each(|node| {
                let status = self.bed.status(*node)?;
                ensure(status["problem"].is_null(), || format!("{}: {}", name(*node), status["problem"]))
            })
        })?;
        branches::unpin(&self.bed)
    }

    /// Reads everything back through a node, resolves conflicts there, and records the verdict.
    fn verify(&mut self, fault: &Injection, node: u8) -> Result<(), String> {
        let (bed, writes) = (&self.bed, self.bed.journal.writes());
        let case = Case { writes: &writes, counted: &self.counted, fault, tolerance: bed.tolerance };
        let mut seen = Observation { running: bed.read(node)?, ..Observation::default() };
        let reported = retry(bed.workload.recovery_timeout() / 4, "every node to report a conflict", || {
            seen.reports = branches::reports(bed)?;
            let is_unreported = case.judge(&seen).violations.contains_key(&Violation::NotReported);
            ensure(!is_unreported, || format!("{:?}", seen.reports))
        });
        if let Err(error) = reported {
            bed.note(&format!("  {error}"));
        }
        let resolved = if seen.conflicts() == 0 {
            Ok(())
        } else if case.judge(&seen).missing.is_empty() {
            branches::keep_running(bed, node, &seen.running)
        } else {
            branches::read_retained(bed, node, &seen.running, &mut seen.retained)
        };
        let verdict = case.judge(&seen);
        bed.note(&format!(
            "  read {}, acknowledged lost {}, durable lost {}, durable excused {}, conflicts {}",
            seen.running.len(),
            verdict.missing.len(),
            verdict.durable_lost,
            verdict.durable_excused,
            seen.conflicts()
        ));
        self.summary.acknowledged_lost += verdict.missing.len();
        self.summary.durable_lost += verdict.durable_lost;
        self.summary.durable_excused += verdict.durable_excused;
        self.summary.conflicts += seen.conflicts();
        self.counted.extend(verdict.missing);
        for (violation, values) in verdict.violations {
            let first = &values[..values.len().min(5)];
            self.fail(&format!("{violation:?}: {} values, starting with {first:?}", values.len()));
        }
        resolved
    }
}
