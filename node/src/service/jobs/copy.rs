//! A copy of a service on this node, beside its server (P22). Only a service whose data never change may have copies: a
//! copy goes on from the newest durable snapshot, and nothing that it does is saved.
//!
//! Whether there is to be one outlives the node's process. It makes room where this node is to take the service over,
//! and comes back when another one serves.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use sustain_proto::SnapshotId;
use sustain_proto::wire::Message;
use sustain_vmdriver::VmState;

use super::state_file::StateFile;
use crate::config::ServiceType;
use crate::limits;
use crate::logic::Role;
use crate::service::driver::Driver;
use crate::service::handle::{Command, Ports, Target};
use crate::service::proxy::copies::Copies;
use crate::service::types::trouble::Trouble;
use crate::service::vm::auxiliary;
use crate::service::vm::thread::VmSettings;

/// The folder in a service's own in which its copy runs.
pub(crate) const COPY_FOLDER: &str = "copy";

/// What becomes of a copy.
pub(crate) enum CopyNote {
    /// It runs.
    Runs(Ports),
    /// It has ended, for a reason if nobody wanted that.
    Ended(Result<(), String>),
}

/// The copy on this node, if there is to be one. Dropping it ends it.
pub(crate) struct Copier {
    may_copy: bool,
    vm: VmSettings,
    file: StateFile,
    is_wanted: bool,
    /// Set to end the one that runs.
    under_way: Option<Arc<AtomicBool>>,
    /// When it is tried again.
    retry_ms: u64,
    /// When the others are told again.
    tell_ms: u64,
    pub(crate) copies: Arc<Copies>,
}

impl Drop for Copier {
    fn drop(&mut self) {
        self.end();
    }
}

impl Copier {
    pub(crate) fn new(kind: ServiceType, vm: &VmSettings, copies: Arc<Copies>) -> Self {
        let file = StateFile::new(&vm.run, "copy.json");
        let (may_copy, vm) =
            (kind == ServiceType::Unchanging, VmSettings { run: vm.run.join(COPY_FOLDER), ..vm.clone() });
        if may_copy {
            copies.allow();
        }
        let is_wanted = may_copy && file.read();
        Self { may_copy, vm, file, is_wanted, under_way: None, retry_ms: 0, tell_ms: 0, copies }
    }

    fn end(&self) {
        self.under_way.iter().for_each(|cancelled| cancelled.store(true, Ordering::Release));
    }
}

impl Driver {
    /// There is to be a copy here from now on, or none.
    ///
    /// # Errors
    /// Says why there can be none.
    pub(crate) fn copy(&mut self, is_wanted: bool) -> Result<(), String> {
        let refusal = match self.machine.role() {
            _ if !is_wanted => None,
            _ if !self.copier.may_copy => Some(
                "its data may change, which a copy would not notice: only a service of type 0 can have copies",
            ),
            Role::Server => Some("the service runs there already"),
            _ if self.troubles.has(Trouble::Host) => Some("that node can't run the service"),
            _ => None,
        };
        if let Some(refusal) = refusal {
            return Err(refusal.to_owned());
        }
        let Copier { file, is_wanted: before, retry_ms, .. } = &mut self.copier;
        (*before, *retry_ms) = (is_wanted, 0);
        file.write(&self.tasks, &is_wanted);
        self.troubles.end(&[Trouble::Copy]);
        self.copy_next();
        Ok(())
    }

    /// Begins the copy or ends it, if it is time, and tells the others that there is one.
    pub(crate) fn copy_next(&mut self) {
        if !self.copier.may_copy {
            return;
        }
        let (now_ms, role) = (self.clock.now_ms(), self.machine.role());
        let may_run = self.copier.is_wanted && matches!(role, Role::Candidate | Role::Electing);
        if !may_run {
            self.copier.end();
        } else if self.copier.under_way.is_none() && now_ms >= self.copier.retry_ms {
            if let Some((snapshot, _)) = self.machine.watermark().and_then(|mark| mark.durable) {
                self.begin_copy(snapshot);
            }
        }
        let is_here = matches!(*self.target.borrow(), Target::Here(followed, _) if followed.is_copy());
        if is_here && now_ms >= self.copier.tell_ms {
            self.copier.tell_ms = now_ms + limits::COPY_TOLD_MS;
            self.cluster.broadcast(&Message::Copy { service: self.service.clone() });
        }
        let is_astray = self.copier.copies.are_clients_astray(role, &self.target.borrow(), Instant::now());
        if is_astray {
            self.lead_clients(self.machine.following());
        }
    }

    fn begin_copy(&mut self, snapshot: SnapshotId) {
        let cancelled = Arc::new(AtomicBool::new(false));
        self.copier.under_way = Some(cancelled.clone());
        let (vm, own) = (self.copier.vm.clone(), self.own.clone());
        self.tasks.spawn(async move {
            if let Err(why) = auxiliary::fetch(&vm, snapshot).await {
                let _ = own.send(Command::Copied(CopyNote::Ended(Err(why)))).await;
                return;
            }
            let say = own.clone();
            let run = move || {
                let outcome = run(&vm, snapshot, &cancelled, |ports| {
                    let _ = say.blocking_send(Command::Copied(CopyNote::Runs(ports)));
                });
                let _ = say.blocking_send(Command::Copied(CopyNote::Ended(outcome)));
            };
            // A thread of its own: the VM ends with the thread that has started it.
            if let Err(error) = std::thread::Builder::new().name("copy".to_owned()).spawn(run) {
                let _ = own.send(Command::Copied(CopyNote::Ended(Err(error.to_string())))).await;
            }
        });
    }

    /// What became of the copy here.
    pub(crate) fn copied(&mut self, note: CopyNote) {
        let now_ms = self.clock.now_ms();
        match note {
            CopyNote::Runs(ports) => {
                tracing::info!(service = %self.service, "a copy of the service runs here");
                self.copier.copies.here(Some(ports));
                self.troubles.end(&[Trouble::Copy]);
            }
            CopyNote::Ended(outcome) => {
                self.copier.copies.here(None);
                (self.copier.under_way, self.copier.retry_ms) = (None, now_ms + limits::COPY_RETRY_MS);
                if let Err(why) = outcome {
                    let what = format!("the copy of the service does not run here: {why}");
                    self.troubles.begin(Trouble::Copy, what.clone(), now_ms);
                    self.problem(what);
                }
            }
        }
        self.lead_clients(self.machine.following());
    }
}

/// Runs a copy until it is to end, or ends by itself.
fn run(
    settings: &VmSettings,
    snapshot: SnapshotId,
    cancelled: &AtomicBool,
    runs: impl FnOnce(Ports),
) -> Result<(), String> {
    let is_over = || cancelled.load(Ordering::Acquire);
    let revived = auxiliary::find(settings, snapshot)
        .and_then(|(snapshot, _)| auxiliary::revive(settings, snapshot, cancelled));
    let mut vm = match revived {
        Ok(vm) => vm,
        // What was interrupted has not failed.
        Err(_) if is_over() => return Ok(()),
        Err(why) => return Err(why),
    };
    runs(Ports::new(vm.forwards()));
    let began = Instant::now();
    while !is_over() {
        match vm.state() {
            VmState::Exited(report) => {
                return Err(format!("it has ended after {} s: {report}", began.elapsed().as_secs()));
            }
            VmState::Hung { silent } => {
                auxiliary::end(vm, &settings.run);
                return Err(format!("it has not answered for {} s", silent.as_secs()));
            }
            _ => std::thread::sleep(limits::VM_WATCH),
        }
    }
    auxiliary::end(vm, &settings.run);
    Ok(())
}
