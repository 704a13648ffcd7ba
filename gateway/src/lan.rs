//! Logic: gives the guest a default route, without which it could not answer real addresses, and learns its IPv6
//! address. QEMU's user network names no router while outbound access is off.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use smoltcp::time::Duration;
use smoltcp::wire::{
    DHCP_CLIENT_PORT, DHCP_SERVER_PORT, DhcpMessageType, DhcpOption, DhcpPacket, DhcpRepr, Icmpv6Message,
    Icmpv6Repr, NdiscNeighborFlags, NdiscPrefixInfoFlags, NdiscPrefixInformation, NdiscRepr,
    NdiscRouterFlags,
};

use crate::address::{Ends, GUEST, PREFIX_V6, RESOLVER, ROUTER, ROUTER_V6, is_on_link};
use crate::frame::{Frames, Packet, ROUTER_CARD_V6};
use crate::limits::{ADVERTISE_MS, MTU};

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const LEASE_SECONDS: u32 = 86_400;

/// The DHCP options that `DhcpRepr` is given as bytes (RFC 2132).
const OPTION_RESOLVER: u8 = 6;
const OPTION_MTU: u8 = 26;

/// The shortest DHCP message that all clients accept (RFC 1542).
const DHCP_BYTES_MIN: usize = 300;

/// What QEMU's user network does for the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Uplink {
    /// It lets the guest open connections.
    pub is_outbound: bool,
    /// It acts as an IPv6 router.
    pub has_ipv6: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Lan {
    pub(crate) uplink: Uplink,
    /// The guest's IPv6 address.
    pub(crate) ipv6: Option<Ipv6Addr>,
    /// When it last used that address.
    pub(crate) heard_ms: u64,
    /// The guest is configuring its interface anew, so its next address replaces the known one.
    is_configuring: bool,
    pub(crate) advertise_ms: u64,
}

impl Lan {
    /// Answers a DHCP request. Returns whether it was one.
    pub(crate) fn dhcp(&self, request: &[u8], frames: &mut Frames) -> bool {
        let Ok(packet) = DhcpPacket::new_checked(request) else { return false };
        let Ok(request) = DhcpRepr::parse(&packet) else { return false };
        let message_type = match request.message_type {
            DhcpMessageType::Discover => DhcpMessageType::Offer,
            DhcpMessageType::Request if request.requested_ip.unwrap_or(request.client_ip) == GUEST => {
                DhcpMessageType::Ack
            }
            DhcpMessageType::Request => DhcpMessageType::Nak,
            _ => return false,
        };
        let (mtu, resolver, grants) =
            (MTU.to_be_bytes(), RESOLVER.octets(), message_type != DhcpMessageType::Nak);
        let options = [
            DhcpOption { kind: OPTION_MTU, data: &mtu },
            DhcpOption { kind: OPTION_RESOLVER, data: &resolver },
        ];
        let reply = DhcpRepr {
            message_type,
            secs: 0,
            your_ip: if grants { GUEST } else { Ipv4Addr::UNSPECIFIED },
            server_ip: ROUTER,
            router: grants.then_some(ROUTER),
            subnet_mask: grants.then_some(Ipv4Addr::new(255, 255, 255, 0)),
            requested_ip: None,
            server_identifier: Some(ROUTER),
            parameter_request_list: None,
            dns_servers: None,
            max_size: None,
            lease_duration: grants.then_some(LEASE_SECONDS),
            renew_duration: None,
            rebind_duration: None,
            additional_options: &options[..usize::from(grants) * (1 + usize::from(self.uplink.is_outbound))],
            ..request
        };
        let mut bytes = vec![0; reply.buffer_len().max(DHCP_BYTES_MIN)];
        if reply.emit(&mut DhcpPacket::new_unchecked(&mut bytes[..])).is_ok() {
            let to = if grants && reply.client_ip == GUEST { GUEST } else { Ipv4Addr::BROADCAST };
            let ends =
                Ends { client: (ROUTER, DHCP_SERVER_PORT).into(), guest: (to, DHCP_CLIENT_PORT).into() };
            frames.udp(ends, &bytes);
        }
        true
    }

    /// Notes the source address of any packet.
    pub(crate) fn heard(&mut self, from: IpAddr, now_ms: u64) {
        if let IpAddr::V6(from) = from
            && is_on_link(from)
            && *self.ipv6.get_or_insert(from) == from
        {
            self.heard_ms = now_ms;
        }
    }

    /// Follows neighbour discovery (RFC 4861), and answers it if `is_router`.
    pub(crate) fn discovery(
        &mut self,
        packet: &Packet<'_>,
        is_router: bool,
        now_ms: u64,
        frames: &mut Frames,
    ) {
        let (IpAddr::V6(from), Some(&kind)) = (packet.from, packet.payload.first()) else { return };
        let target =
            packet.payload.get(8..).and_then(<[u8]>::first_chunk::<16>).map(|it| Ipv6Addr::from(*it));
        match (Icmpv6Message::from(kind), target) {
            (Icmpv6Message::RouterSolicit, _) => (self.is_configuring, self.advertise_ms) = (true, now_ms),
            // Duplicate address detection. An address that is derived from the card does not expire.
            (Icmpv6Message::NeighborSolicit, Some(target)) if from.is_unspecified() && is_on_link(target) => {
                let is_stable = target.octets()[11..13] == [0xff, 0xfe];
                if std::mem::take(&mut self.is_configuring) || is_stable || self.ipv6.is_none() {
                    self.ipv6 = Some(target);
                }
            }
            (Icmpv6Message::NeighborSolicit, Some(ROUTER_V6)) if is_router && !from.is_unspecified() => {
                let flags = NdiscNeighborFlags::all();
                let lladdr = Some(ROUTER_CARD_V6.into());
                let answer = NdiscRepr::NeighborAdvert { flags, target_addr: ROUTER_V6, lladdr };
                frames.icmpv6(ROUTER_V6, from, &Icmpv6Repr::Ndisc(answer));
            }
            (Icmpv6Message::NeighborAdvert, Some(target)) => self.heard(target.into(), now_ms),
            _ => {}
        }
    }

    /// Asks whether the guest still has its IPv6 address.
    pub(crate) fn solicit(&self, frames: &mut Frames) {
        if let Some(target_addr) = self.ipv6 {
            let question = NdiscRepr::NeighborSolicit { target_addr, lladdr: Some(ROUTER_CARD_V6.into()) };
            frames.icmpv6(ROUTER_V6, target_addr, &Icmpv6Repr::Ndisc(question));
        }
    }

    pub(crate) fn advertise(&mut self, now_ms: u64, frames: &mut Frames) {
        self.advertise_ms = now_ms + ADVERTISE_MS;
        let lifetime = Duration::from_secs(LEASE_SECONDS.into());
        let prefix = NdiscPrefixInformation {
            prefix_len: 64,
            flags: NdiscPrefixInfoFlags::all(),
            valid_lifetime: lifetime,
            preferred_lifetime: lifetime,
            prefix: PREFIX_V6,
        };
        let advertisement = NdiscRepr::RouterAdvert {
            hop_limit: 64,
            flags: NdiscRouterFlags::empty(),
            router_lifetime: Duration::from_secs(9_000),
            reachable_time: Duration::ZERO,
            retrans_time: Duration::ZERO,
            lladdr: Some(ROUTER_CARD_V6.into()),
            mtu: None,
            prefix_info: Some(prefix),
        };
        frames.icmpv6(ROUTER_V6, ALL_NODES, &Icmpv6Repr::Ndisc(advertisement));
    }
}
