//! Logic: parses the guest's Ethernet frames, and builds those for it.

use std::net::{IpAddr, SocketAddr};

use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    EthernetAddress, EthernetFrame, EthernetProtocol, IPV4_HEADER_LEN, IPV6_HEADER_LEN, Icmpv4Packet,
    Icmpv6Packet, Icmpv6Repr, IpProtocol, IpRepr, Ipv4Packet, Ipv6Packet, TcpPacket, TcpRepr, UdpPacket,
    UdpRepr,
};

use crate::address::Ends;
use crate::limits::FRAMES_BYTES_MAX;

/// The hardware addresses of QEMU's card and of its user network's router.
pub(crate) const CARD: [u8; 6] = [0x52, 0x54, 0, 0x12, 0x34, 0x56];
const ROUTER_CARD: EthernetAddress = EthernetAddress([0x52, 0x55, 10, 0, 2, 2]);
pub(crate) const ROUTER_CARD_V6: EthernetAddress = EthernetAddress([0x52, 0x56, 0, 0, 0, 2]);

const ETHERNET_BYTES: usize = 14;
const UDP_BYTES: usize = 8;

/// The types of "destination unreachable" in ICMP and ICMPv6, and the ICMP code that only asks for smaller packets.
const UNREACHABLE: u8 = 3;
const UNREACHABLE_V6: u8 = 1;
const FRAGMENTATION_NEEDED: u8 = 4;

/// The type and code of "port unreachable" in ICMPv6.
pub(crate) const PORT_UNREACHABLE_V6: [u8; 2] = [UNREACHABLE_V6, 4];

/// The data in one fragment: a multiple of 8 that fits the usual MTU with either IP version.
const FRAGMENT_BYTES: usize = 1_448;

/// A packet's place in a fragmented datagram.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Fragment {
    pub(crate) id: u32,
    pub(crate) offset: usize,
    pub(crate) is_last: bool,
}

/// An IP packet. Checksums are not verified, because the link is memory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Packet<'a> {
    pub(crate) from: IpAddr,
    pub(crate) to: IpAddr,
    pub(crate) protocol: IpProtocol,
    pub(crate) fragment: Option<Fragment>,
    pub(crate) whole: &'a [u8],
    pub(crate) payload: &'a [u8],
}

impl<'a> Packet<'a> {
    /// Also returns the sender's hardware address.
    pub(crate) fn of_frame(frame: &'a [u8]) -> Option<([u8; 6], Self)> {
        let frame = EthernetFrame::new_checked(frame).ok()?;
        let packet = match frame.ethertype() {
            EthernetProtocol::Ipv4 => Self::ipv4(frame.payload()),
            EthernetProtocol::Ipv6 => Self::ipv6(frame.payload()),
            _ => None,
        };
        Some((frame.src_addr().0, packet?))
    }

    fn ipv4(whole: &'a [u8]) -> Option<Self> {
        let ip =
            Ipv4Packet::new_checked(whole).ok().filter(|ip| ip.version() == 4 && ip.header_len() >= 20)?;
        let (offset, is_last) = (ip.frag_offset().into(), !ip.more_frags());
        let fragment =
            (offset > 0 || !is_last).then_some(Fragment { id: ip.ident().into(), offset, is_last });
        let (from, to) = (ip.src_addr().into(), ip.dst_addr().into());
        Some(Self { from, to, protocol: ip.next_header(), fragment, whole, payload: ip.payload() })
    }

    /// If this is an ICMP or ICMPv6 "destination unreachable", returns the start of the packet that it rejects.
    pub(crate) fn rejected(&self) -> Option<Self> {
        let (&[kind, code, ..], whole) = self.payload.split_first_chunk::<8>()?;
        match (self.protocol, kind) {
            (IpProtocol::Icmp, UNREACHABLE) if code != FRAGMENTATION_NEEDED => {
                let ip = Ipv4Packet::new_unchecked(whole.get(..IPV4_HEADER_LEN)?);
                let payload = whole.get(ip.header_len().into()..)?;
                let from = ip.src_addr().into();
                let to = ip.dst_addr().into();
                Some(Self { from, to, protocol: ip.next_header(), fragment: None, whole, payload })
            }
            (IpProtocol::Icmpv6, UNREACHABLE_V6) => {
                let payload = whole.get(IPV6_HEADER_LEN..)?;
                let ip = Ipv6Packet::new_unchecked(whole);
                let from = ip.src_addr().into();
                let to = ip.dst_addr().into();
                Some(Self { from, to, protocol: ip.next_header(), fragment: None, whole, payload })
            }
            _ => None,
        }
    }

    fn ipv6(whole: &'a [u8]) -> Option<Self> {
        let ip = Ipv6Packet::new_checked(whole).ok().filter(|ip| ip.version() == 6)?;
        let (from, to) = (ip.src_addr().into(), ip.dst_addr().into());
        let packet =
            Self { from, to, protocol: ip.next_header(), fragment: None, whole, payload: ip.payload() };
        if packet.protocol != IpProtocol::Ipv6Frag {
            return Some(packet);
        }
        let (&[protocol, _, high, low, id @ ..], payload) = packet.payload.split_first_chunk::<8>()?;
        let offset = usize::from(u16::from_be_bytes([high, low]) & !7);
        let fragment = Some(Fragment { id: u32::from_be_bytes(id), offset, is_last: low & 1 == 0 });
        Some(Self { protocol: protocol.into(), fragment, payload, ..packet })
    }

    /// The ends of a TCP segment or UDP datagram from the guest, or of its first fragment.
    pub(crate) fn ends(&self) -> Option<Ends> {
        let &[from_high, from_low, to_high, to_low] = self.payload.first_chunk::<4>()?;
        let guest = SocketAddr::new(self.from, u16::from_be_bytes([from_high, from_low]));
        Some(Ends { client: SocketAddr::new(self.to, u16::from_be_bytes([to_high, to_low])), guest })
    }

    pub(crate) fn segment(&self) -> Option<TcpRepr<'a>> {
        let packet = TcpPacket::new_checked(self.payload).ok()?;
        TcpRepr::parse(&packet, &self.from.into(), &self.to.into(), &ChecksumCapabilities::ignored()).ok()
    }
}

/// The data of a UDP datagram.
pub(crate) fn datagram(bytes: &[u8]) -> Option<&[u8]> {
    UdpPacket::new_checked(bytes).ok().map(|packet| packet.payload())
}

/// Frames for the guest, each preceded by its length in four bytes, big endian. Beyond a limit they are dropped.
#[derive(Debug)]
pub(crate) struct Frames {
    pub(crate) bytes: Vec<u8>,
    /// The guest's hardware address.
    pub(crate) card: [u8; 6],
    fragmented: u32,
}

impl Frames {
    pub(crate) const fn new() -> Self {
        Self { bytes: Vec::new(), card: CARD, fragmented: 0 }
    }

    /// Whether connections may send. Some room remains for single replies.
    pub(crate) fn has_room(&self) -> bool {
        self.bytes.len() < FRAMES_BYTES_MAX / 2
    }

    /// Appends an IP packet, which `fill` receives with its header complete.
    fn ip(
        &mut self,
        from: IpAddr,
        to: IpAddr,
        protocol: IpProtocol,
        bytes: usize,
        fill: impl FnOnce(&mut [u8]),
    ) {
        if from.is_ipv4() != to.is_ipv4() || self.bytes.len() >= FRAMES_BYTES_MAX {
            return;
        }
        // Neighbour discovery requires the highest hop limit.
        let hops = if protocol == IpProtocol::Icmpv6 { 255 } else { 64 };
        let header = IpRepr::new(from.into(), to.into(), protocol, bytes, hops);
        let length = ETHERNET_BYTES + header.buffer_len();
        self.bytes.extend_from_slice(&(length as u32).to_be_bytes());
        let start = self.bytes.len();
        self.bytes.resize(start + length, 0);
        let mut frame = EthernetFrame::new_unchecked(&mut self.bytes[start..]);
        frame.set_dst_addr(EthernetAddress(match to {
            IpAddr::V4(to) if to.is_broadcast() => [0xff; 6],
            IpAddr::V6(to) if to.is_multicast() => [0x33, 0x33, 0, 0, 0, 1],
            _ => self.card,
        }));
        frame.set_src_addr(if to.is_ipv4() { ROUTER_CARD } else { ROUTER_CARD_V6 });
        frame.set_ethertype(if to.is_ipv4() { EthernetProtocol::Ipv4 } else { EthernetProtocol::Ipv6 });
        header.emit(frame.payload_mut(), &ChecksumCapabilities::default());
        fill(frame.payload_mut());
    }

    /// Appends a packet, whose payload `fill` receives.
    fn packet(
        &mut self,
        from: IpAddr,
        to: IpAddr,
        kind: IpProtocol,
        bytes: usize,
        fill: impl FnOnce(&mut [u8]),
    ) {
        self.ip(from, to, kind, bytes, |packet| {
            let header_bytes = packet.len() - bytes;
            fill(&mut packet[header_bytes..]);
        });
    }

    pub(crate) fn tcp(&mut self, ends: Ends, segment: &TcpRepr<'_>) {
        let (from, to) = (ends.client.ip(), ends.guest.ip());
        self.packet(from, to, IpProtocol::Tcp, segment.buffer_len(), |bytes| {
            let checksums = ChecksumCapabilities::default();
            segment.emit(&mut TcpPacket::new_unchecked(bytes), &from.into(), &to.into(), &checksums);
        });
    }

    /// Appends a datagram, in fragments if it is long.
    pub(crate) fn udp(&mut self, ends: Ends, data: &[u8]) {
        let (from, to, length) = (ends.client.ip(), ends.guest.ip(), UDP_BYTES + data.len());
        let header_bytes = if to.is_ipv4() { 20 } else { 0 };
        if header_bytes + length > usize::from(u16::MAX) || from.is_ipv4() != to.is_ipv4() {
            return;
        }
        let emit = |bytes: &mut [u8]| {
            let header = UdpRepr { src_port: ends.client.port(), dst_port: ends.guest.port() };
            let (mut packet, checksums) = (UdpPacket::new_unchecked(bytes), ChecksumCapabilities::default());
            let fill = |payload: &mut [u8]| payload.copy_from_slice(data);
            header.emit(&mut packet, &from.into(), &to.into(), data.len(), fill, &checksums);
        };
        if length <= FRAGMENT_BYTES {
            return self.packet(from, to, IpProtocol::Udp, length, emit);
        }
        let mut whole = vec![0; length];
        emit(&mut whole);
        self.fragmented = self.fragmented.wrapping_add(1);
        for (data, offset) in whole.chunks(FRAGMENT_BYTES).zip((0..).step_by(FRAGMENT_BYTES)) {
            let fragment = Fragment { id: self.fragmented, offset, is_last: offset + data.len() == length };
            self.fragment(from, to, fragment, data);
        }
    }

    fn fragment(
        &mut self,
        from: IpAddr,
        to: IpAddr,
        Fragment { id, offset, is_last }: Fragment,
        data: &[u8],
    ) {
        if to.is_ipv4() {
            return self.ip(from, to, IpProtocol::Udp, data.len(), |bytes| {
                let mut packet = Ipv4Packet::new_unchecked(bytes);
                packet.set_ident(id as u16);
                packet.set_dont_frag(false);
                packet.set_more_frags(!is_last);
                packet.set_frag_offset(offset as u16);
                packet.fill_checksum();
                packet.payload_mut().copy_from_slice(data);
            });
        }
        self.packet(from, to, IpProtocol::Ipv6Frag, 8 + data.len(), |bytes| {
            bytes[0] = IpProtocol::Udp.into();
            bytes[2..4].copy_from_slice(&(offset as u16 | u16::from(!is_last)).to_be_bytes());
            bytes[4..8].copy_from_slice(&id.to_be_bytes());
            bytes[8..].copy_from_slice(data);
        });
    }

    pub(crate) fn icmpv6(
        &mut self,
        from: std::net::Ipv6Addr,
        to: std::net::Ipv6Addr,
        message: &Icmpv6Repr<'_>,
    ) {
        self.packet(from.into(), to.into(), IpProtocol::Icmpv6, message.buffer_len(), |bytes| {
            message.emit(
                &from,
                &to,
                &mut Icmpv6Packet::new_unchecked(bytes),
                &ChecksumCapabilities::default(),
            );
        });
    }

    /// Tells the guest that nothing listens at the destination of its packet.
    pub(crate) fn port_unreachable(&mut self, packet: &Packet<'_>) {
        let quoted = &packet.whole[..packet.whole.len().min(512)];
        let protocol = if packet.to.is_ipv4() { IpProtocol::Icmp } else { IpProtocol::Icmpv6 };
        self.packet(packet.to, packet.from, protocol, 8 + quoted.len(), |bytes| {
            bytes[8..].copy_from_slice(quoted);
            if let (IpAddr::V6(from), IpAddr::V6(to)) = (packet.to, packet.from) {
                bytes[..2].copy_from_slice(&PORT_UNREACHABLE_V6);
                Icmpv6Packet::new_unchecked(bytes).fill_checksum(&from, &to);
            } else {
                bytes[..2].copy_from_slice(&[UNREACHABLE, 3]);
                Icmpv4Packet::new_unchecked(bytes).fill_checksum();
            }
        });
    }
}
