//! Finds an address among the networks of this host.

use std::net::{IpAddr, Ipv4Addr};

use if_addrs::IfAddr;
use procfs::net::TcpState;

/// An address that an interface of this host has.
#[derive(Debug)]
pub(crate) struct Network {
    interface: String,
    own: Ipv4Addr,
    mask: Ipv4Addr,
}

/// How an address relates to this host.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// It is in the network of this interface.
    Inside(String),
    /// It is the host's own, or the first or the last of its network.
    Taken,
    /// It is in none of these networks.
    Outside(Vec<String>),
}

/// The IPv4 addresses of the interfaces that have a link to other machines.
pub(crate) fn networks() -> Vec<Network> {
    let mut networks = Vec::new();
    for interface in if_addrs::get_if_addrs().unwrap_or_default() {
        if let IfAddr::V4(address) = &interface.addr
            && interface.is_oper_up()
            && !interface.is_loopback()
            && !interface.is_p2p()
        {
            networks.push(Network { own: address.ip, mask: address.netmask, interface: interface.name });
        }
    }
    networks
}

/// Whether an interface has an address with a prefix of 32 bits, as the helper assigns it.
pub(crate) fn is_assigned(address: Ipv4Addr) -> bool {
    networks().iter().any(|network| network.own == address && network.mask.is_broadcast())
}

pub(crate) fn locate(address: Ipv4Addr, networks: &[Network]) -> Place {
    let networks = Vec::from_iter(networks.iter().filter(|network| !network.mask.is_broadcast()));
    let is_taken = |it: &&Network| [it.own, it.own & it.mask, it.own | !it.mask].contains(&address);
    if networks.iter().any(is_taken) {
        return Place::Taken;
    }
    if let Some(network) = networks.iter().find(|it| it.own & it.mask == address & it.mask) {
        return Place::Inside(network.interface.clone());
    }
    Place::Outside(
        networks
            .iter()
            .map(|it| format!("{}/{}", it.own & it.mask, it.mask.to_bits().count_ones()))
            .collect(),
    )
}

/// Whether this host is known to have no TCP connection at an address.
pub(crate) fn is_idle(address: Ipv4Addr) -> bool {
    let Ok(mut sockets) = procfs::net::tcp() else { return false };
    // A host without IPv6 lacks that table.
    sockets.extend(procfs::net::tcp6().unwrap_or_default());
    sockets.retain(|socket| socket.local_address.ip().to_canonical() == IpAddr::V4(address));
    sockets.iter().all(|socket| matches!(socket.state, TcpState::TimeWait | TcpState::Listen))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_free_address_of_a_real_network_has_an_interface() {
        let network = |interface: &str, own: &str, mask: &str| Network {
            interface: interface.to_owned(),
            own: own.parse().unwrap(),
            mask: mask.parse().unwrap(),
        };
        let networks = [
            network("docker0", "172.17.0.1", "255.255.0.0"),
            network("eth0", "192.168.1.100", "255.255.255.255"),
            network("eth0", "192.168.1.7", "255.255.255.0"),
        ];
        let place = |text: &str| locate(text.parse().unwrap(), &networks);
        assert_eq!(place("192.168.1.100"), Place::Inside("eth0".to_owned()));
        for taken in ["192.168.1.0", "192.168.1.7", "192.168.1.255"] {
            assert_eq!(place(taken), Place::Taken);
        }
        assert_eq!(
            place("192.168.2.100"),
            Place::Outside(vec!["172.17.0.0/16".into(), "192.168.1.0/24".into()])
        );
    }
}
