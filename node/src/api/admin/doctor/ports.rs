//! Finds out who holds the ports that a node needs.

use std::collections::BTreeSet;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

use super::facts::{Port, PortState};
use crate::config::{Config, ServiceSettings};

/// The state of a listening socket in `/proc/net/tcp`.
const LISTENING: &str = "0A";

pub(super) fn observe(config: &Config, services: &[ServiceSettings], is_running: bool) -> Vec<Port> {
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
    let listening = if is_running { own_listening_ports() } else { BTreeSet::new() };
    let forwards =
        services.iter().flat_map(|service| service.forwards.iter().map(move |it| (&service.name, it.listen)));
    let forwards = forwards.map(|(name, address)| {
        port(format!("service {name}"), false, address, listening.contains(&address.port()))
    });
    own.chain(forwards).collect()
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
    Port { purpose, is_udp, address, state }
}

/// The TCP ports on which this process listens.
fn own_listening_ports() -> BTreeSet<u16> {
    let descriptors = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let inode = |entry: fs::DirEntry| {
        let target = fs::read_link(entry.path()).ok()?;
        Some(target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.to_owned())
    };
    let ours: BTreeSet<String> = descriptors.filter_map(inode).collect();
    let tables = ["/proc/self/net/tcp", "/proc/self/net/tcp6"]
        .map(|path| fs::read_to_string(path).unwrap_or_default());
    let listeners = tables.iter().flat_map(|table| table.lines()).filter_map(listener);
    listeners.filter(|(_, inode)| ours.contains(*inode)).map(|(port, _)| port).collect()
}

/// The port and inode in a line of `/proc/net/tcp`, if it describes a listening socket.
fn listener(line: &str) -> Option<(u16, &str)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let port = u16::from_str_radix(fields.get(1)?.rsplit_once(':')?.1, 16).ok()?;
    (*fields.get(3)? == LISTENING).then_some((port, *fields.get(9)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listening_sockets_count_as_own_ports() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let ports = own_listening_ports();
        assert!(ports.contains(&listener.local_addr().unwrap().port()));
        assert!(!ports.contains(&client.local_addr().unwrap().port()));
    }
}
