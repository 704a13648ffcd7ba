//! Runs a copy of a service on a standby. Only a service whose data never changes may have copies: a copy resumes from
//! the newest durable snapshot, and its state is never saved.
//!
//! The request for a copy survives a restart. The copy stops when this node takes over, and starts again when another
//! node is the primary.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use sustain_failover::{Machine, Role};
use sustain_proto::SnapshotId;
use sustain_proto::wire::Message;
use sustain_vmdriver::{Power, VmState};

use super::Context;
use super::state_file::StateFile;
use crate::config::ServiceType;
use crate::limits;
use crate::service::command::{Command, CopyUpdate};
use crate::service::commit::{Ports, Target};
use crate::service::proxy::Copies;
use crate::service::types::{COPY_DIRECTORY, ProblemKind, VmSettings};
use crate::service::vm::{CancelOnDrop, auxiliary};

/// Starts and stops this node's copy. Dropping it stops the copy.
pub(crate) struct Copier {
    is_allowed: bool,
    vm: VmSettings,
    file: StateFile,
    is_wanted: bool,
    running: Option<CancelOnDrop>,
    /// The earliest time for another start.
    retry_ms: u64,
    /// The time of the next announcement to the peers.
    announce_ms: u64,
    copies: Arc<Copies>,
}

impl Copier {
    pub(crate) fn new(kind: ServiceType, vm: &VmSettings, copies: Arc<Copies>) -> Self {
        let file = StateFile::new(&vm.run, "copy.json");
        let is_allowed = kind == ServiceType::Unchanging;
        let vm = VmSettings { run: vm.run.join(COPY_DIRECTORY), ..vm.clone() };
        if is_allowed {
            copies.allow();
        }
        let is_wanted = is_allowed && file.read();
        Self { is_allowed, vm, file, is_wanted, running: None, retry_ms: 0, announce_ms: 0, copies }
    }

    /// Applies new settings. A running copy keeps its own, unless the type no longer allows it.
    pub(crate) fn reconfigure(&mut self, kind: ServiceType, vm: &VmSettings) {
        self.vm = VmSettings { run: vm.run.join(COPY_DIRECTORY), ..vm.clone() };
        self.is_allowed = kind == ServiceType::Unchanging;
        if self.is_allowed {
            self.copies.allow();
        } else {
            self.is_wanted = false;
            self.running.iter().for_each(CancelOnDrop::cancel);
        }
    }

    /// Sets whether this node runs a copy. The next [`Copier::tick`] acts on it.
    ///
    /// # Errors
    /// The reason why this node cannot run one.
    pub(crate) fn set_wanted(&mut self, cx: &mut Context, role: Role, is_wanted: bool) -> Result<(), String> {
        let refusal = match role {
            _ if !is_wanted => None,
            _ if !self.is_allowed => {
                Some("its data may change, which a copy would miss: only a service of type 0 can have copies")
            }
            Role::Server => Some("the service already runs there"),
            _ if cx.problems.has(ProblemKind::Host) => Some("that node cannot run the service"),
            _ => None,
        };
        if let Some(refusal) = refusal {
            return Err(refusal.to_owned());
        }
        (self.is_wanted, self.retry_ms) = (is_wanted, 0);
        self.file.write(&cx.tasks, &is_wanted);
        cx.problems.clear(&[ProblemKind::Copy]);
        Ok(())
    }

    /// Starts, stops or announces the copy when that is due. Returns whether clients must be routed again.
    pub(crate) fn tick(
        &mut self,
        cx: &Context,
        machine: &Machine,
        target: &Target,
        is_powered: bool,
    ) -> bool {
        if !self.is_allowed {
            return false;
        }
        let (now_ms, role) = (cx.now_ms(), machine.role());
        let may_run = self.is_wanted && is_powered && matches!(role, Role::Candidate | Role::Electing);
        if !may_run {
            self.running.iter().for_each(CancelOnDrop::cancel);
        } else if self.running.is_none()
            && now_ms >= self.retry_ms
            && let Some((snapshot, _)) = machine.watermark().and_then(|mark| mark.durable)
        {
            self.start(cx, snapshot);
        }
        if target.is_local_copy() && now_ms >= self.announce_ms {
            self.announce_ms = now_ms + limits::COPY_TOLD_MS;
            cx.cluster.broadcast(&Message::Copy { service: cx.service.clone() });
        }
        self.copies.needs_rerouting(role, target, Instant::now())
    }

    fn start(&mut self, cx: &Context, snapshot: SnapshotId) {
        let cancelled = self.running.insert(CancelOnDrop::default()).flag();
        let (vm, inbox) = (self.vm.clone(), cx.inbox.clone());
        let ended = |outcome| Command::Copied(CopyUpdate::Ended(outcome));
        cx.spawn(async move {
            let fetched = match auxiliary::fetch(&vm, snapshot).await {
                Ok(fetched) => fetched,
                Err(why) => return Some(ended(Err(why))),
            };
            let run = move || {
                let outcome = run(&vm, fetched, &cancelled, |ports| {
                    let _ = inbox.blocking_send(Command::Copied(CopyUpdate::Running(ports)));
                });
                let _ = inbox.blocking_send(ended(outcome));
            };
            // A dedicated thread, because the VM dies with the thread that started it.
            let spawned = std::thread::Builder::new().name("copy".to_owned()).spawn(run);
            spawned.err().map(|error| ended(Err(error.to_string())))
        });
    }

    /// The copy has started or ended. Clients must be routed again afterwards.
    pub(crate) fn updated(&mut self, cx: &mut Context, update: CopyUpdate) {
        match update {
            CopyUpdate::Running(ports) => {
                tracing::info!(service = %cx.service, "a copy of the service runs here");
                self.copies.set_local(Some(ports));
                cx.problems.clear(&[ProblemKind::Copy]);
            }
            CopyUpdate::Ended(outcome) => {
                self.copies.set_local(None);
                (self.running, self.retry_ms) = (None, cx.now_ms() + limits::COPY_RETRY_MS);
                if let Err(why) = outcome {
                    cx.raise(
                        ProblemKind::Copy,
                        format!("this node's copy of the service is not running: {why}"),
                    );
                }
            }
        }
    }
}

/// Runs a copy until it is cancelled or exits.
fn run(
    settings: &VmSettings,
    fetched: auxiliary::Fetched,
    cancelled: &AtomicBool,
    on_start: impl FnOnce(Ports),
) -> Result<(), String> {
    let is_cancelled = || cancelled.load(Ordering::Acquire);
    let started = auxiliary::find(settings, &fetched)
        .and_then(|(snapshot, _)| auxiliary::start(settings, snapshot, &[], cancelled))
        .map(|(vm, _)| vm);
    // A copy can run for months, and must not keep an old generation.
    drop(fetched);
    let mut vm = match started {
        Ok(vm) => vm,
        // A cancelled start is not a failure.
        Err(_) if is_cancelled() => return Ok(()),
        Err(why) => return Err(why),
    };
    on_start(Ports::of(&*vm));
    let began = Instant::now();
    while !is_cancelled() {
        match vm.state() {
            VmState::Exited(report) => {
                return Err(format!("it exited after {} s: {report}", began.elapsed().as_secs()));
            }
            VmState::Hung { silent } => {
                auxiliary::stop(vm, &settings.run);
                return Err(format!("it has not answered for {} s", silent.as_secs()));
            }
            _ if vm.power() == Power::Off => {
                auxiliary::stop(vm, &settings.run);
                return Err("its guest has powered off".to_owned());
            }
            _ => std::thread::sleep(limits::VM_WATCH),
        }
    }
    auxiliary::stop(vm, &settings.run);
    Ok(())
}
