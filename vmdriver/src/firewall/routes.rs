//! Logic: where a destination is, according to the address ranges and the host's routing tables.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use sustain_proto::address::is_private;

/// Shorter prefixes without a gateway are default routes through a tunnel or a point-to-point link.
const PREFIX_BITS_MIN: u32 = 8;

/// Route flags in `/proc/net/ipv6_route`.
const RTF_GATEWAY: u32 = 0x2;
const RTF_ANYCAST: u32 = 0x10_0000;
const RTF_LOCAL: u32 = 0x8000_0000;

/// Where a packet would arrive. If several apply, the last one counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    Internet,
    Lan,
    Host,
    /// Broadcast, multicast and reserved addresses, and all addresses while the routes are unknown.
    Anywhere,
}

/// The host's own addresses, and the prefixes that it reaches without a gateway.
#[derive(Debug, Default)]
pub(super) struct Routes(Vec<(IpAddr, u32, Place)>);

fn is_within(address: IpAddr, prefix: IpAddr, bits: u32) -> bool {
    match (address, prefix) {
        (IpAddr::V4(one), IpAddr::V4(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros() >= bits,
        (IpAddr::V6(one), IpAddr::V6(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros() >= bits,
        _ => false,
    }
}

impl Routes {
    /// Parses `/proc/net/fib_trie` and `/proc/net/ipv6_route`, which list the routes of all tables. `None` if a route
    /// is not understood.
    pub(super) fn parse(ipv4: &str, ipv6: &str) -> Option<Self> {
        let (mut routes, mut leaf) = (Vec::new(), None);
        for line in ipv4.lines() {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                ["|--", address] => leaf = Some(address.parse().ok()?),
                [bits, scope, kind, ..] if bits.starts_with('/') => {
                    let place = match (scope, kind) {
                        (_, "LOCAL") => Place::Host,
                        (_, "BROADCAST") => Place::Anywhere,
                        ("universe", _) => continue,
                        _ => Place::Lan,
                    };
                    routes.push((leaf?, bits[1..].parse().ok()?, place));
                }
                _ => {}
            }
        }
        for line in ipv6.lines() {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let number = |at: usize| u32::from_str_radix(fields.get(at)?, 16).ok();
            let prefix = Ipv6Addr::from(u128::from_str_radix(fields.first()?, 16).ok()?).into();
            let (bits, flags) = (number(1)?, number(8)?);
            if flags & (RTF_LOCAL | RTF_ANYCAST) != 0 {
                // A router need not announce the subnet of an address as on-link.
                routes.extend([(prefix, bits, Place::Host), (prefix, bits.min(64), Place::Lan)]);
            } else if flags & RTF_GATEWAY == 0 {
                routes.push((prefix, bits, Place::Lan));
            }
        }
        routes.retain(|(_, bits, _)| *bits >= PREFIX_BITS_MIN);
        Some(Self(routes))
    }

    pub(super) fn place(&self, address: IpAddr) -> Place {
        let by_range = match address {
            IpAddr::V4(ip) => match ip.octets() {
                // QEMU maps its own network to the host's loopback address.
                [0 | 127, ..] | [10, 0, 2, _] => Place::Host,
                [224..=255, ..] => Place::Anywhere,
                [192, 0, 0, _] | [198, 18 | 19, ..] => Place::Lan,
                _ if is_private(address) => Place::Lan,
                _ => Place::Internet,
            },
            IpAddr::V6(ip) => match ip.segments() {
                [0, 0, 0, 0, 0, 0, 0, 1] | [0xfec0, 0, 0, 0, ..] => Place::Host,
                // NAT64 (RFC 6052).
                [0x64, 0xff9b, 0, 0, 0, 0, ..] => self.place(Ipv4Addr::from_bits(ip.to_bits() as u32).into()),
                [0x2000..0x4000, ..] => Place::Internet,
                [0xfc00..0xff00, ..] => Place::Lan,
                // This includes IPv4-mapped addresses, which the host's sockets would accept.
                _ => Place::Anywhere,
            },
        };
        let routes = self.0.iter().filter(|(prefix, bits, _)| is_within(address, *prefix, *bits));
        routes.map(|(.., place)| *place).fold(by_range, Place::max)
    }
}
