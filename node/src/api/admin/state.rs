//! The state that the node's APIs share.

use std::sync::Arc;

use sustain_gossip::Cluster;
use sustain_proto::{NodeId, ServiceName};
use sustain_store::Store;
use sustain_vmdriver::VmDriver;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::gather::Gathers;
use crate::api::boot_files::BootFiles;
use crate::api::monitor::Monitor;
use crate::archive::Archiver;
use crate::config::{Config, ResolvedService};
use crate::definitions::{Definitions, State};
use crate::events::EventLog;
use crate::exit;
use crate::failure::Failure;
use crate::hosting::Hosting;
use crate::replica::scrub::ScrubWatch;
use crate::service::ServiceHandle;
use crate::table::ServiceTable;

/// The state shared by all routes.
pub(crate) struct AdminState {
    /// The configuration at startup.
    pub(crate) config: Arc<Config>,
    pub(crate) reloaded: watch::Receiver<Arc<Config>>,
    pub(crate) store: Store,
    pub(crate) cluster: Cluster,
    pub(crate) definitions: Definitions,
    pub(crate) table: ServiceTable,
    pub(crate) hosting: Arc<Hosting>,
    pub(crate) boot_files: BootFiles,
    /// The driver for VMs.
    pub(crate) driver: Arc<dyn VmDriver>,
    pub(crate) events: Arc<EventLog>,
    pub(crate) scrub: Arc<ScrubWatch>,
    pub(crate) gathers: Gathers,
    pub(crate) monitor: Monitor,
    pub(crate) archiver: Arc<Archiver>,
    /// When the node started.
    pub(crate) started: Instant,
    pub(crate) tasks: TaskTracker,
    /// Cancelled when the node stops.
    pub(crate) cancel: CancellationToken,
}

impl AdminState {
    /// The configuration, with the keys that were reloaded since startup.
    pub(crate) fn current_config(&self) -> Arc<Config> {
        self.reloaded.borrow().clone()
    }

    /// The name of a member, which may be this node.
    pub(crate) fn name_of(&self, node: NodeId) -> String {
        if node == self.cluster.node_id() {
            return self.config.name.clone();
        }
        let found = self.cluster.peers().into_iter().find(|status| status.peer.id == node);
        found.map_or_else(|| node.short(), |status| status.peer.name)
    }

    /// The services that this node takes part in now.
    pub(crate) fn services(&self) -> Vec<ServiceHandle> {
        self.table.handles()
    }

    /// The handle of one of them.
    pub(crate) fn handle_of(&self, service: &ServiceName) -> Result<ServiceHandle, Failure> {
        self.table.handle(service).ok_or_else(|| self.not_running(service))
    }

    /// The current settings of one of them, whether it is in this node's file or defined in the cluster.
    pub(crate) fn settings_of(&self, service: &ServiceName) -> Option<Arc<ResolvedService>> {
        self.table.get(service).map(|entry| entry.settings)
    }

    /// Whether the name belongs to a service, even a deleted one, and not to pushed files.
    pub(crate) fn is_service(&self, name: &ServiceName) -> bool {
        self.table.get(name).is_some() || self.definitions.get(name).is_some()
    }

    /// What keeps this node from doing its part for a service, beyond the problems in that service's status.
    pub(crate) fn node_problems(&self) -> Vec<(ServiceName, String)> {
        self.table.problems()
    }

    /// Explains why this node takes no part in a service.
    pub(super) fn not_running(&self, service: &ServiceName) -> Failure {
        match self.definitions.get(service) {
            None => Failure::new(exit::NOT_FOUND, format!("this node has no service {service}"))
                .with_hint("`snapctl service ls` lists its services"),
            Some(definition) if !definition.has_key => {
                Failure::new(exit::KEY, format!("this node is storage-only: it lacks the key of {service}"))
                    .with_hint("run the command on a node that has the cluster secret")
            }
            Some(definition) if definition.state != State::Active => {
                Failure::new(exit::NOT_FOUND, format!("{service} is deleted"))
                    .with_hint(format!("`snapctl service undelete {service}` brings it back"))
            }
            Some(_) => Failure::new(exit::BUSY, format!("this node has not started {service} yet"))
                .with_hint("try again in a few seconds; `snapctl status` shows any problem"),
        }
    }
}
