//! Logic: chooses the addresses that the sender of a query can reach.

use std::net::IpAddr;

use sustain_proto::address::{is_placeholder, is_private};

use crate::limits::DNS_NODES_MAX;

/// The nodes and services, as this node sees them now.
#[derive(Debug, Clone, Default)]
pub(super) struct View {
    /// This node first.
    pub(super) nodes: Vec<Node>,
    pub(super) services: Vec<Service>,
}

#[derive(Debug, Clone)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) is_reachable: bool,
    /// Whether it has this node's failure domain. Otherwise its private addresses may be those of another network.
    pub(super) is_near: bool,
    /// Empty if it has no failure domain.
    pub(super) site: String,
}

/// A service. Nodes are given by their position in the view.
#[derive(Debug, Clone, Default)]
pub(super) struct Service {
    pub(super) name: String,
    pub(super) primary: Option<usize>,
    /// The nodes that accept its clients. Empty if this node takes no part in the service, and so does not know.
    pub(super) proxies: Vec<usize>,
    /// The address on which this node accepts them. The others are taken to use the same kind of address.
    pub(super) listen: Option<IpAddr>,
    /// Whether a connection can outlive the primary. It never outlives the node that accepted it.
    pub(super) keeps_connections: bool,
}

fn can_reach(asker: IpAddr, address: IpAddr) -> bool {
    // A link-local IPv6 address is useless without an interface.
    let is_scoped = matches!(address, IpAddr::V6(address) if address.is_unicast_link_local());
    !(is_scoped || is_placeholder(address) || address.is_unspecified())
        && (is_private(asker) || !is_private(address))
        && (asker.is_loopback() || !address.is_loopback())
}

impl Node {
    /// The addresses for the node's own name.
    pub(super) fn addresses_for(&self, asker: IpAddr) -> Vec<IpAddr> {
        let mut addresses = self.addresses.clone();
        addresses.retain(|address| can_reach(asker, *address));
        if !self.is_near && addresses.iter().any(|address| !is_private(*address)) {
            addresses.retain(|address| !is_private(*address));
        }
        addresses
    }
}

impl View {
    /// The nodes to list as name servers.
    pub(super) fn name_servers(&self, asker: IpAddr) -> impl Iterator<Item = &Node> {
        let is_usable = move |node: &&Node| {
            node.is_reachable && node.addresses_for(asker).iter().any(|it| node.is_near || !is_private(*it))
        };
        self.nodes.iter().filter(is_usable).take(DNS_NODES_MAX)
    }

    /// The nodes that accept a service's clients, in groups from the most to the least preferred.
    fn candidates(&self, service: &Service) -> Vec<Vec<usize>> {
        let primary = Vec::from_iter(service.primary);
        let mut others = service.proxies.clone();
        others.retain(|position| service.primary != Some(*position));
        if !service.keeps_connections {
            return vec![primary, others];
        }
        // Within the primary's site, the detour is short.
        let site =
            |position: usize| self.nodes.get(position).map(|node| &node.site).filter(|it| !it.is_empty());
        let home = service.primary.and_then(site);
        let (near, far) = others.into_iter().partition(|position| home.is_some() && site(*position) == home);
        vec![near, far, primary]
    }

    /// The addresses for a service's name: in each family, those of the first group of candidates that has any.
    pub(super) fn service_addresses(&self, service: &Service, asker: IpAddr) -> Vec<IpAddr> {
        let candidates = self.candidates(service);
        let of_family = |is_ipv4: bool| {
            let addresses = |position: &usize| {
                let mut addresses = self.listening(service, *position);
                addresses.retain(|address| address.is_ipv4() == is_ipv4 && can_reach(asker, *address));
                Some(addresses).filter(|addresses| !addresses.is_empty())
            };
            let of_group = |group: &Vec<usize>| -> Vec<IpAddr> {
                group.iter().filter_map(addresses).take(DNS_NODES_MAX).flatten().collect()
            };
            candidates.iter().map(of_group).find(|found| !found.is_empty()).unwrap_or_default()
        };
        [of_family(true), of_family(false)].concat()
    }

    /// The addresses at which a node accepts the service's clients.
    fn listening(&self, service: &Service, position: usize) -> Vec<IpAddr> {
        let Some(node) = self.nodes.get(position).filter(|node| node.is_reachable) else { return Vec::new() };
        let mut addresses = node.addresses.clone();
        addresses.retain(|address| node.is_near || !is_private(*address));
        let Some(listen) = service.listen.filter(|listen| listen.is_ipv4() || !listen.is_unspecified())
        else {
            return addresses;
        };
        addresses
            .retain(|it| it.is_ipv4() == listen.is_ipv4() && (it.is_loopback() || !listen.is_loopback()));
        if position == 0 && !listen.is_unspecified() {
            // A router may forward a public address to a private one.
            addresses.retain(|address| is_private(listen) && !is_private(*address));
            addresses.push(listen);
        }
        addresses
    }
}
