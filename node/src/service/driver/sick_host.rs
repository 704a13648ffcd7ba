//! Gives up the service when this node's disk has failed or hangs, or when its host rarely runs the guest. Neither the
//! decision nor the step down uses the disk.

use super::Driver;
use crate::logic::branches::Input;
use crate::logic::disk_health::DiskFault;
use crate::service::types::vitals::{Condition, ConditionSet};

/// How long the disk of an asynchronous service may hang. Leaving it loses work, which a disk that recovers would keep.
const ASYNC_HUNG_SECONDS: u32 = 30;

/// How long a node that has left its overloaded host stays out of elections.
const OVERLOADED_MS: u64 = 10_000;

impl Driver {
    /// Whether the other nodes could run the service without this node's disk.
    fn has_healthy_successor(&self) -> bool {
        let now_ms = self.cx.now_ms();
        let is_ready = self.machine.views(now_ms).any(|(_, view)| view.readiness.obstacle.is_none());
        let healthy = self.machine.reachable().saturating_sub(self.peers_with_disk_trouble());
        let has_quorum = !self.policy.is_sync || 2 * healthy > self.cx.peers.len() + 1;
        let has_state = self.machine.views(now_ms).any(|(_, view)| !view.tips.is_empty());
        is_ready && has_quorum && has_state
    }

    /// The number of reachable peers whose disks are full, slow or broken.
    pub(super) fn peers_with_disk_trouble(&self) -> usize {
        self.machine.views(self.cx.now_ms()).filter(|(_, view)| view.readiness.is_full).count()
    }

    /// What the service loses if another node continues from the snapshots that it has.
    fn describe_loss(&self) -> String {
        if self.policy.is_sync {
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
        let Some(term) = self.primary_term() else { return };
        let now_ms = self.cx.now_ms();
        let is_standby_idle = self.machine.views(now_ms).any(|(_, view)| {
            view.readiness.is_hot
                && view.readiness.obstacle.is_none()
                && ConditionSet(view.readiness.pulse.conditions).has(Condition::SpareCpu)
        });
        let may_leave = self.policy.is_sync
            && self.handover.is_none()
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

    /// Ends this node's term if its disk is broken and a standby can continue.
    pub(super) fn leave_sick_disk(&mut self) {
        let Some(term) = self.machine.state().leading_term() else { return };
        let Some(fault) = self.host.disk_fault().cloned() else { return };
        let is_hopeless = match fault {
            DiskFault::Slow => false,
            DiskFault::Hung { seconds } => self.policy.is_sync || seconds >= ASYNC_HUNG_SECONDS,
            DiskFault::Failed(_) => true,
        };
        if !is_hopeless || !self.has_healthy_successor() {
            return;
        }
        if self.primary_term().is_some() {
            let loss = self.describe_loss();
            self.cx.warn(format!("this node steps down because {fault}; {loss}"));
            self.host.disk_loss = Some(loss);
        }
        self.operation_lost_vm();
        self.input(Input::NodeFailed { term });
    }
}
