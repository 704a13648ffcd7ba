//! Chooses the address under which a new node is listed, and the one on which it listens.

use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;

use sustain_gossip::is_local;
use sustain_proto::address::Address;

/// How long a command or a starting node waits for its own host names.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The first of a node's addresses, resolved if it is a name. IPv4 is preferred, because more peers have it.
pub async fn first_ip(addresses: &[Address]) -> Option<SocketAddr> {
    if let Some(address) = addresses.first()?.ip() {
        return Some(address);
    }
    let resolved = tokio::time::timeout(RESOLVE_TIMEOUT, sustain_gossip::resolve(&addresses[..1])).await;
    resolved.ok()?.into_iter().find(|address| !address.ip().is_unspecified())
}

/// The value of `listen` for a new node with this address: all addresses of both families, on `port` if that is free.
/// `None`, which binds the address itself, if it is on loopback or if one of the `others` shares the host and the port.
#[must_use]
pub fn default_listen(address: SocketAddr, port: u16, others: &[SocketAddr]) -> Option<SocketAddr> {
    let is_own = is_local(address.ip());
    let is_shared = |port: &u16| is_own && others.iter().any(|it| it.port() == *port && is_local(it.ip()));
    let bind =
        |port| sustain_gossip::bind((Ipv6Addr::UNSPECIFIED, port).into()).and_then(|it| it.local_addr()).ok();
    let ports =
        [port, address.port()].into_iter().filter(|port| !address.ip().is_loopback() && !is_shared(port));
    ports.filter_map(bind).next()
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    fn a_node_listens_on_all_addresses_and_on_a_free_port() {
        let [taken, free] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        let (busy, port) = (taken.local_addr().unwrap().port(), { free }.local_addr().unwrap().port());
        let listen = default_listen(([192, 0, 2, 1], port).into(), busy, &[]).unwrap();
        assert!(listen.ip().is_unspecified() && listen.port() == port, "{listen}");
        assert_eq!(default_listen(([127, 0, 0, 1], port).into(), port, &[]), None);
    }
}
