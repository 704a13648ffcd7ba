//! Starts a service's driver, gives it new settings, and stops it.

use std::io;

use sustain_failover::branches::BranchSettings;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::{Driver, ServiceParts, ServicePolicy};
use crate::config::DurabilityMode;
use crate::service::handle::{Endpoints, ServiceHandle};
use crate::service::jobs::probe::Prober;
use crate::service::types::{ProblemKind, VmSettings};
use crate::service::vm::VmCommand;

/// New settings, and the signal that they are in effect.
pub(super) type Update = (Box<ServiceParts>, oneshot::Sender<()>);

/// A running driver. Dropping this leaves the driver running until its cancellation token is cancelled.
pub(crate) struct ServiceTask {
    updates: mpsc::Sender<Update>,
    handle: ServiceHandle,
    cancel: CancellationToken,
    task: JoinHandle<()>,
}

/// Starts the driver and the VM thread.
pub(crate) fn start(mut parts: ServiceParts, endpoints: Endpoints) -> io::Result<ServiceTask> {
    parts.cancel = parts.cancel.child_token();
    let tasks = parts.tasks.clone();
    let cancel = parts.cancel.clone();
    let (updates, updated) = mpsc::channel(1);
    let handle = endpoints.handle.clone();
    let (driver, queues) = Driver::new(parts, endpoints)?;
    let task = tasks.spawn(driver.run(queues, updated));
    Ok(ServiceTask { updates, handle, cancel, task })
}

impl ServiceTask {
    /// Applies new settings without interrupting the guest. The hardware applies at the next boot, and outbound access
    /// at the next boot or restore. The node's resources in `parts`, its members and its seed are ignored.
    pub(crate) async fn reconfigure(&self, parts: ServiceParts) {
        let (done, applied) = oneshot::channel();
        // Both fail only if the driver has ended.
        let _ = self.updates.send((Box::new(parts), done)).await;
        let _ = applied.await;
    }

    /// Like [`ServiceTask::stop`], but a primary first holds its clients and stores a last snapshot.
    pub(crate) async fn retire(self) {
        self.handle.save_last().await;
        self.stop().await;
    }

    /// Ends the driver and its VM without a handover. Returns when the VM is gone.
    pub(crate) async fn stop(self) {
        self.cancel.cancel();
        if let Err(error) = self.task.await {
            tracing::error!(%error, "a service's driver failed");
        }
    }
}

impl Driver {
    pub(super) fn reconfigure(&mut self, parts: ServiceParts) {
        let settings = &parts.vm;
        self.cx.timing = parts.machine.timing;
        self.cx.interval = settings.interval;
        self.change_mode(parts.policy.durability);
        self.limit_noted_guarantees(parts.policy.durability);
        self.routing.listen = parts.listen;
        self.policy = parts.policy;
        self.cx.sites.is_wanted = parts.policy.site_durability;
        let branches = branch_settings(settings, parts.helper.is_some(), parts.policy, parts.seed);
        self.machine.reconfigure(parts.machine, parts.rule, branches);
        self.cx.track(ProblemKind::Host, parts.problem);
        self.admission.set_kind(parts.kind);
        self.copier.reconfigure(parts.kind, settings);
        self.driller.reconfigure(parts.drill, settings, self.cx.now_ms());
        self.takeover.fetcher.reconfigure(settings);
        self.host.reconfigure(parts.definition, settings);
        self.merging.losses.set_timeout(parts.lost_after);
        self.merging.merger.reconfigure(parts.helper, settings);
        self.prober = Prober::replace(self.prober.take(), parts.prober, &mut self.cx);
        self.durability.reconfigure(parts.standbys, parts.tolerance);
        self.local.reconfigure(&self.vm, parts.vm);
        self.follow_members();
        self.replicate();
    }

    /// Gives the service a durability mode, unless it has that already.
    fn change_mode(&mut self, durability: DurabilityMode) {
        if durability == self.policy.durability {
            return;
        }
        // The output so far must be recorded under the mode in which it has left.
        self.begin_step();
        self.cx.log.set_durability(durability);
        if durability.has_log() {
            self.machine.sync_mode().enter();
        } else {
            // The number is read after the log has ended, so its snapshot has all that clients have been told.
            let mut next_seq = None;
            if self.local.ports.is_some() {
                // A guest that is paused or boots announces no number, but its log is needed all the same.
                let newest_seq = self.machine.watermark().map_or(0, |mark| mark.running_seq);
                next_seq = Some(self.vm.next_seq().unwrap_or(newest_seq + 1));
            }
            self.machine.sync_mode().leave(next_seq);
        }
        self.end_step();
        self.vm.send(VmCommand::Hasten);
    }

    /// Adapts the standbys to the members, and also the tolerance if the service's policy says so.
    pub(super) fn follow_members(&mut self) {
        let reachable = self.policy.follows_members.then(|| self.machine.awaited_peers(self.cx.now_ms()));
        // Until a peer has answered, assume that it runs a created service: a standby must not drop complete packs.
        let is_standby = |peer: &sustain_proto::NodeId| {
            if self.policy.is_created {
                !self.machine.is_storage_only(peer)
            } else {
                self.durability.is_configured(peer) || self.machine.last_view(peer).is_some()
            }
        };
        let standbys = self.cx.peers.iter().copied().filter(|peer| !self.machine.is_witness(peer));
        let standbys = standbys.filter(|peer| is_standby(peer) || self.log.is_replica(peer)).collect();
        if self.durability.adapt(&mut self.cx, reachable, standbys) {
            self.replicate();
            self.vm.send(VmCommand::Refresh);
        }
    }
}

pub(super) fn branch_settings(
    vm: &VmSettings,
    has_helper: bool,
    policy: ServicePolicy,
    incarnation: u64,
) -> BranchSettings {
    let ServicePolicy { minority_needs_operator, durability, .. } = policy;
    let sees_all_output = durability.holds_output() || !vm.network.has_egress();
    BranchSettings { has_helper, sees_all_output, minority_needs_operator, incarnation }
}
