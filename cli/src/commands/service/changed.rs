//! What the commands for created services have in common: finding the definition, and describing the result.

use std::net::{IpAddr, SocketAddr};

use sustain_node::admin::services::{Changed, Editable};
use sustain_node::config::ServiceSettings;
use sustain_node::definitions::MemberState;
use sustain_node::operations::Failure;
use sustain_node::{NodeReport, routes};
use sustain_proto::ServiceName;

use super::forward::GuestPorts;
use super::hostnames::is_shared;
use crate::client::Client;

/// The usual port of a guest's SSH server.
pub(super) const SSH_PORT: u16 = 22;

/// The definition of a created service that this node may change.
pub(super) fn editable(client: &Client, name: &ServiceName) -> Result<Editable, Failure> {
    client.get_within(routes::DEFINITION.of(name), None)
}

/// Whether a change affects what [`describe_ports`] says.
pub(super) fn ports_differ(new: &ServiceSettings, old: &ServiceSettings) -> bool {
    new.forwards != old.forwards
        || new.udp_forwards() != old.udp_forwards()
        || new.options.proxy_protocol != old.options.proxy_protocol
        || new.is_public() != old.is_public()
        || new.options.hostnames != old.options.hostnames
        || new.options.shared_ports != old.options.shared_ports
}

/// Describes how clients reach the service through this node.
pub(super) fn describe_ports(changed: &Changed, node: &NodeReport) -> String {
    let Some(settings) = &changed.settings else { return String::new() };
    let name = &changed.service;
    if let Some(mac) = settings.options.lan_mac {
        return format!("it is on the LAN as {mac}: reserve an IP address for that in the DHCP server\n");
    }
    if settings.forwards.is_empty() && settings.udp_forwards().is_empty() {
        return format!("no port is forwarded: `snapctl service set {name} --forward HOST:GUEST` adds one\n");
    }
    let own: Option<IpAddr> = node.address.parse().ok().map(|address: SocketAddr| address.ip());
    let mut text = String::new();
    let tcp = settings.forwards.iter().map(|forward| (forward.listen, forward.guest_port, false));
    let udp = settings.udp_forwards().iter().map(|forward| (forward.listen, forward.guest_port, true));
    for (listen, number, is_udp) in tcp.chain(udp) {
        let host = [Some(listen.ip()), own].into_iter().flatten().find(|ip| !ip.is_unspecified());
        let port = listen.port();
        let address =
            host.map_or_else(|| format!("localhost:{port}"), |ip| SocketAddr::new(ip, port).to_string());
        text.push_str(&format!("{address} leads to its port {}", GuestPorts::one(number, is_udp)));
        if !is_udp && is_shared(settings, listen) {
            text.push_str(&format!(" for {}", settings.options.hostnames.join(", ")));
        }
        if !is_udp && settings.uses_proxy_protocol(number) {
            text.push_str(", with a PROXY header");
        } else if !is_udp && number.get() == SSH_PORT {
            let host = host.map_or_else(|| "localhost".to_owned(), |ip| ip.to_string());
            text.push_str(&format!(": `ssh -p {port} USER@{host}`, once the guest has booted"));
        }
        text.push('\n');
    }
    if !node.peers.is_empty() {
        text.push_str("the other nodes forward clients in the same way, wherever the service runs\n");
    }
    text + &describe_public(settings, node)
}

/// The names of the public entry nodes that pass clients to the service.
pub(super) fn public_entry_nodes(settings: &ServiceSettings, node: &NodeReport) -> Vec<String> {
    if !settings.is_public() {
        return Vec::new();
    }
    let tcp = settings.forwards.iter().map(|forward| forward.listen);
    let udp = settings.udp_forwards().iter().map(|forward| forward.listen);
    // A cluster on one machine has all of its forwards on loopback, at the nodes' own addresses.
    let own = node.address.parse().ok().map(|address: SocketAddr| address.ip());
    let is_local = |listen: &SocketAddr| listen.ip().to_canonical().is_loopback() && Some(listen.ip()) != own;
    let ports: Vec<u16> =
        tcp.chain(udp).filter(|listen| !is_local(listen)).map(|listen| listen.port()).collect();
    let mut names = Vec::new();
    for peer in &node.peers {
        if peer.granted_ports.iter().flatten().any(|port| ports.contains(&port.get())) {
            names.push(peer.view.name.clone());
        }
    }
    names
}

/// Says whether the service answers at a public entry node.
fn describe_public(settings: &ServiceSettings, node: &NodeReport) -> String {
    if !settings.is_public() {
        return "it is not public: no public entry node serves it without --public\n".to_owned();
    }
    let names = public_entry_nodes(settings, node);
    if names.is_empty() {
        return "it is public, but no public entry node has any of its ports\n".to_owned();
    }
    format!("it is public: clients from the Internet reach it through {}\n", names.join(", "))
}

/// Names the members that do not have the change yet.
pub(super) fn describe_members(changed: &Changed) -> String {
    let lines = changed.members.iter().filter_map(|member| {
        let state = match member.state {
            MemberState::Current => return None,
            MemberState::Unreachable => "is unreachable, and follows when it returns",
            _ => "has not finished applying this yet",
        };
        Some(format!("{} {state}\n", member.name))
    });
    lines.collect()
}
