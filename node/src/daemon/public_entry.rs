//! One service on a public entry node: the same proxy as on any node, but no driver, no VM and no key.

use tokio_util::sync::DropGuard;

use super::descriptors::ClientLimit;
use super::ports::Ports;
use super::resources::Resources;
use super::shared_ports::SharedPorts;
use super::wanted::Wanted;
use crate::service::{ServiceHandle, follow_primary};
use crate::table::PublicService;
use crate::table::listeners::Listener;

pub(super) struct PublicEntry {
    /// The settings have only the forwards that `public-entry` lists.
    pub(super) wanted: Wanted,
    pub(super) ports: Ports,
    pub(super) clients: ClientLimit,
    /// Ends the tasks and the clients' connections.
    _running: DropGuard,
}

impl PublicEntry {
    pub(super) async fn start(node: &Resources, wanted: Wanted, clients_max: usize) -> Self {
        let cancel = node.cancel.child_token();
        let (handle, endpoints) = ServiceHandle::new(wanted.settings.name.clone());
        let following = follow_primary(endpoints, node.cluster.clone(), node.observers.clone());
        node.tasks.spawn(cancel.clone().run_until_cancelled_owned(following));
        let clients = ClientLimit::new(clients_max);
        let mut ports = Ports::start(&handle, &node.cluster, clients.slots(), &node.tasks, &cancel);
        ports.update(&wanted, Vec::new()).await;
        Self { wanted, ports, clients, _running: cancel.drop_guard() }
    }

    /// Whether `wanted` is this service, and not a later one with its name.
    pub(super) fn is_for(&self, wanted: &Wanted) -> bool {
        let id = |wanted: &Wanted| wanted.definition.as_ref().map(|definition| definition.id);
        id(&self.wanted) == id(wanted)
    }

    /// Describes the service for the APIs.
    pub(super) fn describe(&self, shared: &SharedPorts) -> PublicService {
        let is_bound = |port: &Listener| {
            if port.is_shared { shared.is_bound(port.address) } else { self.ports.is_bound(*port) }
        };
        let (ports, closed): (Vec<_>, Vec<_>) = Listener::all_of(&self.wanted.settings).partition(is_bound);
        PublicService { handle: self.ports.handle.clone(), ports, closed }
    }
}
