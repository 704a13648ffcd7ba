//! Admission control: decides whether clients are served, mostly from the service's type. See docs/guide/types.md.

use sustain_failover::{Machine, Role};

use super::Context;
use super::host::Host;
use crate::config::ServiceType;
use crate::limits;
use crate::service::commit::Target;
use crate::service::types::ProblemKind;
use crate::service::vm::{VmCommand, VmThread};

/// The reason why no client is served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Closed {
    /// Too few nodes are reachable, so there may be another primary.
    Minority,
    /// A majority is reachable again, and is being asked whether another primary has taken over.
    Confirming,
    /// Another branch must be merged first.
    Unmerged,
    /// The primary of an asynchronous service cannot store snapshots, so a stop would lose whatever it acknowledged.
    Unsaved,
}

#[derive(Debug)]
pub(crate) struct Admission {
    kind: ServiceType,
    closed: Option<Closed>,
    /// Clients wait because the primary is about to adopt a branch with durable writes.
    pub(crate) awaits_branch: bool,
    is_vm_paused: bool,
    /// The VM thread was told to pause it. That outlasts a failed snapshot.
    was_told: bool,
    /// The earliest time for another attempt to pause the VM.
    retry_ms: u64,
}

impl Admission {
    pub(crate) const fn new(kind: ServiceType) -> Self {
        Self { kind, closed: None, awaits_branch: false, is_vm_paused: false, was_told: false, retry_ms: 0 }
    }

    pub(crate) const fn set_kind(&mut self, kind: ServiceType) {
        self.kind = kind;
    }

    /// Whether serving changes the service's state.
    pub(crate) const fn is_stateful(&self) -> bool {
        self.kind.changes()
    }

    pub(crate) const fn needs_majority(&self) -> bool {
        self.kind.wants_one_server()
    }

    /// Whether admission control has paused the VM, which then does no work that could be lost.
    pub(crate) const fn is_vm_paused(&self) -> bool {
        self.is_vm_paused
    }

    pub(crate) const fn is_open(&self) -> bool {
        self.closed.is_none()
    }

    /// Whether the replies on existing connections must wait too, because no snapshot would keep what they promise.
    pub(crate) fn holds_output(&self) -> bool {
        self.closed == Some(Closed::Unsaved)
    }

    /// Whether new clients are refused. Those of other types wait while admission is closed.
    fn refuses(&self) -> bool {
        self.closed.is_some() && self.kind == ServiceType::Prompt
    }

    /// Whether new clients are passed to the primary.
    pub(crate) const fn admits(&self) -> bool {
        self.is_open() && !self.awaits_branch
    }

    /// Returns `target` if clients are admitted, and otherwise what happens to them instead.
    pub(crate) fn filter(&self, target: Target) -> Target {
        match target {
            _ if self.refuses() => Target::Refuse,
            target if self.admits() => target,
            _ => Target::Hold,
        }
    }

    /// Opens or closes admission. Returns whether anything changed.
    pub(crate) fn update(
        &mut self,
        cx: &mut Context,
        machine: &Machine,
        host: &Host,
        has_unmerged: bool,
    ) -> bool {
        let is_primary = machine.role() == Role::Server;
        let closed = if is_primary && self.is_stateful() && !machine.is_logging() && host.cannot_save() {
            Some(Closed::Unsaved)
        } else if !self.needs_majority() {
            // The output of a synchronous service waits by itself.
            None
        } else if !machine.reaches_enough() {
            Some(Closed::Minority)
        } else if is_primary && !machine.serves() {
            Some(Closed::Confirming)
        } else {
            (self.kind == ServiceType::Whole && is_primary && has_unmerged).then_some(Closed::Unmerged)
        };
        let awaits_branch = machine.awaits_better_branch(cx.now_ms());
        let has_changed = (closed, awaits_branch) != (self.closed, self.awaits_branch);
        if has_changed {
            (self.closed, self.awaits_branch) = (closed, awaits_branch);
            self.report(cx, machine);
        }
        has_changed
    }

    fn report(&self, cx: &mut Context, machine: &Machine) {
        let Some(closed) = self.closed else { return cx.problems.clear(&[ProblemKind::Admission]) };
        let clients = if self.refuses() { "are refused" } else { "wait" };
        let what = match closed {
            Closed::Minority => {
                let (reached, nodes) = (machine.reachable() + 1, cx.peers.len() + 1);
                format!(
                    "clients {clients}: {reached} of {nodes} nodes are reachable, and a service of type {} needs a \
                     majority; `snapctl remove` removes nodes that are permanently gone",
                    self.kind
                )
            }
            Closed::Confirming => format!("clients {clients}: checking whether there is another primary"),
            Closed::Unmerged => format!("clients {clients} until another primary's branch is merged"),
            Closed::Unsaved => format!(
                "clients {clients}: the primary's disk is full or has failed, so their writes could not be saved"
            ),
        };
        if machine.role() == Role::Server {
            cx.raise(ProblemKind::Admission, what);
        } else {
            cx.show(ProblemKind::Admission, what);
        }
    }

    /// Pauses a service that needs all of its data while there may be another primary, and resumes it afterwards.
    /// `is_primary` is false during a handover.
    pub(crate) fn pause_or_resume(&mut self, now_ms: u64, vm: &VmThread, is_primary: bool) {
        let may_run = matches!(self.closed, None | Some(Closed::Unmerged | Closed::Unsaved));
        let must_pause = is_primary && self.kind == ServiceType::Whole && !may_run;
        if must_pause && !self.is_vm_paused && self.retry_ms <= now_ms {
            self.retry_ms = now_ms + limits::STAND_RETRY_MS;
            self.is_vm_paused = vm.send(VmCommand::Save { last: true });
            self.was_told |= self.is_vm_paused;
        } else if !must_pause && self.was_told {
            (self.is_vm_paused, self.was_told) = (false, false);
            if is_primary {
                vm.send(VmCommand::Save { last: false });
            }
        }
    }

    /// The snapshot before the pause failed, so the VM still runs. The pause is retried.
    pub(crate) fn pause_failed(&mut self) {
        self.is_vm_paused = false;
    }
}
