//! One service on a public entry node: the same proxy as on any node, but no driver, no VM and no key. Also
//! what the primary lets such a node reach.

use std::net::SocketAddr;

use parking_lot::Mutex;
use sustain_gateway::GuestPorts;
use sustain_gossip::{Grant, Ports as HostPorts};
use sustain_proto::{NodeId, ServiceName};
use tokio::sync::watch;
use tokio_util::sync::DropGuard;

use super::descriptors::ClientLimit;
use super::ports::Ports;
use super::resources::Resources;
use super::shared_ports::SharedPorts;
use super::wanted::Wanted;
use crate::config::ServiceSpec;
use crate::definitions::Definitions;
use crate::service::{ServiceHandle, follow_primary};
use crate::table::listeners::Listener;
use crate::table::{PublicService, ServiceTable};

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

/// What the primary lets one peer reach of one service. The service's settings and the peer's restriction can change
/// while a tunnel lasts.
pub(super) struct Reach {
    services: ServiceTable,
    definitions: Definitions,
    service: ServiceName,
    peer: NodeId,
    grant: Grant,
    /// A tunnel asks for each batch of input, which is too often to parse the definition.
    parsed: Mutex<Parsed>,
}

struct Parsed {
    changes: watch::Receiver<()>,
    /// The service, if it is a public one.
    public: Option<ServiceSpec>,
}

impl Reach {
    pub(super) fn new(
        services: ServiceTable,
        definitions: Definitions,
        service: ServiceName,
        peer: NodeId,
        grant: Grant,
    ) -> Self {
        let mut changes = definitions.watch();
        changes.mark_changed();
        let parsed = Mutex::new(Parsed { changes, public: None });
        Self { services, definitions, service, peer, grant, parsed }
    }

    /// The ports in the guest that the peer may reach, or `None` if it may reach all.
    ///
    /// A keyless member that `snapctl upgrade` has not restricted yet keeps the ports that it has chosen itself, and
    /// the services in its own file.
    pub(super) fn ports(&self) -> Option<GuestPorts> {
        let granted = self.grant.ports();
        if granted.is_none() && !self.definitions.lacks_secret(self.peer) {
            return None;
        }
        // Only created services have public entry nodes.
        if self.services.get(&self.service).is_some_and(|entry| !entry.settings.is_created) {
            return granted.map(|_| GuestPorts::default());
        }
        let mut parsed = self.parsed.lock();
        if parsed.changes.has_changed().unwrap_or(true) {
            parsed.changes.mark_unchanged();
            let spec =
                self.definitions.get(&self.service).and_then(|it| ServiceSpec::parse(&it.settings).ok());
            parsed.public = spec.filter(|spec| spec.resolve().is_public());
        }
        Some(parsed.public.as_ref().map(|spec| open_ports(spec, granted.as_ref())).unwrap_or_default())
    }
}

/// The ports in a public service's guest to which the `granted` host ports lead, or all host ports if there is no list.
/// The definition decides what is on loopback, because a node's own settings can put any forward there.
fn open_ports(spec: &ServiceSpec, granted: Option<&HostPorts>) -> GuestPorts {
    let is_open = |listen: SocketAddr| {
        let is_granted = granted.is_none_or(|ports| ports.iter().any(|port| port.get() == listen.port()));
        is_granted && !listen.ip().to_canonical().is_loopback()
    };
    let tcp = spec.service.forwards.iter().filter(|it| is_open(it.listen)).map(|it| it.guest_port.get());
    let udp = spec.options.udp_forwards.iter().filter(|it| is_open(it.listen)).map(|it| it.guest_port.get());
    GuestPorts { tcp: tcp.collect(), udp: udp.collect() }
}
