//! Logic: the addresses under which the guest sees its clients.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::queue::checksum;

/// The addresses of QEMU's user network.
pub(crate) const GUEST: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 15);
pub(crate) const ROUTER: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 2);
pub(crate) const RESOLVER: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 3);
pub(crate) const ROUTER_V6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 2);
pub(crate) const PREFIX_V6: Ipv6Addr = Ipv6Addr::new(0xfec0, 0, 0, 0, 0, 0, 0, 0);

/// The addresses of canaries. See [`Ends::of_canary`].
const CANARY: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 0);
const CANARY_PREFIX: [u16; 4] = [0x2001, 2, 0, 1];

/// The ports that replace a client's own. The user network connects from the host's ephemeral ports, which are higher.
const SPARE_PORTS: std::ops::Range<u16> = 1_024..32_768;

/// The two ends of a connection or flow, as the guest sees them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Ends {
    pub(crate) client: SocketAddr,
    pub(crate) guest: SocketAddr,
}

/// How the guest is addressed.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Route {
    /// From the router's address.
    Hidden,
    /// From the client's, over IPv6 if both have such an address.
    Real(Option<Ipv6Addr>),
}

impl Ends {
    pub(crate) fn of(client: SocketAddr, guest_port: u16, route: Route) -> Self {
        let (from, to): (IpAddr, IpAddr) = match (client.ip().to_canonical(), route) {
            (_, Route::Hidden) => (ROUTER.into(), GUEST.into()),
            (IpAddr::V4(ip), _) => (routable_v4(ip).into(), GUEST.into()),
            (IpAddr::V6(ip), Route::Real(Some(guest))) => (routable_v6(ip).into(), guest.into()),
            (IpAddr::V6(ip), Route::Real(None)) => (hashed(&ip.octets()[..8]).into(), GUEST.into()),
        };
        let ends = Self { client: (from, client.port()).into(), guest: (to, guest_port).into() };
        if matches!(route, Route::Hidden) || client.port() == 0 { ends.spare(0) } else { ends }
    }

    /// The ends of a canary: a made-up client that shows whether the guest treats everybody as it has treated a real
    /// one. Over IPv6, each `serial` gives another address, which earlier bans and rate limits do not cover.
    pub(crate) fn of_canary(guest: SocketAddr, slot: usize, serial: u64) -> Self {
        let [a, b, c, d] = CANARY_PREFIX;
        let ipv6 = Ipv6Addr::new(a, b, c, d, 0, guest.port(), (serial >> 16) as u16, serial as u16);
        let ip: IpAddr = if guest.is_ipv4() { CANARY.into() } else { ipv6.into() };
        Self { client: (ip, SPARE_PORTS.start + slot as u16).into(), guest }
    }

    /// The slot that [`Ends::of_canary`] was given, or none if the client is no canary.
    pub(crate) fn canary_slot(self) -> Option<usize> {
        let is_canary = match self.client.ip() {
            IpAddr::V4(ip) => ip == CANARY,
            IpAddr::V6(ip) => ip.segments().starts_with(&CANARY_PREFIX),
        };
        if is_canary { self.client.port().checked_sub(SPARE_PORTS.start).map(usize::from) } else { None }
    }

    /// The same ends with another port for the client. Consecutive numbers give different ports.
    fn spare(mut self, number: usize) -> Self {
        let port = (usize::from(self.client.port()) + number) % SPARE_PORTS.len();
        self.client.set_port(SPARE_PORTS.start + port as u16);
        self
    }

    /// These ends, followed by all others that could replace them. The order depends on the client's own address,
    /// because many clients may want the same ends.
    pub(crate) fn candidates(self, client: SocketAddr) -> impl Iterator<Item = Self> {
        let octets = match client.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
            IpAddr::V6(ip) => ip.octets(),
        };
        let hash = checksum(client.port().into(), &octets) as usize;
        // The number of ports is 31 times a power of two, so these steps reach them all.
        let (first, step) = (hash & 0xffff, 62 * (hash >> 23) + 1);
        std::iter::once(self)
            .chain((0..SPARE_PORTS.len()).map(move |number| self.spare(first + number * step)))
    }
}

/// Maps what the guest would not send to its router, or would trust, to the benchmarking range (RFC 2544).
fn routable_v4(ip: Ipv4Addr) -> Ipv4Addr {
    match ip.octets() {
        [127, _, third, fourth] => Ipv4Addr::new(198, 18, third, fourth),
        [10, 0, 2, host] => Ipv4Addr::new(198, 19, 0, host),
        octets @ ([0 | 224..=255, ..] | [169, 254, ..]) => hashed(&octets),
        _ => ip,
    }
}

/// The same for IPv6 (RFC 5180).
fn routable_v6(ip: Ipv6Addr) -> Ipv6Addr {
    match ip.segments() {
        [0 | 0xfe80..=0xffff, _, _, _, a, b, c, d] => Ipv6Addr::new(0x2001, 2, 0, 0, a, b, c, d),
        [prefix @ .., a, b, c, d] if prefix == CANARY_PREFIX => Ipv6Addr::new(0x2001, 2, 0, 0, a, b, c, d),
        _ => ip,
    }
}

fn hashed(bytes: &[u8]) -> Ipv4Addr {
    let [.., third, fourth] = checksum(0, bytes).to_be_bytes();
    Ipv4Addr::new(198, 19, third.max(1), fourth)
}

pub(crate) fn is_on_link(ip: Ipv6Addr) -> bool {
    ip.segments()[..4] == PREFIX_V6.segments()[..4]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(client: &str, route: Route) -> String {
        Ends::of(client.parse().unwrap(), 25, route).client.to_string()
    }

    #[test]
    fn the_candidates_include_every_spare_port() {
        for client in ["203.0.113.9:7", "203.0.113.10:7", "[2001:db8::9]:65535"].map(|it| it.parse().unwrap())
        {
            let others = Ends::of(client, 25, Route::Hidden).candidates(client).skip(1);
            let ports: std::collections::BTreeSet<u16> = others.map(|ends| ends.client.port()).collect();
            assert!(ports.into_iter().eq(SPARE_PORTS));
        }
    }

    #[test]
    fn only_addresses_that_the_guest_cannot_route_are_mapped() {
        let both = Route::Real(Some("fec0::15".parse().unwrap()));
        for (client, expected) in [
            ("203.0.113.9:7", "203.0.113.9:7"),
            ("[::ffff:192.168.1.4]:7", "192.168.1.4:7"),
            ("10.0.3.2:7", "10.0.3.2:7"),
            ("127.0.2.77:7", "198.18.2.77:7"),
            ("10.0.2.15:7", "198.19.0.15:7"),
            ("[2001:db8::9]:7", "[2001:db8::9]:7"),
            ("[fd00::9]:7", "[fd00::9]:7"),
            ("[2001:2:0:1::9]:7", "[2001:2::9]:7"),
            ("[::1]:7", "[2001:2::1]:7"),
            ("[fec0::15]:7", "[2001:2::15]:7"),
            ("[fe80::1:2]:7", "[2001:2::1:2]:7"),
        ] {
            assert_eq!(seen(client, both), expected);
        }
        for client in ["0.0.0.0:0", "169.254.1.1:7", "255.255.255.255:7", "[2001:db8::9]:7"] {
            let mapped = seen(client, Route::Real(None));
            assert!(mapped.starts_with("198.19.") && !mapped.starts_with("198.19.0."), "{mapped}");
            assert!(!mapped.ends_with(":0"));
        }
        assert_eq!(seen("[2001:db8::1]:7", Route::Real(None)), seen("[2001:db8::2]:7", Route::Real(None)));
        assert_eq!(seen("203.0.113.9:60000", Route::Hidden), "10.0.2.2:29280");
    }
}
