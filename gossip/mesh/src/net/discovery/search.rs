//! The program of the process that announces a node on its LANs, and reports the announcements of its peers.

use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};

use if_addrs::IfAddr;
use mdns_sd::{IfKind, IfPredicate, ResolvedService, ServiceDaemon, ServiceEvent, ServiceInfo};
use rustix::process::{Resource, Rlimit, setrlimit};

use crate::limits;

const SERVICE_TYPE: &str = "_sustain._udp.local.";

/// Announces the socket `bound` under `name`. For each answer from one of `peers`, writes a line with that peer's name
/// and addresses. Returns when standard input closes, so that the process never outlives its node.
///
/// # Errors
/// If the process cannot limit its memory, or the port of mDNS is unavailable.
pub fn search_lan(bound: SocketAddr, name: &str, peers: &[String], output: &mut dyn Write) -> io::Result<()> {
    for (resource, bytes) in [(Resource::Data, limits::DISCOVERY_MEMORY_BYTES_MAX), (Resource::Core, 0)] {
        setrlimit(resource, Rlimit { current: Some(bytes), maximum: Some(bytes) })?;
    }
    let daemon = ServiceDaemon::new().map_err(io::Error::other)?;
    let events = announce_and_browse(&daemon, bound, name).map_err(io::Error::other)?;
    std::thread::Builder::new().spawn(move || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        // This ends the events.
        let _ = daemon.shutdown();
    })?;
    for event in events {
        let ServiceEvent::ServiceResolved(service) = event else { continue };
        let Some((peer, _)) = service.get_fullname().split_once('.') else { continue };
        if peers.iter().any(|wanted| wanted == peer) {
            writeln!(output, "{peer} {}", addresses_on_link(&service)?.join(" "))?;
        }
    }
    Ok(())
}

fn announce_and_browse(
    daemon: &ServiceDaemon,
    bound: SocketAddr,
    name: &str,
) -> mdns_sd::Result<mdns_sd::Receiver<ServiceEvent>> {
    let unused = IfPredicate::new(move |it| {
        it.is_loopback() || it.is_link_local() || !receives_at(bound.ip(), it.ip())
    });
    daemon.disable_interface(IfKind::Predicate(unused))?;
    let host = format!("{name}.local.");
    let mut service = ServiceInfo::new(SERVICE_TYPE, name, &host, (), bound.port(), None)?.enable_addr_auto();
    // The name is unique, and the library would change it if another host claimed it.
    service.set_requires_probe(false);
    daemon.register(service)?;
    daemon.browse(SERVICE_TYPE)
}

fn receives_at(bound: IpAddr, ip: IpAddr) -> bool {
    ip == bound || (bound.is_unspecified() && (bound.is_ipv6() || ip.is_ipv4()))
}

/// Leaves out the addresses beyond this host's networks, to which a stranger could otherwise direct the node's pings.
fn addresses_on_link(service: &ResolvedService) -> io::Result<Vec<String>> {
    let mut interfaces = if_addrs::get_if_addrs()?;
    interfaces.retain(|interface| !interface.is_loopback() && !interface.is_link_local());
    let mut ips: Vec<IpAddr> = service.get_addresses().iter().map(|ip| ip.to_ip_addr()).collect();
    ips.retain(|ip| interfaces.iter().any(|interface| is_in(&interface.addr, *ip)));
    ips.sort();
    ips.dedup();
    ips.truncate(limits::DISCOVERED_ADDRESSES_MAX);
    Ok(ips.into_iter().map(|ip| SocketAddr::new(ip, service.get_port()).to_string()).collect())
}

fn is_in(network: &IfAddr, ip: IpAddr) -> bool {
    match (network, ip) {
        (IfAddr::V4(own), IpAddr::V4(ip)) => ip & own.netmask == own.ip & own.netmask,
        (IfAddr::V6(own), IpAddr::V6(ip)) => ip & own.netmask == own.ip & own.netmask,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_hosts_in_a_network_of_the_node_are_reported() {
        let network = IfAddr::V4(if_addrs::Ifv4Addr {
            ip: [192, 168, 1, 2].into(),
            netmask: [255, 255, 255, 0].into(),
            prefixlen: 24,
            broadcast: None,
        });
        let ips = ["192.168.1.7", "192.168.2.7", "127.0.0.1", "::ffff:192.168.1.7"];
        assert_eq!(ips.map(|ip| is_in(&network, ip.parse().unwrap())), [true, false, false, false]);
    }
}
