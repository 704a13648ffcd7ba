//! Drills: a standby restores the newest durable snapshot, isolated from clients, and probes it. This finds a snapshot
//! that does not work before a failover depends on it.

use std::num::NonZeroU16;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rand::Rng;
use sustain_proto::SnapshotId;
use sustain_store::error_chain;
use sustain_vmdriver::{Vm, VmState};
use tokio::sync::oneshot;

use super::Context;
use super::probe::Request;
use super::state_file::StateFile;
use crate::clock::{self, millis};
use crate::config::ResolvedService;
use crate::limits;
use crate::logic::{Machine, Role};
use crate::service::command::{Answer, Command};
use crate::service::status::DrillReport;
use crate::service::types::{DRILL_DIRECTORY, Ports, Symptom, VmSettings};
use crate::service::vm::{CancelOnDrop, auxiliary};

/// How a restored service is probed, and how often drills run.
#[derive(Debug, Clone)]
pub(crate) struct DrillSettings {
    request: Request,
    /// None if the service has no probe, and only has to keep running.
    guest_port: Option<NonZeroU16>,
    timeout: Duration,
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
    /// The running drill, and the caller that waits for it.
    running: Option<(CancelOnDrop, Option<Answer<DrillReport>>)>,
    due_ms: u64,
}

impl Driller {
    pub(crate) fn new(settings: DrillSettings, vm: &VmSettings, now_ms: u64, random: &mut impl Rng) -> Self {
        let file = StateFile::new(&vm.run, "drill.json");
        let last: Option<DrillReport> = file.read();
        let every_ms = settings.every.map_or(u64::MAX, millis);
        // A random delay keeps nodes from drilling together, or while the cluster is still starting.
        let first_ms = millis(limits::DRILL_FIRST);
        let soon_ms = random.random_range(first_ms / 2..first_ms).min(every_ms);
        let since_ms = |last: &DrillReport| clock::wall_ms().saturating_sub(last.at_ms);
        let left_ms = last.as_ref().map_or(0, |last| every_ms.saturating_sub(since_ms(last)));
        let due_ms = now_ms.saturating_add(left_ms.max(soon_ms));
        Self { settings, vm: vm.isolated(DRILL_DIRECTORY), file, last, running: None, due_ms }
    }

    pub(crate) fn reconfigure(&mut self, settings: DrillSettings, vm: &VmSettings, now_ms: u64) {
        self.due_ms = self.due_ms.min(now_ms.saturating_add(settings.every.map_or(u64::MAX, millis)));
        (self.settings, self.vm) = (settings, vm.isolated(DRILL_DIRECTORY));
    }

    pub(crate) const fn last(&self) -> Option<&DrillReport> {
        self.last.as_ref()
    }

    /// Starts a drill. The caller receives its report, or the reason why it cannot run.
    pub(crate) fn start(&mut self, cx: &Context, machine: &Machine, answer: Option<Answer<DrillReport>>) {
        let refusal = match machine.watermark().and_then(|mark| mark.durable) {
            _ if machine.role() == Role::Server => "the service runs here: ask another node",
            _ if machine.role() != Role::Candidate => "this node is about to take over the service",
            _ if self.running.is_some() => "a drill is already running",
            None => "no snapshot is known to be durable",
            Some((snapshot, seq)) => {
                let drill = Drill { settings: self.settings.clone(), vm: self.vm.clone(), snapshot, seq };
                let cancelled = self.running.insert((CancelOnDrop::default(), answer)).0.flag();
                cx.spawn(async move { Some(Command::Drilled(drill.run(cancelled).await)) });
                return;
            }
        };
        if let Some(answer) = answer {
            let _ = answer.send(Err(refusal.to_owned()));
        }
    }

    /// Starts a drill that is due, and cancels a running one if this node may take over.
    pub(crate) fn tick(&mut self, cx: &Context, machine: &Machine, is_powered: bool) {
        let is_standby = machine.role() == Role::Candidate;
        if let Some((drill, _)) = self.running.as_ref().filter(|_| !is_standby) {
            drill.cancel();
        }
        let is_due = self.settings.every.is_some() && cx.now_ms() >= self.due_ms;
        let is_possible =
            is_standby && is_powered && machine.watermark().is_some_and(|mark| mark.durable.is_some());
        if is_due && is_possible && self.running.is_none() {
            self.start(cx, machine, None);
        }
    }

    /// A drill has ended. There is no report if it was cancelled.
    pub(crate) fn finished(&mut self, cx: &mut Context, report: Option<DrillReport>) {
        self.due_ms = cx.now_ms() + self.settings.every.map_or(0, millis);
        let answer = self.running.take().and_then(|(_, answer)| answer);
        if let Some(report) = &report {
            self.record(cx, report);
        }
        if let Some(answer) = answer {
            let cancelled = || "it was cancelled because this node may take over the service".to_owned();
            let _ = answer.send(report.ok_or_else(cancelled));
        }
    }

    fn record(&mut self, cx: &mut Context, report: &DrillReport) {
        match &report.failure {
            None => {
                tracing::info!(service = %cx.service, seq = report.seq, "drill passed");
                cx.problems.clear(&[Symptom::Drill]);
            }
            Some(why) => {
                let what = format!(
                    "a drill failed: the service does not resume from snapshot {}: {why}",
                    report.seq
                );
                cx.raise(Symptom::Drill, what);
            }
        }
        self.last = Some(report.clone());
        self.file.write(&cx.tasks, &self.last);
    }
}

/// One drill.
struct Drill {
    settings: DrillSettings,
    vm: VmSettings,
    snapshot: SnapshotId,
    seq: u64,
}

impl Drill {
    /// Returns none if it was cancelled.
    async fn run(self, cancelled: Arc<AtomicBool>) -> Option<DrillReport> {
        let began = Instant::now();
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
        let fetched = match auxiliary::fetch(&self.vm, self.snapshot).await {
            Ok(fetched) => fetched,
            Err(why) => {
                report.failure = Some(why);
                return Some(report);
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
            let _ = sender.send(Some(report).filter(|_| !cancelled.load(Ordering::Acquire)));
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
        let mut vm = auxiliary::start(&self.vm, snapshot, cancelled)?;
        report.restore_ms = millis(began.elapsed());
        let outcome = self.probe(&mut *vm, cancelled);
        auxiliary::stop(vm, &self.vm.run);
        report.answer_ms = outcome?.map(millis);
        Ok(())
    }

    /// Probes the restored service until it passes, and returns how long that took. A service without a probe only has
    /// to keep running for a while, and the result is none.
    fn probe(&self, vm: &mut dyn Vm, cancelled: &AtomicBool) -> Result<Option<Duration>, String> {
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
                Some(Err(error)) if began.elapsed() >= limits::DRILL_PATIENCE => {
                    return Err(error_chain(&error));
                }
                _ if cancelled.load(Ordering::Acquire) => return Err("it was cancelled".to_owned()),
                _ => std::thread::sleep(limits::VM_WATCH),
            }
        }
    }
}
