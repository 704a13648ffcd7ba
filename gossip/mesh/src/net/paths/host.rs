//! What the host knows about addresses: its interfaces, its resolver, and its sockets.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use if_addrs::{IfAddr, Ifv4Addr, Interface};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with, sockopt};
use sustain_proto::address::{Address, is_private};

/// Binds a UDP socket. `[::]` stands for all IPv4 and IPv6 addresses, or for all IPv4 addresses on a host without IPv6.
///
/// # Errors
/// If the host lacks the address, or the port is taken.
pub fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    if !(address.is_ipv6() && address.ip().is_unspecified()) {
        return UdpSocket::bind(address);
    }
    let Ok(socket) = socket_with(AddressFamily::INET6, SocketType::DGRAM, SocketFlags::CLOEXEC, None) else {
        return UdpSocket::bind((Ipv4Addr::UNSPECIFIED, address.port()));
    };
    sockopt::set_ipv6_v6only(&socket, false)?;
    rustix::net::bind(&socket, &address)?;
    Ok(socket.into())
}

/// Whether this host has the address.
#[must_use]
pub fn is_local(ip: IpAddr) -> bool {
    UdpSocket::bind((ip.to_canonical(), 0)).is_ok()
}

/// The IP addresses of the host names among `addresses`. A name that does not resolve is skipped.
pub async fn resolve(addresses: &[Address]) -> Vec<SocketAddr> {
    let mut resolved = Vec::new();
    for name in addresses.iter().filter(|address| address.ip().is_none()) {
        match tokio::net::lookup_host(name.to_string()).await {
            // Debian resolves a machine's own name to a loopback address.
            Ok(found) if name.to_string().starts_with("localhost") => resolved.extend(found),
            Ok(found) => resolved.extend(found.filter(|address| !address.ip().is_loopback())),
            Err(error) => tracing::debug!(%name, %error, "cannot resolve a host name"),
        }
    }
    // Resolvers rotate their answers.
    resolved.sort();
    resolved.dedup();
    resolved
}

/// The addresses at which a socket bound to `local` is reached, those of the configuration first.
pub(super) fn own_addresses(
    configured: &[Address],
    resolved: &[SocketAddr],
    local: SocketAddr,
) -> Vec<SocketAddr> {
    let given = configured.iter().filter_map(Address::ip).chain(resolved.iter().copied());
    let bound = if local.ip().is_unspecified() { interfaces(local) } else { vec![local] };
    // DHCP may have given a private address to another machine. The first address may be what a name once meant.
    let first =
        configured.first().and_then(Address::ip).filter(|it| !resolved.is_empty() && !resolved.contains(it));
    let is_gone = |it: &SocketAddr| (is_private(it.ip()) || Some(*it) == first) && !is_local(it.ip());
    given.filter(|address| address.port() != 0 && !is_gone(address)).chain(bound).collect()
}

/// The addresses of the host's interfaces in the families of `local`. Global ones alternate with private ones, so that
/// neither temporary IPv6 addresses nor container bridges displace the other kind.
fn interfaces(local: SocketAddr) -> Vec<SocketAddr> {
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    let usable = interfaces
        .iter()
        .filter(|it| !it.is_loopback() && !it.is_link_local() && (local.is_ipv6() || it.ip().is_ipv4()))
        .filter(|it| !is_floating(it, &interfaces));
    let mut counts = [0; 2];
    let mut ranked: Vec<(usize, SocketAddr)> = Vec::new();
    for interface in usable {
        let count = &mut counts[usize::from(is_private(interface.ip()))];
        *count += 1;
        ranked.push((*count, SocketAddr::new(interface.ip(), local.port())));
    }
    ranked.sort();
    ranked.into_iter().map(|(_, address)| address).collect()
}

/// Whether an address may move to another host, as the cluster's does: it is a single one in a network of this host.
fn is_floating(address: &Interface, all: &[Interface]) -> bool {
    let IfAddr::V4(Ifv4Addr { ip, prefixlen: 32, .. }) = address.addr else { return false };
    all.iter().any(|other| match &other.addr {
        IfAddr::V4(network) => network.prefixlen < 32 && network.ip & network.netmask == ip & network.netmask,
        IfAddr::V6(_) => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_that_the_host_has_lost_are_not_announced() {
        let [old, new, private, local]: [SocketAddr; 4] =
            ["192.0.2.1:1", "192.0.2.2:1", "10.99.99.99:1", "127.0.0.1:1"].map(|text| text.parse().unwrap());
        assert_eq!(own_addresses(&[old.into(), private.into()], &[], local), [old, local]);
        assert_eq!(own_addresses(&[old.into(), "pc:1".parse().unwrap()], &[new], local), [new, local]);
    }
}
