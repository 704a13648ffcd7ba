//! Gives up the service when this node's disk has failed or hangs, when its host rarely runs the guest, or when it has
//! lost the guest's LAN. For a sick disk, neither the decision nor the step down uses that disk.

use sustain_failover::Input;
use sustain_failover::handover::departure::{can_continue_elsewhere, must_leave_disk};
use tokio::sync::oneshot;

use super::Driver;
use crate::service::types::{ConditionBits, Flag, ProblemKind};

/// How long a node that has left its overloaded host stays out of elections.
const OVERLOADED_MS: u64 = 10_000;

/// How long the LAN link is down before the guest moves, and between two attempts. The standbys report within this time
/// that they have lost their links too, as when the switch restarts.
const LAN_GRACE_MS: u64 = 3_000;

impl Driver {
    /// Reports a guest whose LAN link is down on this node, and moves it to a standby that has a link.
    pub(super) fn leave_lost_lan(&mut self) {
        let now_ms = self.cx.now_ms();
        let error = if self.local.ports.is_some() { self.host.lan_error() } else { None };
        self.cx.track(ProblemKind::LanLink, error);
        if !self.cx.problems.has(ProblemKind::LanLink) {
            self.host.lan_grace_ends_ms = now_ms + LAN_GRACE_MS;
        }
        if now_ms < self.host.lan_grace_ends_ms || self.idle_term().is_none() {
            return;
        }
        let ready = self.machine.views(now_ms).filter(|(_, view)| view.readiness.obstacle.is_none());
        let best = ready.max_by_key(|(_, view)| (view.readiness.is_hot, view.readiness.priority));
        let Some((standby, _)) = best else { return };
        self.host.lan_grace_ends_ms = now_ms + LAN_GRACE_MS;
        // Nobody waits for the answer, because a move that fails is tried again.
        self.move_to(standby, oneshot::channel().0);
    }

    /// What the service loses if another node continues from the snapshots that it has.
    fn describe_loss(&self) -> String {
        if self.is_disk_only() {
            return "the service has left it, and has lost nothing that it had synced".to_owned();
        }
        if self.machine.is_logging() {
            return "the service has left it, and has lost no acknowledged write".to_owned();
        }
        let replication = self.replication(self.cx.now_ms());
        match replication.durable.zip(replication.lag_ms) {
            Some(((seq, _), lag_ms)) => format!(
                "the service has left it, and has lost at most the {} s of work after snapshot {seq}",
                lag_ms.div_ceil(1_000)
            ),
            None => {
                "the service has left it, and has lost the work that no other node had received".to_owned()
            }
        }
    }

    /// Ends this node's term if its synchronous guest is starved of processor time while the hot standby has some. A
    /// handover would take as long as everything else on this host, and the log has all that clients were told.
    pub(super) fn leave_overloaded_host(&mut self) {
        let Some(term) = self.machine.primary_term() else { return };
        let now_ms = self.cx.now_ms();
        let is_standby_idle = self.machine.views(now_ms).any(|(_, view)| {
            view.readiness.is_hot
                && view.readiness.obstacle.is_none()
                && ConditionBits(view.readiness.health_report.conditions).has(Flag::SpareCpu)
        });
        let may_leave = self.machine.is_logging()
            && !self.handover.is_active()
            && self.operations.logic().is_none()
            && self.log.spare_voters() > 0;
        let demand = self.vm.signals().log.meter.lock().demand;
        if self.host.cpu.must_leave(now_ms, demand, may_leave && is_standby_idle) {
            let cause = "its host is short of CPU time";
            self.cx.warn(format!("this node steps down because {cause}; {}", self.describe_loss()));
            self.host.disqualify(cause.to_owned(), now_ms + OVERLOADED_MS);
            self.input(Input::NodeFailed { term });
        }
    }

    /// Whether this node's disk is full, and the others can continue from a log that has all that clients were told.
    pub(super) fn may_leave_full_disk(&self) -> bool {
        self.host.is_disk_full()
            && self.machine.is_logging()
            && self.cx.log.backlog().is_some()
            && self.cx.log.read(|leader| leader.committed() > 0) == Some(true)
            && self.host.has_roomy_successor(&self.cx, &self.machine)
            && can_continue_elsewhere(self.cx.now_ms(), &self.machine)
    }

    /// Ends this node's term without saving the guest, because there is no space for that.
    pub(super) fn leave_full_disk(&mut self) {
        let Some(term) = self.machine.primary_term() else { return };
        self.cx.warn(format!("this node steps down because its disk is full; {}", self.describe_loss()));
        self.input(Input::NodeFailed { term });
    }

    /// Ends this node's term if its disk is broken and a standby can continue.
    pub(super) fn leave_sick_disk(&mut self) {
        let Some(term) = self.machine.state().leading_term() else { return };
        let Some(fault) = self.host.disk_fault().cloned() else { return };
        if !must_leave_disk(self.cx.now_ms(), &self.machine, &fault) {
            return;
        }
        if self.machine.primary_term().is_some() {
            let loss = self.describe_loss();
            self.cx.warn(format!("this node steps down because {fault}; {loss}"));
            self.host.disk_loss = Some(loss);
        }
        self.operation_lost_vm();
        self.input(Input::NodeFailed { term });
    }
}
