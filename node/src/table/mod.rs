//! The services that run on this node now. The daemon's supervisor writes the table; the APIs and the cluster's
//! callbacks read it.

pub(crate) mod listeners;

use std::collections::BTreeSet;
use std::num::NonZeroU16;
use std::sync::Arc;

use parking_lot::RwLock;
use sustain_failover::Input;
use sustain_proto::{NodeId, ServiceName};
use tokio::sync::watch;

use self::listeners::Listener;
use crate::config::ResolvedService;
use crate::definitions::Target;
use crate::service::ServiceHandle;

/// Clones share the table.
#[derive(Clone, Default)]
pub(crate) struct ServiceTable(Arc<RwLock<Table>>);

#[derive(Default)]
struct Table {
    /// The services of the configuration in its order, then the created ones by name.
    entries: Vec<Entry>,
    public: Vec<PublicService>,
    problems: Vec<(ServiceName, String)>,
    /// The members and the reachable peers as last announced, for services that start later.
    members: Option<BTreeSet<NodeId>>,
    reachable: BTreeSet<NodeId>,
    members_changed: watch::Sender<()>,
}

/// A service in the table.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) handle: ServiceHandle,
    pub(crate) settings: Arc<ResolvedService>,
    /// The version of the definition that is in effect; none for a service of the configuration.
    pub(crate) applied: Option<Target>,
}

/// A service whose clients this node accepts as a public entry node.
#[derive(Clone)]
pub(crate) struct PublicService {
    /// The handle has no driver, and only tells where clients go.
    pub(crate) handle: ServiceHandle,
    /// The ports that are open unless the service is stopped.
    pub(crate) ports: Vec<Listener>,
    /// The ports that should be open, but could not be bound.
    pub(crate) closed: Vec<Listener>,
}

impl ServiceTable {
    pub(crate) fn public(&self) -> Vec<PublicService> {
        self.0.read().public.clone()
    }

    /// Returns those of the listed ports that lead to no service.
    pub(crate) fn unused_public_ports(&self, listed: &BTreeSet<NonZeroU16>) -> Vec<NonZeroU16> {
        let table = self.0.read();
        let listeners = table.public.iter().flat_map(|service| service.ports.iter().chain(&service.closed));
        let used: BTreeSet<u16> = listeners.map(|listener| listener.address.port()).collect();
        listed.iter().copied().filter(|port| !used.contains(&port.get())).collect()
    }

    pub(crate) fn set_public(&self, services: Vec<PublicService>) {
        self.0.write().public = services;
    }

    pub(crate) fn get(&self, service: &ServiceName) -> Option<Entry> {
        self.0.read().entries.iter().find(|entry| entry.handle.name() == service).cloned()
    }

    pub(crate) fn handle(&self, service: &ServiceName) -> Option<ServiceHandle> {
        self.get(service).map(|entry| entry.handle)
    }

    pub(crate) fn entries(&self) -> Vec<Entry> {
        self.0.read().entries.clone()
    }

    pub(crate) fn handles(&self) -> Vec<ServiceHandle> {
        self.0.read().entries.iter().map(|entry| entry.handle.clone()).collect()
    }

    /// Adds a service, or updates its entry. A new service is told what the others have heard about the peers.
    pub(crate) fn put(&self, entry: Entry) {
        let table = &mut *self.0.write();
        if let Some(known) = table.entries.iter_mut().find(|known| known.handle.name() == entry.handle.name())
        {
            *known = entry;
            return;
        }
        if let Some(members) = &table.members {
            entry.handle.offer(Input::Members(members.clone()));
        }
        table.reachable.iter().for_each(|&node| entry.handle.offer(Input::Peer { node, reachable: true }));
        table.entries.push(entry);
        table.entries.sort_by_key(|entry| entry.settings.is_created.then(|| entry.handle.name().clone()));
    }

    pub(crate) fn remove(&self, service: &ServiceName) {
        self.0.write().entries.retain(|entry| entry.handle.name() != service);
    }

    /// Tells all services, present and future, whether a peer is reachable.
    pub(crate) fn peer_changed(&self, node: NodeId, reachable: bool) {
        let mut table = self.0.write();
        if reachable {
            table.reachable.insert(node);
        } else {
            table.reachable.remove(&node);
        }
        table.entries.iter().for_each(|entry| entry.handle.offer(Input::Peer { node, reachable }));
    }

    /// Tells all services, present and future, who the other members are.
    pub(crate) fn members_changed(&self, members: BTreeSet<NodeId>) {
        let mut table = self.0.write();
        table.entries.iter().for_each(|entry| entry.handle.offer(Input::Members(members.clone())));
        table.members = Some(members);
        table.members_changed.send_replace(());
    }

    /// Signals each change of the members.
    pub(crate) fn members(&self) -> watch::Receiver<()> {
        self.0.read().members_changed.subscribe()
    }

    /// The problems that the supervisor has found, such as a port that cannot be bound.
    pub(crate) fn problems(&self) -> Vec<(ServiceName, String)> {
        self.0.read().problems.clone()
    }

    /// Replaces the problems, and returns those that are new.
    pub(crate) fn set_problems(
        &self,
        mut problems: Vec<(ServiceName, String)>,
    ) -> Vec<(ServiceName, String)> {
        let before = std::mem::replace(&mut self.0.write().problems, problems.clone());
        problems.retain(|problem| !before.contains(problem));
        problems
    }
}
