//! Drills: a node restores the state from which it would take over, or one from the archive, isolated from clients, and
//! probes it. This finds a state that does not work before a failover or a recovery depends on it.

use std::num::NonZeroU16;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rand::{Rng, RngExt};
use sustain_base::error_chain;
use sustain_failover::{Machine, Role};
use sustain_log::Entry;
use sustain_proto::{SnapshotId, Term};
use sustain_vmdriver::{Vm, VmState};
use tokio::sync::oneshot;

use super::Context;
use super::probe::Request;
use super::state_file::StateFile;
use crate::clock::{self, millis};
use crate::config::ResolvedService;
use crate::limits;
use crate::replica::log::LogReplicas;
use crate::service::command::{Answer, Command, Downloaded};
use crate::service::commit::Ports;
use crate::service::status::{DrillOutcome, DrillReport};
use crate::service::types::{DRILL_DIRECTORY, ProblemKind, VmSettings};
use crate::service::vm::{CancelOnDrop, Start, auxiliary};

/// How a restored service is probed, and how often drills run.
#[derive(Debug, Clone)]
pub(crate) struct DrillSettings {
    request: Request,
    /// None if the service has no probe, and only has to keep running.
    guest_port: Option<NonZeroU16>,
    timeout: Duration,
    start_timeout: Duration,
    every: Option<Duration>,
}

impl DrillSettings {
    pub(crate) fn of(service: &ResolvedService) -> Self {
        let probe = service.probe.clone().unwrap_or_default();
        let time = |time: crate::config::Duration| Duration::from_millis(time.as_millis());
        Self {
            request: Request::of(&probe, service),
            // Without a probe there is no meaningful request: an accepted connection says nothing about the guest.
            guest_port: service.probe_port(),
            timeout: time(probe.timeout),
            start_timeout: time(probe.start_timeout),
            every: service.drill_every.map(time),
        }
    }
}

/// Schedules the drills of a service on this node. Dropping it cancels a running drill.
pub(crate) struct Driller {
    settings: DrillSettings,
    vm: VmSettings,
    /// Persists `last`.
    file: StateFile,
    last: Option<DrillReport>,
    logs: LogReplicas,
    running: Option<Running>,
    due_ms: u64,
}

/// A drill in progress.
struct Running {
    cancel: CancelOnDrop,
    /// The caller that waits for it.
    answer: Option<Answer<DrillOutcome>>,
    /// This node's role when it began.
    role: Role,
    /// Whether it tests the archive, which keeps its own record of drills.
    is_of_archive: bool,
}

impl Driller {
    pub(crate) fn new(
        settings: DrillSettings,
        vm: &VmSettings,
        logs: LogReplicas,
        now_ms: u64,
        random: &mut impl Rng,
    ) -> Self {
        let file = StateFile::new(&vm.run, "drill.json");
        let last: Option<DrillReport> = file.read();
        let every_ms = settings.every.map_or(u64::MAX, millis);
        // A random delay keeps nodes from drilling together, or while the cluster is still starting.
        let first_ms = millis(limits::DRILL_FIRST);
        let soon_ms = random.random_range(first_ms / 2..first_ms).min(every_ms);
        let since_ms = |last: &DrillReport| clock::wall_ms().saturating_sub(last.at_ms);
        let left_ms = last.as_ref().map_or(0, |last| every_ms.saturating_sub(since_ms(last)));
        let due_ms = now_ms.saturating_add(left_ms.max(soon_ms));
        Self { settings, vm: vm.isolated(DRILL_DIRECTORY), file, last, logs, running: None, due_ms }
    }

    pub(crate) fn reconfigure(&mut self, settings: DrillSettings, vm: &VmSettings, now_ms: u64) {
        self.due_ms = self.due_ms.min(now_ms.saturating_add(settings.every.map_or(u64::MAX, millis)));
        (self.settings, self.vm) = (settings, vm.isolated(DRILL_DIRECTORY));
    }

    pub(crate) const fn last(&self) -> Option<&DrillReport> {
        self.last.as_ref()
    }

    /// Starts a drill of a downloaded snapshot, or else of this node's own state. The caller receives its report, or
    /// the reason why it cannot run.
    pub(crate) fn start(
        &mut self,
        cx: &Context,
        machine: &Machine,
        downloaded: Option<Downloaded>,
        answer: Option<Answer<DrillOutcome>>,
    ) {
        let is_of_archive = downloaded.is_some();
        match self.prepare(machine, downloaded) {
            Ok(drill) => {
                let running =
                    Running { cancel: CancelOnDrop::default(), answer, role: machine.role(), is_of_archive };
                let cancelled = self.running.insert(running).cancel.flag();
                cx.spawn(async move { Some(Command::Drilled(drill.run(cancelled).await)) });
            }
            Err(refusal) => {
                if let Some(answer) = answer {
                    let _ = answer.send(Err(refusal.to_owned()));
                }
            }
        }
    }

    fn prepare(&self, machine: &Machine, downloaded: Option<Downloaded>) -> Result<Drill, &'static str> {
        match machine.role() {
            Role::Server if downloaded.is_none() => return Err("the service runs here: ask another node"),
            Role::Server | Role::Candidate => {}
            _ => return Err("this node is about to take over the service"),
        }
        if self.running.is_some() {
            return Err("a drill is already running");
        }
        let settings = self.settings.clone();
        if let Some(Downloaded { store, snapshot, seq }) = downloaded {
            let vm = VmSettings { store, ..self.vm.clone() };
            return Ok(Drill {
                settings,
                vm,
                snapshot,
                seq,
                origin: Origin::Downloaded,
                entries: Vec::new(),
            });
        }
        let mark = machine.watermark();
        let (term, (snapshot, seq)) = mark
            .and_then(|mark| Some((mark.term, mark.durable?)))
            .ok_or("no snapshot is known to be durable")?;
        let origin = if machine.has_log() { Origin::Log(self.logs.clone(), term) } else { Origin::Replicas };
        Ok(Drill { settings, vm: self.vm.clone(), snapshot, seq, origin, entries: Vec::new() })
    }

    /// Starts a drill that is due, and cancels a running one if this node's role changes.
    pub(crate) fn tick(&mut self, cx: &Context, machine: &Machine, is_powered: bool) {
        if let Some(running) = &self.running {
            if running.role != machine.role() {
                running.cancel.cancel();
            }
            return;
        }
        let is_due = self.settings.every.is_some() && cx.now_ms() >= self.due_ms;
        if is_due && is_powered {
            self.start(cx, machine, None, None);
        }
    }

    /// A drill has ended. There is no outcome if it was cancelled.
    pub(crate) fn finished(&mut self, cx: &mut Context, outcome: Option<DrillOutcome>) {
        let Some(Running { answer, is_of_archive, .. }) = self.running.take() else { return };
        if !is_of_archive {
            self.due_ms = cx.now_ms() + self.settings.every.map_or(0, millis);
            if let Some(outcome) = &outcome {
                self.record(cx, &outcome.report);
            }
        }
        if let Some(answer) = answer {
            let cancelled = || "it was cancelled because this node may take over the service".to_owned();
            let _ = answer.send(outcome.ok_or_else(cancelled));
        }
    }

    fn record(&mut self, cx: &mut Context, report: &DrillReport) {
        match &report.failure {
            None => {
                tracing::info!(service = %cx.service, seq = report.seq, "drill passed");
                cx.problems.clear(&[ProblemKind::Drill]);
            }
            Some(why) => {
                let what = format!(
                    "a drill failed: the service does not resume from snapshot {}: {why}",
                    report.seq
                );
                cx.raise(ProblemKind::Drill, what);
            }
        }
        self.last = Some(report.clone());
        self.file.write(&cx.tasks, &self.last);
    }
}

/// Where the state of a drill comes from.
enum Origin {
    /// The newest durable snapshot, which may be on other nodes.
    Replicas,
    /// This node's replica of the log, if it follows the primary of this term, and otherwise that snapshot.
    Log(LogReplicas, Term),
    /// A snapshot that is complete in the drill's store.
    Downloaded,
}

/// One drill.
struct Drill {
    settings: DrillSettings,
    vm: VmSettings,
    snapshot: SnapshotId,
    seq: u64,
    origin: Origin,
    /// The entries of the log that follow the snapshot.
    entries: Vec<Entry>,
}

impl Drill {
    /// Makes the drill's snapshot complete here. With a log, that is the snapshot which its tail follows.
    async fn fetch(&mut self) -> Result<auxiliary::Fetched, String> {
        let (logs, term) = match &self.origin {
            Origin::Downloaded => return Ok(auxiliary::keep(&self.vm, self.snapshot)),
            Origin::Replicas => return auxiliary::fetch(&self.vm, self.snapshot).await,
            Origin::Log(logs, term) => (logs.clone(), *term),
        };
        let VmSettings { store, service, .. } = self.vm.clone();
        let read = tokio::task::spawn_blocking(move || {
            let tail =
                logs.unsaved_tail(&service).map_err(|error| format!("cannot read the log: {error}"))?;
            Ok::<_, String>((tail, store.snapshots(Some(&service)).map_err(|error| error_chain(&error))?))
        });
        let (tail, stored) = read.await.map_err(|error| error.to_string())??;
        if let Some(tail) =
            tail.filter(|tail| tail.entries.last().is_some_and(|it| it.position().term == term))
            && let Some(start) =
                stored.iter().rfind(|it| it.term == tail.snapshot.term && it.seq == tail.snapshot.seq)
        {
            self.snapshot = start.id;
            self.seq = start.seq;
            self.entries = tail.entries;
        }
        auxiliary::fetch(&self.vm, self.snapshot).await
    }

    /// Returns none if it was cancelled.
    async fn run(mut self, cancelled: Arc<AtomicBool>) -> Option<DrillOutcome> {
        let began = Instant::now();
        let fetched = self.fetch().await;
        let log_entries = if self.entries.is_empty() { None } else { Some(self.entries.len()) };
        let mut report = DrillReport {
            at_ms: clock::wall_ms(),
            snapshot: self.snapshot,
            seq: self.seq,
            age_ms: 0,
            bytes_fetched: 0,
            gather_ms: 0,
            restore_ms: 0,
            answer_ms: None,
            failure: None,
        };
        let fetched = match fetched {
            Ok(fetched) => fetched,
            Err(why) => {
                report.failure = Some(why);
                return Some(DrillOutcome { report, log_entries });
            }
        };
        report.bytes_fetched = fetched.bytes_downloaded;
        report.gather_ms = millis(began.elapsed());
        let (sender, receiver) = oneshot::channel();
        // A dedicated thread, because the VM dies with the thread that started it.
        let thread = std::thread::Builder::new().name("drill".to_owned()).spawn(move || {
            let outcome = self.restore(&fetched, &mut report, &cancelled);
            report.failure = outcome.err();
            report.at_ms = clock::wall_ms();
            let is_cancelled = cancelled.load(Ordering::Acquire);
            let _ = sender.send(if is_cancelled { None } else { Some(DrillOutcome { report, log_entries }) });
        });
        thread.ok()?;
        receiver.await.ok()?
    }

    fn restore(
        &self,
        fetched: &auxiliary::Fetched,
        report: &mut DrillReport,
        cancelled: &AtomicBool,
    ) -> Result<(), String> {
        let began = Instant::now();
        let (snapshot, time_ms) = auxiliary::find(&self.vm, fetched)?;
        (report.snapshot, report.age_ms) = (snapshot, report.at_ms.saturating_sub(time_ms));
        let (mut vm, start) = auxiliary::start(&self.vm, snapshot, &self.entries, cancelled)?;
        report.restore_ms = millis(began.elapsed());
        let boot_time = if start == Start::Booted { self.settings.start_timeout } else { Duration::ZERO };
        let outcome = self.probe(&mut *vm, boot_time.max(limits::DRILL_PATIENCE), cancelled);
        auxiliary::stop(vm, &self.vm.run);
        report.answer_ms = outcome?.map(millis);
        Ok(())
    }

    /// Probes the restored service until it passes, and returns how long that took. A service without a probe only has
    /// to keep running for a while, and the result is none.
    fn probe(
        &self,
        vm: &mut dyn Vm,
        patience: Duration,
        cancelled: &AtomicBool,
    ) -> Result<Option<Duration>, String> {
        let began = Instant::now();
        let ports = Ports::new(vm.forwards());
        let address = self.settings.guest_port.and_then(|port| ports.address(port));
        loop {
            if let VmState::Exited(report) = vm.state() {
                return Err(format!("it exited: {report}"));
            }
            let outcome = address.map(|address| {
                self.vm.runtime.block_on(self.settings.request.send(address, self.settings.timeout))
            });
            match outcome {
                Some(Ok(())) => return Ok(Some(began.elapsed())),
                None if began.elapsed() >= limits::EARLY_EXIT => return Ok(None),
                Some(Err(error)) if began.elapsed() >= patience => {
                    return Err(error_chain(&error));
                }
                _ if cancelled.load(Ordering::Acquire) => return Err("it was cancelled".to_owned()),
                _ => std::thread::sleep(limits::VM_WATCH),
            }
        }
    }
}
