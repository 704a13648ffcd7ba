//! The parts of a node that all of its services share, and the construction of a service's driver from them.

use std::sync::Arc;
use std::time::Duration;

use sustain_base::error_chain;
use sustain_failover::MachineConfig;
use sustain_gossip::{Cluster, Tuning};
use sustain_proto::ServiceName;
use sustain_store::Store;
use sustain_vmdriver::{CheckError, ErrorKind, VmDriver};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::wanted::Wanted;
use crate::config::drivers::{driver_of, gateway_of, machine_of};
use crate::config::{Config, ResolvedService};
use crate::events::{EventLog, Happening};
use crate::hosting::Hosting;
use crate::names::Names;
use crate::replica::log::LogReplicas;
use crate::replica::observers::Observers;
use crate::replica::scrub::ScrubWatch;
use crate::service::{DrillSettings, Helper, Prober, ReserveDisk, ServiceParts, ServicePolicy, VmSettings};
use crate::table::ServiceTable;

pub(super) struct Resources {
    pub(super) config: Arc<Config>,
    pub(super) store: Store,
    pub(super) scrub: Arc<ScrubWatch>,
    pub(super) cluster: Cluster,
    pub(super) events: Arc<EventLog>,
    pub(super) names: Names,
    pub(super) logs: LogReplicas,
    pub(super) observers: Observers,
    pub(super) hosting: Arc<Hosting>,
    pub(super) disk: ReserveDisk,
    pub(super) vms: Arc<dyn VmDriver>,
    pub(super) table: ServiceTable,
    pub(super) tasks: TaskTracker,
    pub(super) cancel: CancellationToken,
}

impl Resources {
    pub(super) fn report(&self, service: &ServiceName, what: String) {
        self.events.add(Happening::Problem { service: Some(service.clone()), what });
    }

    /// The settings of a driver. `problem` is why this node cannot run the service.
    pub(super) fn parts(
        &self,
        wanted: &Wanted,
        problem: Option<String>,
        (tasks, cancel): (&TaskTracker, &CancellationToken),
    ) -> ServiceParts {
        let (config, service, node) = (&self.config, &wanted.settings, self.cluster.node_id());
        let (quorum, timing) = (service.kind.wants_one_server(), config.timing);
        let has_log = service.durability.has_log();
        let peers = self.cluster.peers().into_iter().map(|status| status.peer.id);
        ServiceParts {
            machine: MachineConfig {
                service: service.name.clone(),
                node,
                peers: peers.collect(),
                priority: config.own().map_or(0, |own| own.priority),
                eligible: problem.is_none(),
                first: wanted.is_first,
                // The log fences a replaced primary of a synchronous service, which so has nothing to merge.
                changes: service.kind.changes() && !has_log,
                quorum: service.needs_quorum(),
                timing: if quorum { timing.for_one_server(Tuning::default().noticed_ms()) } else { timing },
            },
            rule: service.election.rule(),
            vm: self.vm_settings(service),
            listen: service.forwards.first().map(|forward| forward.listen),
            tolerance: service.tolerance,
            kind: service.kind,
            disk: self.disk.clone(),
            hosting: self.hosting.clone(),
            logs: self.logs.clone(),
            definition: service.agreed(),
            standbys: match service.is_created {
                true => Vec::new(),
                false => config.nodes.iter().map(|entry| entry.id).filter(|id| *id != node).collect(),
            },
            cluster: self.cluster.clone(),
            events: self.events.clone(),
            tasks: tasks.clone(),
            cancel: cancel.clone(),
            helper: service.merge.as_ref().map(|merge| Helper {
                program: merge.helper.clone(),
                deadline: Duration::from_millis(merge.timeout.as_millis()),
            }),
            policy: ServicePolicy {
                is_created: service.is_created,
                follows_members: service.adapts_tolerance || has_log,
                durability: service.durability,
                is_compose: service.compose,
                cold_boot: service.cold_boot,
                auto_reboot: service.auto_reboot,
                minority_needs_operator: !service.minority_takeover,
                site_durability: service.site_durability,
            },
            lost_after: service.lost_after,
            prober: Prober::of(service),
            drill: DrillSettings::of(service),
            seed: rand::random(),
            names: self.names.clone(),
            problem,
        }
    }

    fn vm_settings(&self, service: &ResolvedService) -> VmSettings {
        let mut spec = machine_of(service);
        spec.gateway = service.vm.as_ref().map(|_| gateway_of(service));
        VmSettings {
            service: service.name.clone(),
            spec,
            network: service.network(),
            interval: Duration::from_millis(service.interval.as_millis()),
            idle_interval: Duration::from_millis(service.idle_interval.as_millis()),
            is_probed: service.probe.is_some(),
            is_appliance: service.compose,
            policy: service.policy(),
            rebases_early: service.is_created,
            retention: service.retention(),
            // Each service has its own directory, so that their logs stay apart.
            run: self.config.run.join(service.name.as_str()),
            store: self.store.clone(),
            scrub: self.scrub.clone(),
            cluster: self.cluster.clone(),
            runtime: tokio::runtime::Handle::current(),
            driver: driver_of(service, &self.vms),
        }
    }

    /// Why this node cannot run the service, if so. Such a node still stores snapshots and proxies clients.
    pub(super) async fn obstacle(&self, wanted: &Wanted) -> Option<String> {
        if wanted.refusal.is_some() {
            return wanted.refusal.clone();
        }
        let (settings, service) = (&wanted.settings, &wanted.settings.name);
        let (driver, spec) = (driver_of(settings, &self.vms), machine_of(settings));
        let problem = match tokio::task::spawn_blocking(move || driver.check(&spec)).await {
            Ok(Ok(report)) => {
                let (by, accel) = (report.qemu_version, report.accel.as_str());
                tracing::info!(%service, by, accel, "can run the service");
                // Only the node that created a service has its boot files, and has checked them.
                if let Some(problem) = report.boot_problem.filter(|_| !settings.is_created) {
                    // Checked again at boot, which never happens once there is a snapshot.
                    let what =
                        format!("this node can restore the service's VM, but cannot boot it: {problem}");
                    self.report(service, what);
                }
                return None;
            }
            // Memory may be available by the time of a takeover, which checks again.
            Ok(Err(error)) if error.kind() == ErrorKind::NoMemory => {
                tracing::warn!(%service, error = %error_chain(&error), "not enough memory for the VM now");
                return None;
            }
            // The host's monitor reports this. The node can still boot the guest, if no other can take over.
            Ok(Err(CheckError::CpuFeatures { .. })) => return None,
            // The hardware may be pending. The host's monitor judges by that of the running VM.
            Ok(Err(CheckError::NoKvm | CheckError::Machine { .. })) if settings.is_created => return None,
            Ok(Err(error)) => error_chain(&error),
            Err(error) => error.to_string(),
        };
        Some(format!("this node cannot run the service's VM, and does not stand in elections: {problem}"))
    }
}
