//! The thread that owns a service's VM. All other code sends it commands and receives reports.
//!
//! It is a thread and not a task, because the VM driver blocks and QEMU dies with the thread that spawned it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{io, thread};

use sustain_base::error_chain;
use sustain_failover::Input;
use sustain_failover::lease::SUCCESSOR_WAIT_MS;
use sustain_gossip::RemoteSnapshot;
use sustain_proto::{SnapshotId, Term, TermOrigin};
use sustain_vmdriver::{
    ChannelEnd, ChannelLink, GuestError, KernelState, PortReader, Power, RestoreMode, SharedHold, StartError,
    Vm, remove_left_behind,
};
use tokio::sync::mpsc;

use super::boot::{boot_as_before, boot_as_configured};
use super::errors::{is_node_failure, needs_cold_boot};
use super::hot::{Follower, HotLink};
use super::lazy::Backing;
use super::messages::{ColdBoot, OpenChannel, Start, Started, VmCommand, VmReport};
use super::rebase::ClusterStager;
use super::replay::Tail;
use super::restore::{PrepareError, Prepared, Restorer};
use super::running::{Evicting, NextSeq, Position, Running, SnapshotSettings};
use crate::limits;
use crate::replica::repair::Repairer;
use crate::service::commit::{Ports, Signals};
use crate::service::errand::{Attempt, start_sync};
use crate::service::types::{
    COPY_DIRECTORY, DRILL_DIRECTORY, MERGE_DIRECTORY, PROOF_DIRECTORY, ProblemKind, VmSettings,
    current_hardware,
};

/// A handle on the thread.
pub(crate) struct VmThread {
    commands: Arc<SyncSender<VmCommand>>,
    cancelled: Arc<AtomicBool>,
    interrupted: Arc<AtomicBool>,
    next: Arc<AtomicU64>,
    signals: Arc<Signals>,
    hot: Arc<HotLink>,
    thread: JoinHandle<()>,
}

impl VmThread {
    /// Starts the thread, without a VM yet.
    pub(crate) fn start(settings: VmSettings) -> io::Result<(Self, mpsc::Receiver<VmReport>)> {
        let (commands, inbox) = sync_channel(limits::VM_QUEUE);
        let (reports, outbox) = mpsc::channel(limits::VM_NOTES);
        let cancelled = Arc::new(AtomicBool::new(false));
        let interrupted = Arc::new(AtomicBool::new(false));
        let next = Arc::<AtomicU64>::default();
        let (signals, commands) = (Arc::<Signals>::default(), Arc::new(commands));
        let is_woken = Arc::<AtomicBool>::default();
        let (sender, woken) = (Arc::downgrade(&commands), is_woken.clone());
        signals.log.set_vm_waker(Box::new(move || {
            // At most one such command waits in the queue. If that is full, the thread is awake anyway.
            let send = |commands: Arc<SyncSender<_>>| commands.try_send(VmCommand::Wake).is_ok();
            if !woken.swap(true, Ordering::SeqCst) && !sender.upgrade().is_some_and(send) {
                woken.store(false, Ordering::SeqCst);
            }
        }));
        let hot = Arc::<HotLink>::default();
        let worker = Worker {
            follower: Follower::new(hot.clone()),
            settings: with_hold(settings, &signals),
            is_woken,
            inbox,
            reports,
            cancelled: cancelled.clone(),
            interrupted: interrupted.clone(),
            next: next.clone(),
            signals: signals.clone(),
            vm: Slot::Nothing,
            ports: None,
            prepared_at: Instant::now(),
            kernel: KernelState::default(),
        };
        let thread = thread::Builder::new().name("vm".to_owned()).spawn(move || worker.run())?;
        Ok((Self { commands, cancelled, interrupted, next, signals, hot, thread }, outbox))
    }

    /// The number of the first snapshot that includes all that the service has done so far; none if no snapshot will
    /// follow. Does not wait for the thread, which may be taking one.
    pub(crate) fn next_seq(&self) -> Option<u64> {
        Some(self.next.load(Ordering::SeqCst)).filter(|seq| *seq > 0)
    }

    pub(crate) const fn signals(&self) -> &Arc<Signals> {
        &self.signals
    }

    pub(crate) const fn hot(&self) -> &Arc<HotLink> {
        &self.hot
    }

    /// Queues a command, and returns false if the queue is full. That would be a bug in the state machine, which runs
    /// one takeover at a time.
    pub(crate) fn send(&self, command: VmCommand) -> bool {
        if matches!(command, VmCommand::Stop) {
            self.cancelled.store(true, Ordering::Release);
        }
        if ends_run(&command) {
            self.interrupted.store(true, Ordering::Release);
        }
        self.commands.try_send(command).is_ok()
    }

    /// Stops the VM and ends the thread. Blocks until both are done.
    pub(crate) fn join(self) {
        self.cancelled.store(true, Ordering::Release);
        self.interrupted.store(true, Ordering::Release);
        drop(self.commands);
        if self.thread.join().is_err() {
            tracing::error!("the VM thread panicked");
        }
    }
}

/// Puts the outbound traffic of the primary's VM behind the log.
fn with_hold(mut settings: VmSettings, signals: &Signals) -> VmSettings {
    settings.spec.hold = Some(SharedHold(signals.log.clone()));
    settings
}

/// Whether a command stops the VM or leaves it paused.
const fn ends_run(command: &VmCommand) -> bool {
    matches!(command, VmCommand::Stop | VmCommand::Save { last: true })
}

pub(super) enum Slot {
    Nothing,
    Prepared { term: Term, prepared: Box<Prepared>, cold_boot: ColdBoot, tail: Option<Tail> },
    Running(Box<Running>),
}

pub(super) struct Worker {
    pub(super) settings: VmSettings,
    inbox: Receiver<VmCommand>,
    pub(super) reports: mpsc::Sender<VmReport>,
    pub(super) cancelled: Arc<AtomicBool>,
    interrupted: Arc<AtomicBool>,
    next: Arc<AtomicU64>,
    signals: Arc<Signals>,
    /// A [`VmCommand::Wake`] is in the inbox.
    is_woken: Arc<AtomicBool>,
    pub(super) vm: Slot,
    follower: Follower,
    /// The ports of the running VM, as the proxy has them.
    pub(super) ports: Option<Ports>,
    /// When the last takeover began to prepare its VM, which is after its election.
    prepared_at: Instant,
    /// The state of the guest's kernel, as the driver knows it.
    kernel: KernelState,
}

impl Worker {
    fn run(mut self) {
        // A killed node leaves behind the disks of its VM and of any merge, drill, copy or proof.
        let run = &self.settings.run;
        let others = [MERGE_DIRECTORY, DRILL_DIRECTORY, COPY_DIRECTORY, PROOF_DIRECTORY]
            .map(|directory| run.join(directory));
        for run in others.into_iter().chain([run.clone()]) {
            if let Err(error) = remove_left_behind(&run) {
                self.report(VmReport::Warning(format!("cannot clean up {}: {error}", run.display())));
            }
        }
        loop {
            let wait = match &self.vm {
                Slot::Running(running) => running.idle_time().min(limits::VM_WATCH),
                Slot::Nothing if self.follower.is_behind() => Duration::ZERO,
                _ => limits::VM_WATCH,
            };
            match self.inbox.recv_timeout(wait) {
                Ok(command) => self.execute(command),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => {
                    self.stop();
                    return;
                }
            }
            self.supervise();
            if matches!(self.vm, Slot::Nothing) {
                self.follower.step(&self.settings);
            }
        }
    }

    pub(super) fn report(&self, report: VmReport) {
        // Fails only if the driver has ended, which the inbox will show too.
        let _ = self.reports.blocking_send(report);
    }

    #[expect(clippy::too_many_lines, reason = "one arm for each command")]
    fn execute(&mut self, command: VmCommand) {
        if ends_run(&command) {
            self.interrupted.store(false, Ordering::Release);
        }
        if matches!(
            command,
            VmCommand::Save { .. } | VmCommand::LastCheckpoint | VmCommand::PrepareToLeave(_)
        ) {
            // Half an update must not be saved. A VM that cannot be restored is reported as lost.
            let _ = self.undo_trial();
        }
        match command {
            VmCommand::Boot { term } => self.boot(term),
            VmCommand::Prepare { term, snapshot, remote, cold_boot, tail } => {
                self.prepare(term, snapshot, remote, cold_boot, tail)
            }
            VmCommand::Resume { term, origin, parent } => self.resume(term, origin, parent),
            VmCommand::Renew { term } => {
                let Slot::Running(running) = &mut self.vm else { return };
                running.renew(term).into_iter().for_each(|report| self.report(report));
            }
            VmCommand::Snapshot { token } => {
                self.signals.request_sync();
                let outcome = self.take_snapshot();
                self.report(VmReport::SnapshotDone { token, outcome });
            }
            VmCommand::Save { last } => {
                let outcome = match &mut self.vm {
                    Slot::Running(running) => running.stay_after_snapshot(last),
                    _ => Ok(()),
                };
                let saved = match outcome {
                    Ok(()) => self.take_snapshot().ok(),
                    Err(error) => {
                        self.report(VmReport::Warning(format!("cannot hand over: {}", error_chain(&error))));
                        None
                    }
                };
                self.report(VmReport::Saved(saved));
            }
            VmCommand::PrepareToLeave(patience) => match &mut self.vm {
                Slot::Running(running) => running.prepare_to_leave(patience),
                _ => self.report(VmReport::ReadyToLeave { has_memory: false }),
            },
            VmCommand::SyncGuest => self.sync_guest(),
            VmCommand::CancelLeaving => {
                if let Slot::Running(running) = &mut self.vm {
                    running.cancel_leaving();
                }
            }
            VmCommand::LastCheckpoint => {
                let ticket = match &mut self.vm {
                    Slot::Running(running) => running.last_checkpoint(),
                    _ => None,
                };
                self.report(VmReport::LastTicket(ticket));
            }
            // The caller may have gone.
            VmCommand::SaveMerged { head, answer } => {
                if let Slot::Running(running) = &mut self.vm {
                    running.merged(head);
                    let _ = answer.send(running.next_seq());
                }
                // The reports carry the outcome.
                let _ = self.take_snapshot();
            }
            VmCommand::Healthy => {
                if let Slot::Running(running) = &mut self.vm {
                    running.healthy();
                }
            }
            VmCommand::Agent { answer } => {
                let agent = match &mut self.vm {
                    Slot::Running(running) => running.guest_agent(),
                    _ => Err(GuestError::Absent),
                };
                drop(answer.send(agent));
            }
            VmCommand::TrialAgent { answer } => {
                if let Ok(running) = self.on_trial() {
                    drop(answer.send(running.guest_agent()));
                }
            }
            VmCommand::StepWithSeed { id, step, seed } => {
                let outcome = self.replace_seed(&seed).and_then(|()| self.step(step));
                self.report(VmReport::Stepped { id, step, outcome });
            }
            VmCommand::With(work) => {
                if let Slot::Running(running) = &mut self.vm {
                    work(running.vm());
                }
            }
            VmCommand::Step { id, step } => {
                let outcome = self.step(step);
                self.report(VmReport::Stepped { id, step, outcome });
            }
            VmCommand::Reconfigure(settings) => {
                self.settings = with_hold(*settings, &self.signals);
                self.apply_settings();
            }
            VmCommand::Refresh => {
                if let Slot::Running(running) = &mut self.vm {
                    running.refresh();
                }
            }
            VmCommand::Hasten => {
                if let Slot::Running(running) = &mut self.vm {
                    running.hasten(Duration::ZERO);
                }
            }
            VmCommand::Collect { answer } => {
                if let Slot::Running(running) = &mut self.vm {
                    running.collect(answer);
                }
            }
            VmCommand::Wake => self.is_woken.store(false, Ordering::SeqCst),
            VmCommand::Stop => {
                self.stop();
                self.cancelled.store(false, Ordering::Release);
                self.report(VmReport::Input(Input::Stopped));
            }
        }
    }

    fn failed(&self, term: Term, doing: &str, error: &(dyn std::error::Error + 'static)) {
        // The machine has abandoned this takeover, and its `Stop` is next in the queue.
        if self.cancelled.load(Ordering::Acquire) {
            return;
        }
        let mut what = format!("{doing}: {}", error_chain(error));
        if needs_cold_boot(error) || error.downcast_ref().is_some_and(PrepareError::is_damage) {
            what += &format!(
                "; `snapctl service cold-boot {}` boots from its disk instead",
                self.settings.service
            );
        }
        self.report(VmReport::Problem(ProblemKind::Start, what.clone()));
        self.report(if is_node_failure(error) {
            VmReport::NodeFailed(term, what)
        } else {
            VmReport::Input(Input::StartFailed { term })
        });
    }

    fn boot(&mut self, term: Term) {
        self.stop();
        drop(self.follower.take());
        match self.settings.driver.start(&self.settings.machine(), &self.settings.run) {
            Ok(vm) => {
                let position = Position::start(term, None, None);
                self.install(vm, position, None, Start::Booted);
                self.started(position, Start::Booted);
            }
            Err(error) => self.failed(term, "cannot start the VM", &error),
        }
    }

    fn prepare(
        &mut self,
        term: Term,
        snapshot: SnapshotId,
        remote: Option<Arc<RemoteSnapshot>>,
        mut cold_boot: ColdBoot,
        tail: Option<Tail>,
    ) {
        self.stop();
        self.prepared_at = Instant::now();
        let hot = self.load_hot(snapshot, remote.clone(), cold_boot, tail.as_ref());
        let mut prepared =
            hot.map_or_else(|| self.load(snapshot, remote.clone(), cold_boot, tail.as_ref()), Ok);
        if prepared.as_ref().is_err_and(|error| self.falls_back(cold_boot, error)) {
            cold_boot = ColdBoot::Always;
            prepared = self.load(snapshot, remote, cold_boot, tail.as_ref());
        }
        match prepared {
            Ok(prepared) => {
                self.vm = Slot::Prepared { term, prepared: Box::new(prepared), cold_boot, tail };
                self.report(VmReport::Input(Input::Prepared { term }));
            }
            Err(error) => self.failed(term, "cannot restore the VM", &error),
        }
    }

    /// Prepares the VM with the hot standby's memory, if that is possible. The follower has none afterwards.
    fn load_hot(
        &mut self,
        snapshot: SnapshotId,
        remote: Option<Arc<RemoteSnapshot>>,
        cold_boot: ColdBoot,
        tail: Option<&Tail>,
    ) -> Option<Prepared> {
        let memory = self.follower.take().filter(|_| !cold_boot.skips_memory())?;
        let restorer =
            Restorer { settings: &self.settings, cancelled: &self.cancelled, mode: RestoreMode::AsSaved };
        let warn = |error: &PrepareError| {
            let (service, error) = (&self.settings.service, error_chain(error));
            tracing::warn!(%service, error, "the hot standby's memory is discarded");
        };
        restorer.prepare_hot(snapshot, remote, tail, memory).inspect_err(warn).ok()
    }

    fn load(
        &self,
        snapshot: SnapshotId,
        remote: Option<Arc<RemoteSnapshot>>,
        cold_boot: ColdBoot,
        tail: Option<&Tail>,
    ) -> Result<Prepared, PrepareError> {
        let mode = if cold_boot.skips_memory() { RestoreMode::PoweredOff } else { RestoreMode::AsSaved };
        let restorer = Restorer { settings: &self.settings, cancelled: &self.cancelled, mode };
        restorer.prepare_with_tail(snapshot, remote, tail, &|what| self.report(VmReport::Warning(what)))
    }

    /// Whether a failed restore is followed by a cold boot, which is then reported.
    fn falls_back(&self, cold_boot: ColdBoot, error: &(dyn std::error::Error + 'static)) -> bool {
        let falls_back = cold_boot == ColdBoot::IfNeeded && needs_cold_boot(error);
        if falls_back {
            self.report(VmReport::ColdBooting(error_chain(error)));
        }
        falls_back
    }

    fn resume(&mut self, term: Term, origin: Option<TermOrigin>, parent: SnapshotId) {
        let slot = std::mem::replace(&mut self.vm, Slot::Nothing);
        let (Prepared { mut vm, mut backing, overlay }, cold_boot, tail) = match slot {
            Slot::Prepared { term: prepared_for, prepared, cold_boot, tail } if prepared_for == term => {
                (*prepared, cold_boot, tail)
            }
            other => {
                drop(other);
                self.report(VmReport::Warning("cannot resume a VM that was not prepared".to_owned()));
                return self.report(VmReport::Input(Input::StartFailed { term }));
            }
        };
        if cold_boot != ColdBoot::Never && self.signals.log.disk_period().is_some() {
            vm.allow_boot();
        }
        let resumed = vm.resume();
        let is_cut = resumed.as_ref().is_ok_and(|vm| vm.awaits_boot());
        let start = if is_cut || cold_boot.skips_memory() { Start::Booted } else { Start::Resumed };
        match resumed
            .and_then(|vm| if start == Start::Booted { self.boot_disk(vm, cold_boot) } else { Ok(vm) })
        {
            Ok(vm) => {
                let position = Position::start(term, origin, Some(parent));
                self.report(VmReport::Restored { snapshot: parent, seq: position.seq });
                backing.fill(self.reports.clone());
                self.install(vm, position, Some(backing), start);
                if let (Slot::Running(running), Some(overlay)) = (&mut self.vm, overlay) {
                    let has_logged_state = is_cut || start == Start::Resumed;
                    let epoch = if has_logged_state { tail.map(|tail| tail.epoch) } else { None };
                    running.continues_log(overlay, epoch);
                }
                if is_cut {
                    self.succeed_cut();
                }
                self.started(position, start);
            }
            Err(error) if self.falls_back(cold_boot, &error) => {
                match self.load(parent, backing.gathered(), ColdBoot::Always, tail.as_ref()) {
                    Ok(prepared) => {
                        self.vm = Slot::Prepared {
                            term,
                            prepared: Box::new(prepared),
                            cold_boot: ColdBoot::Always,
                            tail,
                        };
                        self.resume(term, origin, parent);
                    }
                    Err(error) => self.failed(term, "cannot restore the VM's disk", &error),
                }
            }
            Err(error) => self.failed(term, &self.resume_context(parent), &error),
        }
    }

    /// Powers on a VM that a takeover has restored without its memory.
    fn boot_disk(&self, mut vm: Box<dyn Vm>, cold_boot: ColdBoot) -> Result<Box<dyn Vm>, StartError> {
        let boot = if cold_boot == ColdBoot::Ordered { boot_as_configured } else { boot_as_before };
        boot(&self.settings.machine(), &mut *vm)?;
        Ok(vm)
    }

    /// Waits until the previous primary's lease has run out, while the guest boots. Snapshots then begin without a
    /// probe, because a replica whose log has diverged can rejoin only at one.
    fn succeed_cut(&mut self) {
        thread::sleep(Duration::from_millis(SUCCESSOR_WAIT_MS).saturating_sub(self.prepared_at.elapsed()));
        if let Slot::Running(running) = &mut self.vm {
            running.healthy();
        }
    }

    /// Describes a failed resume, with the snapshot's regions: if files were pushed under the service's name, the
    /// error of the program that runs it may be misleading.
    fn resume_context(&self, parent: SnapshotId) -> String {
        let Ok((manifest, _)) = self.settings.store.manifest(parent) else {
            return "cannot resume the VM".to_owned();
        };
        let names: Vec<&str> = manifest.regions.iter().map(|region| region.name.as_str()).collect();
        format!("cannot resume the VM from snapshot {} (regions: {})", manifest.seq, names.join(", "))
    }

    /// Completes a takeover.
    fn started(&mut self, position: Position, start: Start) {
        self.announce(start, Some(position.seq));
        self.report(VmReport::Input(Input::Running { term: position.term }));
    }

    /// Tells the driver of the VM's new state, which the next snapshot will have. `restored` is the number of the
    /// snapshot that it was restored from.
    pub(super) fn announce(&mut self, start: Start, restored: Option<u64>) {
        if let Slot::Running(running) = &self.vm {
            self.announce_since(start, restored, running.next_seq());
        }
    }

    pub(super) fn announce_since(&mut self, start: Start, restored: Option<u64>, since_seq: u64) {
        let Slot::Running(running) = &mut self.vm else { return };
        let (term, remainder, vm) = (running.term(), running.remainder(), running.vm());
        let start = if vm.power() == Power::Off { Start::Off } else { start };
        let hardware = current_hardware(vm);
        self.ports = (start != Start::Off).then(|| Ports::of(vm));
        let (ports, pid, end) = (self.ports.clone(), vm.pid(), vm.take_channel());
        let reader = vm.channel_reader();
        self.kernel = vm.kernel_state();
        let channel = end.and_then(|end| self.open_channel(term, restored, end, reader));
        let started = Started { start, ports, pid, channel, remainder, hardware, since_seq };
        self.report(VmReport::Started(Box::new(started)));
        self.report(VmReport::Kernel(self.kernel));
        // A restored VM may have an ISO that was ejected since.
        self.apply_settings();
    }

    /// Makes `vm` the one whose snapshots follow `position`.
    pub(super) fn install(
        &mut self,
        vm: Box<dyn Vm>,
        position: Position,
        backing: Option<Backing>,
        start: Start,
    ) {
        let VmSettings { service, store, policy, retention, is_probed, .. } = &self.settings;
        let (service, store, awaits_probe) = (service.clone(), store.clone(), *is_probed);
        let (pace, policy, retention) = (self.settings.pace(), *policy, *retention);
        let (cancelled, interrupted) = (self.cancelled.clone(), self.interrupted.clone());
        let next = NextSeq(self.next.clone());
        let (cluster, runtime) = (self.settings.cluster.clone(), self.settings.runtime.clone());
        let repairer = Repairer { store: store.clone(), cluster: cluster.clone(), runtime: runtime.clone() };
        let stager = ClusterStager {
            service: service.clone(),
            cluster,
            store: store.clone(),
            runtime,
            log: self.signals.log.clone(),
        };
        let settings = SnapshotSettings {
            service,
            store,
            scrub: self.settings.scrub.clone(),
            pace,
            signals: self.signals.clone(),
            stager: Arc::new(stager),
            awaits_probe,
            is_outbound: self.settings.network.reaches_others(),
            policy,
            rebases_early: self.settings.rebases_early,
            retention,
            cancelled,
            interrupted,
            next,
            evicting: Some(Evicting::new(repairer, self.settings.run.clone())),
        };
        let mut running = Running::new(vm, position, settings, backing);
        running.begin_coverage(start);
        if self.settings.spec.self_contained {
            running.hasten(limits::FIRST_SNAPSHOT_WAIT_MAX);
        }
        self.vm = Slot::Running(Box::new(running));
    }

    fn open_channel(
        &self,
        term: Term,
        restored: Option<u64>,
        end: ChannelEnd,
        reader: Option<PortReader>,
    ) -> Option<OpenChannel> {
        let restored = restored.filter(|_| end.waiting);
        let reports = self.reports.clone();
        // Blocks while the driver is behind, which makes the guest wait.
        let input = move |input| {
            let _ = reports.blocking_send(VmReport::GuestInput { term, input });
            thread::sleep(limits::CHANNEL_LINE_PAUSE);
        };
        match ChannelLink::start_with(end, reader, input) {
            Ok(link) => Some(OpenChannel { term, link, restored }),
            Err(error) => {
                self.report(VmReport::Warning(format!("the guest has no channel: {error}")));
                None
            }
        }
    }

    pub(super) fn take_snapshot(&mut self) -> Result<u64, String> {
        let Slot::Running(running) = &mut self.vm else { return Err("the VM is not running".to_owned()) };
        let mut reports = Vec::new();
        let outcome = running.take_snapshot(&mut reports);
        reports.into_iter().for_each(|report| self.report(report));
        outcome
    }

    /// Lets a guest in disk mode write its cache back, for a limited time. Checkpoints and snapshots continue.
    pub(super) fn sync_guest(&mut self) {
        let Slot::Running(running) = &mut self.vm else { return };
        if !running.needs_sync() {
            return;
        }
        let sync = start_sync(running.vm(), limits::GUEST_SYNC_PATIENCE);
        while sync.as_ref().is_some_and(Attempt::is_awaited) && !self.cancelled.load(Ordering::Acquire) {
            self.advance_log();
            thread::sleep(limits::SAVING_POLL);
        }
        if !sync.is_some_and(Attempt::has_succeeded) {
            let what =
                "the guest could not be told to sync, so its next snapshot may lack writes in its cache";
            self.report(VmReport::Warning(what.to_owned()));
        }
    }

    fn advance_log(&mut self) {
        let Slot::Running(running) = &mut self.vm else { return };
        let mut reports = Vec::new();
        running.advance_log(&mut reports);
        reports.into_iter().for_each(|report| self.report(report));
    }

    fn supervise(&mut self) {
        // First, because clients wait for it.
        self.advance_log();
        let Slot::Running(running) = &mut self.vm else { return };
        if let Some(how) = running.exited() {
            let term = running.term();
            let lost = std::mem::replace(&mut self.vm, Slot::Nothing);
            self.report(VmReport::Problem(ProblemKind::Lost, format!("the VM is lost: {how}")));
            self.report(VmReport::Input(Input::Exited { term }));
            // Dropped last, because that waits for a running rebase.
            drop(lost);
            return;
        }
        self.notice_power_off();
        let Slot::Running(running) = &mut self.vm else { return };
        let woken = running.wake_report();
        let mut reports: Vec<_> = running.stall_change().map(VmReport::Stalled).into_iter().collect();
        reports.extend(running.warnings_change());
        let kernel = running.vm().kernel_state();
        if kernel != self.kernel {
            self.kernel = kernel;
            reports.push(VmReport::Kernel(kernel));
        }
        running.finish_rebase(&mut reports);
        running.collect_if_due(&mut reports);
        running.step_key_if_due(&mut reports);
        running.mend_if_due();
        running.evict_if_due();
        running.limit_writes();
        if running.is_snapshot_due(&mut reports) {
            running.begin_snapshot(&mut reports);
        }
        // A checkpoint has changed the backlog, and any command to the VM has released its throttle setting.
        running.regulate();
        reports.into_iter().for_each(|report| self.report(report));
        if let Some(report) = woken {
            self.report(VmReport::Woken(report));
        }
    }

    pub(super) fn stop(&mut self) {
        if let Slot::Running(running) = std::mem::replace(&mut self.vm, Slot::Nothing)
            && let Err(error) = running.stop()
        {
            self.report(VmReport::Warning(format!("cannot stop the VM: {}", error_chain(&*error))));
        }
    }
}
