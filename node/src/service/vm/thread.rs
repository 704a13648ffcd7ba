//! The thread that owns a service's VM. Nobody else touches it: others send commands and get notes.
//!
//! A thread, not a task: the driver blocks, and QEMU is told to die with the thread that spawned it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::{io, thread};

use sustain_gossip::RemoteSnapshot;
use sustain_proto::{SnapshotId, Term, TermOrigin};
use sustain_store::error_chain;
use sustain_vmdriver::{ChannelLink, GuestError, Vm, remove_left_behind};
use tokio::sync::mpsc;

use super::errors::is_node_failure;
use super::lazy::Backfill;
use super::messages::{OpenChannel, VmCommand, VmReport};
use super::restore::{Prepared, Restorer};
use super::running::{NextSeq, Running, Saving};
use crate::limits;
use crate::logic::Event;
use crate::service::types::{
    COPY_DIRECTORY, DRILL_DIRECTORY, MERGE_DIRECTORY, Ports, ProblemKind, VmSettings,
};

/// A handle on the thread.
pub(crate) struct VmThread {
    commands: SyncSender<VmCommand>,
    cancelled: Arc<AtomicBool>,
    next: Arc<AtomicU64>,
    thread: Option<JoinHandle<()>>,
}

impl VmThread {
    /// Starts the thread, without a VM yet.
    pub(crate) fn start(settings: VmSettings) -> io::Result<(Self, mpsc::Receiver<VmReport>)> {
        let (commands, inbox) = sync_channel(limits::VM_QUEUE);
        let (notes, outbox) = mpsc::channel(limits::VM_NOTES);
        let cancelled = Arc::new(AtomicBool::new(false));
        let next = Arc::<AtomicU64>::default();
        let (ends, tells) = (cancelled.clone(), next.clone());
        let owner = Owner { settings, inbox, notes, cancelled: ends, next: tells, vm: Held::Nothing };
        let thread = thread::Builder::new().name("vm".to_owned()).spawn(move || owner.run())?;
        Ok((Self { commands, cancelled, next, thread: Some(thread) }, outbox))
    }

    /// The number of the first snapshot that has all that the service has done until now; none where none is going to
    /// be. The thread need not answer: it may be taking one.
    pub(crate) fn next_seq(&self) -> Option<u64> {
        Some(self.next.load(Ordering::SeqCst)).filter(|seq| *seq > 0)
    }

    /// Gives a command. A full queue would be a bug in the state machine, which has one take-over under
    /// way at a time; the command is refused then.
    pub(crate) fn send(&self, command: VmCommand) -> bool {
        if matches!(command, VmCommand::Stop) {
            self.cancelled.store(true, Ordering::Release);
        }
        self.commands.try_send(command).is_ok()
    }

    /// Stops the VM and ends the thread. Blocks until both are done.
    pub(crate) fn join(mut self) {
        self.cancelled.store(true, Ordering::Release);
        let (closed, _) = sync_channel(1);
        drop(std::mem::replace(&mut self.commands, closed));
        if let Some(thread) = self.thread.take() {
            if thread.join().is_err() {
                tracing::error!("the VM thread panicked");
            }
        }
    }
}

enum Held {
    Nothing,
    Prepared { term: Term, filled: Prepared },
    Running(Box<Running>),
}

struct Owner {
    settings: VmSettings,
    inbox: Receiver<VmCommand>,
    notes: mpsc::Sender<VmReport>,
    cancelled: Arc<AtomicBool>,
    next: Arc<AtomicU64>,
    vm: Held,
}

impl Owner {
    fn run(mut self) {
        // A killed node leaves its VM's disk, and that of one that it was merging, trying or copying.
        let run = &self.settings.run;
        let others = [MERGE_DIRECTORY, DRILL_DIRECTORY, COPY_DIRECTORY].map(|folder| run.join(folder));
        for run in others.into_iter().chain([run.clone()]) {
            if let Err(error) = remove_left_behind(&run) {
                self.say(VmReport::Warning(format!("cannot clean up {}: {error}", run.display())));
            }
        }
        loop {
            let wait = match &self.vm {
                Held::Running(running) => running.due_in().min(limits::VM_WATCH),
                _ => limits::VM_WATCH,
            };
            match self.inbox.recv_timeout(wait) {
                Ok(command) => self.obey(command),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => {
                    self.stop();
                    return;
                }
            }
            self.look_after();
        }
    }

    fn say(&self, note: VmReport) {
        // It fails only when the service's task has ended; the inbox will say so too.
        let _ = self.notes.blocking_send(note);
    }

    fn obey(&mut self, command: VmCommand) {
        match command {
            VmCommand::Boot { term } => self.boot(term),
            VmCommand::Prepare { term, snapshot, remote } => self.prepare(term, snapshot, remote),
            VmCommand::Resume { term, origin, parent } => self.resume(term, origin, parent),
            VmCommand::Renew { term } => {
                let Held::Running(running) = &mut self.vm else { return };
                running.renew(term).into_iter().for_each(|note| self.say(note));
            }
            VmCommand::Snapshot { token } => {
                let outcome = self.take_snapshot();
                self.say(VmReport::SnapshotDone { token, outcome });
            }
            VmCommand::Save { last } => {
                let outcome = match &mut self.vm {
                    Held::Running(running) => running.stay_after_snapshot(last),
                    _ => Ok(()),
                };
                let saved = match outcome {
                    Ok(()) => self.take_snapshot().ok(),
                    Err(error) => {
                        self.say(VmReport::Warning(format!("cannot hand over: {}", error_chain(&error))));
                        None
                    }
                };
                self.say(VmReport::Saved(saved));
            }
            // Whoever asked may have given up.
            VmCommand::SaveMerged { head, answer } => {
                if let Held::Running(running) = &mut self.vm {
                    running.merged(head);
                    let _ = answer.send(running.next_seq());
                }
                // Its notes tell what became of it.
                let _ = self.take_snapshot();
            }
            VmCommand::Healthy => {
                if let Held::Running(running) = &mut self.vm {
                    running.answers();
                }
            }
            VmCommand::Agent { answer } => {
                let agent = match &mut self.vm {
                    Held::Running(running) => running.guest_agent(),
                    _ => Err(GuestError::Absent),
                };
                drop(answer.send(agent));
            }
            VmCommand::Stop => {
                self.stop();
                self.cancelled.store(false, Ordering::Release);
                self.say(VmReport::Event(Event::Stopped));
            }
        }
    }

    fn failed(&self, term: Term, doing: &str, error: &(dyn std::error::Error + 'static)) {
        // The machine has given up this takeover, and its `Stop` is next in the queue.
        if self.cancelled.load(Ordering::Acquire) {
            return;
        }
        let what = format!("{doing}: {}", error_chain(error));
        self.say(VmReport::Problem(ProblemKind::Start, what.clone()));
        self.say(if is_node_failure(error) {
            VmReport::NodeFailed(term, what)
        } else {
            VmReport::Event(Event::StartFailed { term })
        });
    }

    fn boot(&mut self, term: Term) {
        self.stop();
        match self.settings.driver.start(&self.settings.spec, &self.settings.run) {
            Ok(vm) => self.started(term, None, None, vm, None),
            Err(error) => self.failed(term, "cannot start the VM", &error),
        }
    }

    fn prepare(&mut self, term: Term, snapshot: SnapshotId, remote: Option<Arc<RemoteSnapshot>>) {
        self.stop();
        let filler = Restorer { settings: &self.settings, cancelled: &self.cancelled };
        let filled =
            match filler.prepare_or_repair(snapshot, remote, |what| self.say(VmReport::Warning(what))) {
                Ok(filled) => filled,
                Err(error) => return self.failed(term, "cannot restore the VM", &error),
            };
        self.vm = Held::Prepared { term, filled };
        self.say(VmReport::Event(Event::Prepared { term }));
    }

    fn resume(&mut self, term: Term, origin: Option<TermOrigin>, parent: SnapshotId) {
        match std::mem::replace(&mut self.vm, Held::Nothing) {
            Held::Prepared { term: prepared_for, filled } if prepared_for == term => {
                let Prepared { vm, remote } = filled;
                match vm.resume() {
                    Ok(vm) => {
                        let seq = origin.map_or(0, |origin| origin.seq);
                        self.say(VmReport::Restored { snapshot: parent, seq });
                        let rest = remote.map(|blocks| Backfill::fetch(blocks, self.notes.clone()));
                        self.started(term, origin, Some(parent), vm, rest);
                    }
                    Err(error) => self.failed(term, &self.resuming(parent), &error),
                }
            }
            other => {
                drop(other);
                self.say(VmReport::Warning("cannot resume a VM that was not prepared".to_owned()));
                self.say(VmReport::Event(Event::StartFailed { term }));
            }
        }
    }

    /// What failed, with what the service was to go on from: of files that were pushed under its name, the programs
    /// that run it may say anything.
    fn resuming(&self, parent: SnapshotId) -> String {
        let Ok((manifest, _)) = self.settings.store.manifest(parent) else {
            return "cannot resume the VM".to_owned();
        };
        let names: Vec<&str> = manifest.regions.iter().map(|region| region.name.as_str()).collect();
        format!("cannot resume the VM from snapshot {} (regions: {})", manifest.seq, names.join(", "))
    }

    fn started(
        &mut self,
        term: Term,
        origin: Option<TermOrigin>,
        parent: Option<SnapshotId>,
        mut vm: Box<dyn Vm>,
        rest: Option<Backfill>,
    ) {
        let channel = self.open_channel(term, origin, &mut *vm);
        let (ports, pid, remote) = (Ports::new(vm.forwards()), vm.pid(), rest.as_ref().map(Backfill::remote));
        self.say(VmReport::Running { ports, pid, channel, incomplete: remote });
        let VmSettings { service, store, interval, policy, retention, is_probed, .. } = &self.settings;
        let (service, store, awaits_answer) = (service.clone(), store.clone(), *is_probed);
        let (interval, policy, retention) = (*interval, *policy, *retention);
        let cancelled = self.cancelled.clone();
        let next = NextSeq(self.next.clone());
        let saving = Saving { service, store, interval, awaits_answer, policy, retention, cancelled, next };
        self.vm = Held::Running(Box::new(Running::new(vm, term, origin, parent, saving, rest)));
        self.say(VmReport::Event(Event::Running { term }));
    }

    fn open_channel(&self, term: Term, origin: Option<TermOrigin>, vm: &mut dyn Vm) -> Option<OpenChannel> {
        let end = vm.take_channel()?;
        let restored = end.waiting.then(|| origin.map_or(0, |origin| origin.seq));
        let notes = self.notes.clone();
        // Blocks while the service's task is behind: the guest waits then.
        let input = move |input| {
            let _ = notes.blocking_send(VmReport::GuestInput { term, input });
            thread::sleep(limits::CHANNEL_LINE_PAUSE);
        };
        match ChannelLink::start(end, input) {
            Ok(link) => Some(OpenChannel { term, link, restored }),
            Err(error) => {
                self.say(VmReport::Warning(format!("the guest has no channel: {error}")));
                None
            }
        }
    }

    fn take_snapshot(&mut self) -> Result<u64, String> {
        let Held::Running(running) = &mut self.vm else { return Err("the VM is not running".to_owned()) };
        let mut notes = Vec::new();
        let outcome = running.take_snapshot(&mut notes);
        notes.into_iter().for_each(|note| self.say(note));
        outcome
    }

    fn look_after(&mut self) {
        let Held::Running(running) = &mut self.vm else { return };
        if let Some(how) = running.exited() {
            let term = running.term();
            let lost = std::mem::replace(&mut self.vm, Held::Nothing);
            self.say(VmReport::Problem(ProblemKind::Lost, format!("the VM is lost: {how}")));
            self.say(VmReport::Event(Event::Exited { term }));
            // Last: a rebase beside it is waited for.
            drop(lost);
            return;
        }
        let (due, woken) = (running.due_in().is_zero(), running.wake_report());
        let mut notes: Vec<_> = running.stall_change().map(VmReport::Stalled).into_iter().collect();
        notes.extend(running.clock_change());
        running.finish_rebase(&mut notes);
        notes.into_iter().for_each(|note| self.say(note));
        if let Some(report) = woken {
            self.say(VmReport::Woken(report));
        }
        if due {
            // Its notes tell what became of it.
            let _ = self.take_snapshot();
        }
    }

    fn stop(&mut self) {
        if let Held::Running(running) = std::mem::replace(&mut self.vm, Held::Nothing) {
            if let Err(error) = running.stop() {
                self.say(VmReport::Warning(format!("cannot stop the VM: {}", error_chain(&*error))));
            }
        }
    }
}
