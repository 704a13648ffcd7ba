//! The settings with which a service's VMs are started and saved.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use sustain_failover::pacing::PaceSettings;
use sustain_gossip::Cluster;
use sustain_proto::{RegionName, ServiceName};
use sustain_store::{RebasePolicy, Retention, Store};
use sustain_vmdriver::{MachineSpec, VmDriver};
use tokio::runtime::Handle;

use crate::clock::millis;
use crate::config::Network;
use crate::replica::scrub::ScrubWatch;

/// The subdirectory of a service's run directory in which a branch is restored for a merge.
pub(crate) const MERGE_DIRECTORY: &str = "merge";

/// The subdirectory in which a drill runs.
pub(crate) const DRILL_DIRECTORY: &str = "drill";

/// The subdirectory in which a copy runs.
pub(crate) const COPY_DIRECTORY: &str = "copy";

/// The subdirectory in which a standby shows that it can restore the service.
pub(crate) const PROOF_DIRECTORY: &str = "proof";

#[derive(Clone)]
pub(crate) struct VmSettings {
    pub(crate) service: ServiceName,
    /// See [`VmSettings::machine`].
    pub(crate) spec: MachineSpec,
    pub(crate) network: Network,
    /// The time between snapshots.
    pub(crate) interval: Duration,
    /// The same while the service is idle.
    pub(crate) idle_interval: Duration,
    /// Whether the first snapshot waits for the first successful probe.
    pub(crate) is_probed: bool,
    /// Whether the guest is the appliance of a Compose application.
    pub(crate) is_appliance: bool,
    pub(crate) policy: RebasePolicy,
    /// Whether to rebase before the policy demands it, when that pays.
    pub(crate) rebases_early: bool,
    pub(crate) retention: Retention,
    /// The directory for the VM's disk, sockets and logs.
    pub(crate) run: PathBuf,
    pub(crate) store: Store,
    pub(crate) scrub: Arc<ScrubWatch>,
    pub(crate) cluster: Cluster,
    pub(crate) runtime: Handle,
    pub(crate) driver: Arc<dyn VmDriver>,
}

impl VmSettings {
    /// The spec with which to start the VM now.
    pub(crate) fn machine(&self) -> MachineSpec {
        let mut spec = self.spec.clone();
        if !self.network.may_have_gateway() {
            spec.gateway = None;
        }
        spec.allows_scsi_drive = true;
        spec
    }

    pub(crate) fn pace(&self) -> PaceSettings {
        PaceSettings {
            interval_ms: millis(self.interval),
            idle_interval_ms: millis(self.idle_interval),
            sees_all_traffic: !self.network.has_egress(),
        }
    }

    /// The regions that may be fetched after the VM has resumed.
    pub(crate) fn lazy_regions(&self) -> Vec<RegionName> {
        self.driver.lazy_regions(&self.spec)
    }

    /// The settings for an auxiliary VM in a subdirectory. It has no outbound network, because the primary has sent or
    /// will send the same traffic.
    pub(crate) fn isolated(&self, directory: &str) -> Self {
        let mut spec = self.spec.clone();
        spec.outbound = false;
        spec.lan_interface = None;
        Self { run: self.run.join(directory), spec, network: self.network.isolated(), ..self.clone() }
    }
}
