//! Drills: the newest durable snapshot is restored beside the running service, apart from all clients, and asked
//! whether it works. So it is known before the day on which it counts.

use std::num::NonZeroU16;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rand::Rng;
use serde::{Deserialize, Serialize};
use sustain_proto::SnapshotId;
use sustain_store::error_chain;
use sustain_vmdriver::{Vm, VmState};
use tokio::sync::oneshot;

use super::probe::request::Question;
use super::state_file::StateFile;
use crate::clock;
use crate::config::ServiceConfig;
use crate::limits;
use crate::logic::Role;
use crate::service::driver::Driver;
use crate::service::handle::{Command, Ports};
use crate::service::types::trouble::Trouble;
use crate::service::vm::auxiliary;
use crate::service::vm::thread::VmSettings;

/// The folder in a service's own in which a snapshot is tried.
pub(crate) const DRILL_FOLDER: &str = "drill";

/// What came of a drill.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DrillReport {
    /// When it ended, in milliseconds since 1970.
    pub at_ms: u64,
    /// The snapshot that was restored.
    pub snapshot: SnapshotId,
    /// Its number.
    pub seq: u64,
    /// How much older it was than the moment in which the drill began, in milliseconds: work that would have been lost.
    pub age_ms: u64,
    /// Bytes that came from other nodes for it.
    pub bytes_fetched: u64,
    /// How long it took until it was whole here, in milliseconds.
    pub gather_ms: u64,
    /// How long it took from then on until the service went on from it, in milliseconds.
    pub restore_ms: u64,
    /// How long it took from then on until its first good answer, in milliseconds; none if there was none, or nobody
    /// asked, since it has no probe.
    pub answer_ms: Option<u64>,
    /// Why the service would not have gone on; none if it works.
    pub failure: Option<String>,
}

/// What a restored service is asked, and how often that is to be.
#[derive(Debug, Clone)]
pub(crate) struct DrillSettings {
    question: Question,
    /// None: it has no probe, and only has to run.
    guest_port: Option<NonZeroU16>,
    timeout: Duration,
    every: Option<Duration>,
}

impl DrillSettings {
    /// As the service's configuration has it.
    pub(crate) fn of(service: &ServiceConfig) -> Self {
        // Without a probe nobody says how to ask it, and that a port takes connections says nothing of a VM behind it.
        let guest_port = service.probe.as_ref().and_then(|probe| probe.forward(&service.forwards));
        let probe = service.probe.clone().unwrap_or_default();
        let time = |time: crate::config::Duration| Duration::from_millis(time.as_millis());
        Self {
            question: Question::of(&probe),
            guest_port: guest_port.map(|forward| forward.guest_port),
            timeout: time(probe.timeout),
            every: service.drill_every.map(time),
        }
    }
}

/// Who waits for a drill: for its report, or why there is none.
pub(crate) type DrillAnswer = oneshot::Sender<Result<DrillReport, String>>;

/// The drills of a service on this node.
pub(crate) struct Driller {
    settings: DrillSettings,
    vm: VmSettings,
    file: StateFile,
    /// That of the last one, which the file keeps.
    pub(crate) last: Option<DrillReport>,
    under_way: Option<Drilling>,
    /// When the next one is due.
    due_ms: u64,
}

/// A drill under way. Dropping it gives it up.
struct Drilling {
    cancelled: Arc<AtomicBool>,
    answer: Option<DrillAnswer>,
}

impl Drop for Drilling {
    fn drop(&mut self) {
        self.cancelled.store(true, Ordering::Release);
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl Driller {
    pub(crate) fn new(settings: DrillSettings, vm: &VmSettings, now_ms: u64, random: &mut impl Rng) -> Self {
        let file = StateFile::new(&vm.run, "drill.json");
        let last: Option<DrillReport> = file.read();
        let every_ms = settings.every.map_or(u64::MAX, millis);
        // Not all nodes at once, and not while everybody is busy with starting.
        let first_ms = millis(limits::DRILL_FIRST);
        let soon_ms = random.random_range(first_ms / 2..first_ms).min(every_ms);
        let since_ms = |last: &DrillReport| clock::wall_ms().saturating_sub(last.at_ms);
        let left_ms = last.as_ref().map_or(0, |last| every_ms.saturating_sub(since_ms(last)));
        let due_ms = now_ms.saturating_add(left_ms.max(soon_ms));
        let vm = vm.apart(DRILL_FOLDER);
        Self { settings, vm, file, last, under_way: None, due_ms }
    }
}

impl Driver {
    /// Begins a drill. Who asked hears what came of it, or why there is none.
    pub(crate) fn drill(&mut self, answer: Option<DrillAnswer>) {
        let durable = self.machine.watermark().and_then(|mark| mark.durable);
        let refusal = match durable {
            _ if self.machine.role() == Role::Server => "the service runs here: ask another node",
            _ if self.machine.role() != Role::Candidate => "this node is about to take the service over",
            _ if self.driller.under_way.is_some() => "there is a drill already",
            None => "no snapshot is known to be durable",
            Some((snapshot, seq)) => return self.begin_drill(snapshot, seq, answer),
        };
        if let Some(answer) = answer {
            let _ = answer.send(Err(refusal.to_owned()));
        }
    }

    fn begin_drill(&mut self, snapshot: SnapshotId, seq: u64, answer: Option<DrillAnswer>) {
        let cancelled = Arc::new(AtomicBool::new(false));
        let Driller { settings, vm, .. } = &self.driller;
        let drill = Drill { settings: settings.clone(), vm: vm.clone(), snapshot, seq };
        self.driller.under_way = Some(Drilling { cancelled: cancelled.clone(), answer });
        let own = self.own.clone();
        self.tasks.spawn(async move {
            let report = drill.run(cancelled).await;
            let _ = own.send(Command::Drilled(report)).await;
        });
    }

    /// Begins the next drill, if it is time. One that is under way ends where this node is to take the service over.
    pub(crate) fn drill_next(&mut self) {
        let is_candidate = self.machine.role() == Role::Candidate;
        if let Some(drilling) = self.driller.under_way.as_ref().filter(|_| !is_candidate) {
            drilling.cancelled.store(true, Ordering::Release);
        }
        let is_due = self.driller.settings.every.is_some() && self.clock.now_ms() >= self.driller.due_ms;
        let is_possible = is_candidate && self.machine.watermark().is_some_and(|mark| mark.durable.is_some());
        if is_due && is_possible && self.driller.under_way.is_none() {
            self.drill(None);
        }
    }

    /// What came of a drill; none if it was given up.
    pub(crate) fn drilled(&mut self, report: Option<DrillReport>) {
        let now_ms = self.clock.now_ms();
        let every_ms = self.driller.settings.every.map_or(0, millis);
        self.driller.due_ms = now_ms + every_ms;
        let answer = self.driller.under_way.take().and_then(|mut drilling| drilling.answer.take());
        let outcome = report.ok_or_else(|| "it was given up: this node may take the service over".to_owned());
        if let Ok(report) = &outcome {
            self.note_drill(report);
        }
        if let Some(answer) = answer {
            let _ = answer.send(outcome);
        }
    }

    fn note_drill(&mut self, report: &DrillReport) {
        match &report.failure {
            None => {
                tracing::info!(service = %self.service, seq = report.seq, "a drill went well");
                self.troubles.end(&[Trouble::Drill]);
            }
            Some(why) => {
                let what =
                    format!("a drill failed: from snapshot {} the service does not go on: {why}", report.seq);
                self.troubles.begin(Trouble::Drill, what.clone(), self.clock.now_ms());
                self.problem(what);
            }
        }
        let Driller { file, last, .. } = &mut self.driller;
        *last = Some(report.clone());
        file.write(&self.tasks, last);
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
    /// None if it was given up.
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
        match auxiliary::fetch(&self.vm, self.snapshot).await {
            Ok(bytes) => report.bytes_fetched = bytes,
            Err(why) => {
                report.failure = Some(why);
                return Some(report);
            }
        }
        report.gather_ms = millis(began.elapsed());
        let (sender, told) = oneshot::channel();
        // A thread of its own: the VM ends with the thread that has started it.
        let thread = std::thread::Builder::new().name("drill".to_owned()).spawn(move || {
            let tried = self.restore(&mut report, &cancelled);
            report.failure = tried.err();
            report.at_ms = clock::wall_ms();
            let _ = sender.send(Some(report).filter(|_| !cancelled.load(Ordering::Acquire)));
        });
        thread.ok()?;
        told.await.ok()?
    }

    fn restore(&self, report: &mut DrillReport, cancelled: &AtomicBool) -> Result<(), String> {
        let began = Instant::now();
        let (snapshot, time_ms) = auxiliary::find(&self.vm, self.snapshot)?;
        (report.snapshot, report.age_ms) = (snapshot, report.at_ms.saturating_sub(time_ms));
        let mut vm = auxiliary::revive(&self.vm, snapshot, cancelled)?;
        report.restore_ms = millis(began.elapsed());
        let outcome = self.ask(&mut *vm, cancelled);
        auxiliary::end(vm, &self.vm.run);
        report.answer_ms = outcome?.map(millis);
        Ok(())
    }

    /// Asks the restored service until it gives a good answer. How long that took; none if it has no probe: then it
    /// has to run for a while.
    fn ask(&self, vm: &mut dyn Vm, cancelled: &AtomicBool) -> Result<Option<Duration>, String> {
        let began = Instant::now();
        let ports = Ports::new(vm.forwards());
        let address = self.settings.guest_port.and_then(|port| ports.address(port));
        loop {
            if let VmState::Exited(report) = vm.state() {
                return Err(format!("it has ended: {report}"));
            }
            let asked = address.map(|address| {
                self.vm.runtime.block_on(self.settings.question.ask(address, self.settings.timeout))
            });
            match asked {
                Some(Ok(())) => return Ok(Some(began.elapsed())),
                None if began.elapsed() >= limits::EARLY_EXIT => return Ok(None),
                Some(Err(error)) if began.elapsed() >= limits::DRILL_PATIENCE => {
                    return Err(error_chain(&error));
                }
                _ if cancelled.load(Ordering::Acquire) => return Err("it was given up".to_owned()),
                _ => std::thread::sleep(limits::VM_WATCH),
            }
        }
    }
}
