//! Finds out who holds the ports that a node needs.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

use procfs::net::{TcpState, UdpState};
use procfs::process::{FDTarget, Process};

use super::facts::{Port, PortState};
use crate::config::{Config, ResolvedService};

pub(super) fn observe(config: &Config, services: &[ResolvedService], is_running: bool) -> Vec<Port> {
    let cluster = config.listen.or_else(|| {
        // The daemon listens on all addresses if the host lacks the node's.
        let own = config.own()?.address;
        Some(if sustain_gossip::is_local(own.ip()) {
            own
        } else {
            (Ipv4Addr::UNSPECIFIED, own.port()).into()
        })
    });
    let own = [
        ("the cluster", true, cluster),
        ("the HTTP API", false, config.http),
        ("DNS", true, config.dns.as_ref().map(|dns| dns.listen)),
    ];
    // A daemon does not start without these.
    let own = own.into_iter().filter_map(|(purpose, is_udp, address)| {
        address.map(|address| port(purpose.to_owned(), is_udp, address, is_running))
    });
    let mut ports: Vec<Port> = own.collect();
    let Listening { tcp, udp } = if is_running { own_listening_ports() } else { Listening::default() };
    if let Some(address) = config.dns.as_ref().map(|dns| dns.listen) {
        let found = port("DNS".to_owned(), false, address, tcp.contains(&address.port()));
        ports.push(Port { is_optional: true, ..found });
    }
    for service in services {
        let forward = |is_udp, address: SocketAddr, ours: &BTreeSet<u16>| {
            port(format!("service {}", service.name), is_udp, address, ours.contains(&address.port()))
        };
        ports.extend(service.forwards.iter().map(|it| forward(false, it.listen, &tcp)));
        ports.extend(service.udp_forwards.iter().map(|it| forward(true, it.listen, &udp)));
    }
    ports
}

fn port(purpose: String, is_udp: bool, address: SocketAddr, is_ours: bool) -> Port {
    let bind =
        || if is_udp { UdpSocket::bind(address).map(drop) } else { TcpListener::bind(address).map(drop) };
    let state = if is_ours {
        PortState::Ours
    } else {
        match bind().map_err(|error| error.kind()) {
            Ok(()) => PortState::Free,
            Err(std::io::ErrorKind::AddrInUse) => PortState::InUse,
            Err(std::io::ErrorKind::AddrNotAvailable) => PortState::Foreign,
            Err(std::io::ErrorKind::PermissionDenied) => PortState::Privileged,
            Err(kind) => PortState::Unusable(kind),
        }
    };
    Port { purpose, is_udp, address, state, is_optional: false }
}

#[derive(Default)]
struct Listening {
    tcp: BTreeSet<u16>,
    udp: BTreeSet<u16>,
}

/// The ports on which this process listens.
fn own_listening_ports() -> Listening {
    let Ok(process) = Process::myself() else { return Listening::default() };
    let ours: Vec<FDTarget> =
        process.fd().into_iter().flatten().flatten().map(|found| found.target).collect();
    let is_ours = |inode| ours.iter().any(|target| matches!(target, FDTarget::Socket(own) if *own == inode));
    let tcp = [process.tcp(), process.tcp6()].into_iter().flatten().flatten();
    let tcp = tcp.filter(|socket| socket.state == TcpState::Listen && is_ours(socket.inode));
    let udp = [process.udp(), process.udp6()].into_iter().flatten().flatten();
    let udp = udp.filter(|socket| socket.state == UdpState::Close && is_ours(socket.inode));
    Listening {
        tcp: tcp.map(|socket| socket.local_address.port()).collect(),
        udp: udp.map(|socket| socket.local_address.port()).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listening_sockets_count_as_own_ports() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let ports = own_listening_ports().tcp;
        assert!(ports.contains(&listener.local_addr().unwrap().port()));
        assert!(!ports.contains(&client.local_addr().unwrap().port()));
    }

    #[test]
    fn the_tcp_port_of_the_dns_server_is_checked() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut config = Config::new(String::new(), String::new(), Vec::new());
        config.dns = Some(crate::config::DnsConfig {
            mx: Vec::new(),
            txt: Vec::new(),
            listen: listener.local_addr().unwrap(),
            zone: "home.example".to_owned(),
        });
        let found = |is_running| observe(&config, &[], is_running).into_iter().find(|port| !port.is_udp);
        assert!(matches!(found(true), Some(Port { state: PortState::Ours, .. })));
        assert!(matches!(found(false), Some(Port { state: PortState::InUse, is_optional: true, .. })));
    }

    #[test]
    fn a_udp_forward_is_ours_only_in_the_daemon_that_holds_it() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let service: crate::config::ServiceConfig = toml::from_str("name = 'a'\nfirst-server = 'a'").unwrap();
        let mut services = [crate::config::ServiceSettings::from(service).resolve()];
        let forward = crate::config::UdpForward::new(socket.local_addr().unwrap(), std::num::NonZeroU16::MIN);
        services[0].udp_forwards.push(forward);
        let config = Config::new(String::new(), String::new(), Vec::new());
        let found = |is_running| observe(&config, &services, is_running).remove(0);
        assert!(matches!(found(true), Port { is_udp: true, state: PortState::Ours, .. }));
        assert!(matches!(found(false), Port { is_udp: true, state: PortState::InUse, .. }));
    }
}
