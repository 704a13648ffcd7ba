//! Logic: decides whether a frame from the guest may enter QEMU's user network, and what it is to that network.
//!
//! That network opens a socket on the host for the destination of a packet, so the destination decides. The exceptions
//! are packets that it answers itself, DNS queries, and TCP segments that cannot open a connection.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::routes::{Place, Routes};
use crate::spec::Reach;

/// The addresses of QEMU's router, its DNS forwarder and its DHCPv6 server.
const ROUTER: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(10, 0, 2, 2)), IpAddr::V6(Ipv6Addr::new(0xfec0, 0, 0, 0, 0, 0, 0, 2))];
const FORWARDER: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(10, 0, 2, 3)), IpAddr::V6(Ipv6Addr::new(0xfec0, 0, 0, 0, 0, 0, 0, 3))];
const DHCP_AGENTS: IpAddr = IpAddr::V6(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 1, 2));

const ICMP: u8 = 1;
pub(super) const TCP: u8 = 6;
pub(super) const UDP: u8 = 17;
const ICMPV6: u8 = 58;

pub(super) const SYN: u8 = 0x02;
pub(super) const ACK: u8 = 0x10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Pass,
    /// The frame is malformed, or of another protocol than ARP and IP.
    Drop,
    /// The guest may not reach this destination.
    Deny(IpAddr, Place),
}

struct Packet<'a> {
    to: IpAddr,
    protocol: u8,
    /// Empty for a fragment or a packet with options, whose transport header is not trusted.
    payload: &'a [u8],
}

fn ipv4(bytes: &[u8]) -> Option<Packet<'_>> {
    let header: &[u8; 20] = bytes.first_chunk().filter(|header| header[0] >> 4 == 4)?;
    let is_plain = header[0] == 0x45 && u16::from_be_bytes([header[6], header[7]]) & 0x3fff == 0;
    let payload = bytes.get(20..u16::from_be_bytes([header[2], header[3]]).into())?;
    let to = IpAddr::from(*header.last_chunk::<4>()?);
    Some(Packet { to, protocol: header[9], payload: if is_plain { payload } else { &[] } })
}

fn ipv6(bytes: &[u8]) -> Option<Packet<'_>> {
    let (header, rest) = bytes.split_first_chunk::<40>().filter(|(header, _)| header[0] >> 4 == 6)?;
    let payload = rest.get(..u16::from_be_bytes([header[4], header[5]]).into())?;
    Some(Packet { to: IpAddr::from(*header.last_chunk::<16>()?), protocol: header[6], payload })
}

impl Packet<'_> {
    /// Whether it passes wherever its destination is.
    fn is_exempt(&self) -> bool {
        let Some(&[_, _, high, low, ..]) = self.payload.first_chunk::<8>() else { return false };
        match (self.protocol, u16::from_be_bytes([high, low]), self.to) {
            (TCP | UDP, 53, to) if FORWARDER.contains(&to) => true,
            // This keeps forwarded ports working: their connections come from the router.
            (TCP, ..) => self.payload.get(13).is_some_and(|flags| flags & (SYN | ACK) != SYN),
            (ICMP, _, IpAddr::V4(_)) | (ICMPV6, _, IpAddr::V6(_)) if ROUTER.contains(&self.to) => true,
            _ => self.is_configuration(),
        }
    }

    /// Whether it belongs to DHCP or neighbour discovery (RFC 4861).
    fn is_configuration(&self) -> bool {
        let Some(&[kind, _, high, low, ..]) = self.payload.first_chunk::<8>() else { return false };
        match (self.protocol, u16::from_be_bytes([high, low]), self.to) {
            (UDP, 67, IpAddr::V4(to)) => to.is_broadcast() || ROUTER.contains(&self.to),
            (UDP, 547, to) => to == DHCP_AGENTS,
            (ICMPV6, _, IpAddr::V6(_)) => (133..=136).contains(&kind),
            _ => false,
        }
    }
}

fn is_arp(frame: &[u8]) -> bool {
    matches!(frame.first_chunk::<14>(), Some([.., 0x08, 0x06]))
}

fn ip(frame: &[u8]) -> Option<Packet<'_>> {
    match frame.split_first_chunk::<14>()? {
        ([.., 0x08, 0x00], bytes) => ipv4(bytes),
        ([.., 0x86, 0xdd], bytes) => ipv6(bytes),
        _ => None,
    }
}

/// The kinds of frames that a hold distinguishes. Forwarded connections come from the router's IPv4 address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// ARP, DHCP or neighbour discovery, which never leave QEMU.
    Local,
    /// A TCP segment to the router that opens a connection between these ports.
    Opening {
        from: u16,
        to: u16,
    },
    /// Any other TCP segment to the router.
    Segment {
        from: u16,
        to: u16,
    },
    /// TCP to the router, without a header that can be trusted.
    UnknownSegment,
    Other,
}

pub(super) fn classify(frame: &[u8]) -> Kind {
    match ip(frame) {
        None if is_arp(frame) => Kind::Local,
        Some(packet) if packet.is_configuration() => Kind::Local,
        Some(Packet { to, protocol: TCP, payload }) if to == ROUTER[0] => {
            let Some(header) = payload.first_chunk::<14>() else { return Kind::UnknownSegment };
            let [from, to] = [0, 2].map(|at| u16::from_be_bytes([header[at], header[at + 1]]));
            if header[13] & (SYN | ACK) == SYN {
                Kind::Opening { from, to }
            } else {
                Kind::Segment { from, to }
            }
        }
        _ => Kind::Other,
    }
}

/// A TCP connection of the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Flow {
    peer: IpAddr,
    /// The guest's port and the peer's, as in a segment.
    ports: [u8; 4],
}

impl Flow {
    pub(super) const fn guest_port(self) -> u16 {
        u16::from_be_bytes([self.ports[0], self.ports[1]])
    }

    pub(super) const fn peer_port(self) -> u16 {
        u16::from_be_bytes([self.ports[2], self.ports[3]])
    }
}

/// What a frame does, wherever it goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// ARP, neighbour discovery, or a request to a DHCP, DNS or NTP server.
    Lookup,
    Opening(Flow),
    Segment {
        flow: Flow,
        has_data: bool,
    },
    Datagram,
    Other,
}

pub(super) fn purpose(frame: &[u8]) -> Purpose {
    match ip(frame) {
        None if is_arp(frame) => Purpose::Lookup,
        Some(packet) if packet.is_configuration() => Purpose::Lookup,
        // These are the answers of a DNS or DHCP server in the guest, whatever port its client has.
        Some(Packet { protocol: UDP, payload: [0, 53 | 67, ..], .. }) => Purpose::Datagram,
        Some(Packet { protocol: UDP, payload: [_, _, 0, 53 | 67 | 123, ..], .. }) => Purpose::Lookup,
        Some(Packet { protocol: UDP, .. }) => Purpose::Datagram,
        Some(Packet { to, protocol: TCP, payload }) => {
            let Some(header) = payload.first_chunk::<14>() else { return Purpose::Other };
            let flow = Flow { peer: to, ports: std::array::from_fn(|at| header[at]) };
            if header[13] & (SYN | ACK) == SYN {
                Purpose::Opening(flow)
            } else {
                Purpose::Segment { flow, has_data: payload.len() > 4 * usize::from(header[12] >> 4) }
            }
        }
        _ => Purpose::Other,
    }
}

/// Whether the frame has a program's data for one other machine.
pub(super) fn is_data_for_peer(frame: &[u8]) -> bool {
    let is_unicast = frame.first().is_some_and(|byte| byte & 1 == 0);
    is_unicast && matches!(purpose(frame), Purpose::Segment { has_data: true, .. } | Purpose::Datagram)
}

/// Judges an Ethernet frame. Without the host's routes, only exempt packets pass.
pub(super) fn judge(frame: &[u8], reach: Reach, routes: Option<&Routes>) -> Verdict {
    if is_arp(frame) {
        return Verdict::Pass;
    }
    let Some(packet) = ip(frame) else { return Verdict::Drop };
    if packet.is_exempt() {
        return Verdict::Pass;
    }
    let place = routes.map_or(Place::Anywhere, |routes| routes.place(packet.to));
    let is_allowed = match place {
        Place::Internet => true,
        Place::Lan => reach.lan,
        Place::Host => reach.host,
        Place::Anywhere => reach == Reach::ALL,
    };
    if is_allowed { Verdict::Pass } else { Verdict::Deny(packet.to, place) }
}
