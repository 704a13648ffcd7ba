//! The ports that services share by hostname. They belong to the node, so they stay open while services come and go.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use sustain_proto::ServiceName;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::ports::{Ports, cannot_listen, stop_accepting};
use super::resources::Resources;
use super::wanted::Owners;
use crate::limits::{UNDECIDED_CLIENTS_MAX, UNDECIDED_DESCRIPTORS_DIVISOR};
use crate::service::{self, Destination, Routes, SharedPort, Undecided};

pub(super) struct SharedPorts {
    owners: Owners,
    open: BTreeMap<SocketAddr, OpenPort>,
    /// The ports that cannot be bound, for each of their services.
    problems: BTreeSet<(ServiceName, String)>,
    undecided: Arc<Undecided>,
    undecided_max: u64,
}

struct OpenPort {
    routes: watch::Sender<Routes>,
    accepting: JoinHandle<()>,
}

impl SharedPorts {
    /// Derives the limit on undecided clients from the limit on open files.
    pub(super) fn new(descriptors: u64) -> Self {
        let undecided_max = (descriptors / UNDECIDED_DESCRIPTORS_DIVISOR).clamp(1, UNDECIDED_CLIENTS_MAX);
        Self {
            owners: Owners::new(),
            open: BTreeMap::new(),
            problems: BTreeSet::new(),
            undecided: Arc::new(Undecided::new(undecided_max as usize)),
            undecided_max,
        }
    }

    /// The descriptors that the services must leave to undecided clients.
    pub(super) fn descriptors(&self) -> u64 {
        if self.owners.is_empty() { 0 } else { self.undecided_max }
    }

    /// Replaces the owners of the hostnames, for the next [`Self::update`]. The services in `unchanged` keep the
    /// hostnames that have no new owner.
    pub(super) fn assign(&mut self, owners: Owners, unchanged: &[&ServiceName]) {
        for (address, names) in std::mem::replace(&mut self.owners, owners) {
            for (hostname, owner) in names.into_iter().filter(|(_, owner)| unchanged.contains(&owner)) {
                self.owners.entry(address).or_default().entry(hostname).or_insert(owner);
            }
        }
    }

    /// Leads each hostname to its owner. A port opens with its first service, and closes with its last hostname. No
    /// connection is ended.
    pub(super) async fn update(&mut self, node: &Resources, services: &BTreeMap<&ServiceName, &Ports>) {
        for (address, port) in std::mem::take(&mut self.open) {
            if self.owners.contains_key(&address) {
                self.open.insert(address, port);
            } else {
                stop_accepting(port.accepting).await;
            }
        }
        self.problems.clear();
        for (address, names) in &self.owners {
            let port_of = |owner: &ServiceName| services.get(owner)?.shared.get(address).cloned();
            let routes: Routes = names.iter().map(|(name, owner)| (name.clone(), port_of(owner))).collect();
            if let Some(port) = self.open.get(address) {
                port.routes.send_replace(routes);
            } else if routes.values().any(Option::is_some) {
                match self.listen(node, *address, routes).await {
                    Ok(port) => {
                        self.open.insert(*address, port);
                    }
                    Err(error) => {
                        let what = cannot_listen(address, &error);
                        self.problems.extend(names.values().map(|owner| (owner.clone(), what.clone())));
                    }
                }
            }
        }
    }

    async fn listen(&self, node: &Resources, address: SocketAddr, routes: Routes) -> io::Result<OpenPort> {
        let listener = TcpListener::bind(address).await?;
        let routes = watch::Sender::new(routes);
        let port = SharedPort {
            routes: routes.subscribe(),
            undecided: self.undecided.clone(),
            tasks: node.tasks.clone(),
            cancel: node.cancel.clone(),
        };
        let accepting = service::serve_clients(listener, Destination::ByName(port), node.cancel.clone());
        Ok(OpenPort { routes, accepting: node.tasks.spawn(accepting) })
    }

    pub(super) fn is_bound(&self, address: SocketAddr) -> bool {
        self.open.contains_key(&address)
    }

    pub(super) fn problems(&self) -> &BTreeSet<(ServiceName, String)> {
        &self.problems
    }
}
