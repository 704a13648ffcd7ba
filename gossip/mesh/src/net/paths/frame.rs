//! Logic: the datagrams that share the socket with QUIC, and the virtual addresses under which QUIC sees a path.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use sustain_proto::NodeId;

/// The start of a datagram that is not QUIC. To QUIC it is a long header of an unknown version.
const MAGIC: [u8; 5] = *b"\x80SUSp";

/// The start of a path probe.
pub(super) const PROBE_PREFIX: [u8; 6] = *b"\x80SUSp\0";

/// The size of a relay header: the magic, the kind, two short ids and the tag.
pub(super) const HEADER_BYTES: usize = TAG_AT + TAG_BYTES;

const TAG_AT: usize = MAGIC.len() + 1 + 2 * size_of::<Short>();
const TAG_BYTES: usize = 8;

/// The start of a virtual address. It lies in ::/8, which is reserved and never routed.
const VIRTUAL_PREFIX: [u8; 3] = [0, b'S', b'U'];

/// The first bytes of a node's id, or the number of a guest.
pub(super) type Short = [u8; 6];

/// The key that authenticates one direction of the hop between a node and its relay.
pub(super) type HopKey = [u8; 32];

pub(super) fn short(node: NodeId) -> Short {
    std::array::from_fn(|index| node.as_bytes()[index])
}

/// The two QUIC endpoints on a node's socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// Dials, and follows the path that the node selects.
    Client,
    /// Accepts, and answers wherever a caller's packets come from.
    Server,
}

impl Side {
    /// The first bytes of the connection ids of this endpoint of a node.
    pub(crate) fn tag(self, node: NodeId) -> [u8; 4] {
        let id = node.as_bytes();
        [if self == Self::Client { b'c' } else { b's' }, id[0], id[1], id[2]]
    }
}

/// The first bytes of a QUIC packet's destination connection id, and whether it has a long header (RFC 8999).
pub(super) fn quic_tag(packet: &[u8]) -> Option<([u8; 4], bool)> {
    let is_long = packet.first()? & 0x80 != 0;
    Some((*packet.get(if is_long { 6 } else { 1 }..)?.first_chunk()?, is_long))
}

/// The source connection id of a QUIC packet with a long header.
pub(super) fn quic_source_id(packet: &[u8]) -> Option<&[u8]> {
    packet.first().filter(|first| *first & 0x80 != 0)?;
    let (length, rest) = packet.get(6 + usize::from(*packet.get(5)?)..)?.split_first()?;
    rest.get(..usize::from(*length)).filter(|id| !id.is_empty())
}

/// What a relay header asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// To a relay: pass this on to the subject.
    Forward = 1,
    /// As `Forward`, from a node that knows no other relay to the subject.
    ForwardSole = 2,
    /// From a relay: the subject sent this.
    Deliver = 3,
    /// From a relay: a guest, which wants to join, sent this.
    FromGuest = 4,
    /// To a relay: pass this on to a guest.
    ToGuest = 5,
}

/// The header of a relayed packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) kind: Kind,
    /// The node that sent this hop.
    pub(super) sender: Short,
    pub(super) subject: Short,
}

impl Header {
    /// Appends the header, its tag and the packet.
    pub(super) fn wrap(&self, key: &HopKey, packet: &[u8], output: &mut Vec<u8>) {
        let start = output.len();
        output.extend(MAGIC.iter().chain(&[self.kind as u8]).chain(&self.sender).chain(&self.subject));
        let tag = tag(key, &output[start..], packet);
        output.extend(tag.to_le_bytes());
        output.extend_from_slice(packet);
    }
}

fn tag(key: &HopKey, header: &[u8], packet: &[u8]) -> u64 {
    let hash = blake3::Hasher::new_keyed(key).update(header).update(packet).finalize();
    u64::from_le_bytes(std::array::from_fn(|index| hash.as_bytes()[index]))
}

/// A received datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Frame<'a> {
    Quic,
    /// A path probe, without its prefix.
    Probe(&'a [u8]),
    /// A header, which is not yet authenticated, and the packet behind it.
    Relayed(Header, &'a [u8]),
    Invalid,
}

pub(super) fn parse(datagram: &[u8]) -> Frame<'_> {
    let Some(rest) = datagram.strip_prefix(&MAGIC) else { return Frame::Quic };
    let relayed = || {
        let (kind, rest) = rest.split_first()?;
        let kinds = [Kind::Forward, Kind::ForwardSole, Kind::Deliver, Kind::FromGuest, Kind::ToGuest];
        let kind = kinds.into_iter().find(|it| *it as u8 == *kind)?;
        let (sender, rest) = rest.split_first_chunk()?;
        let (subject, rest) = rest.split_first_chunk()?;
        Some(Frame::Relayed(Header { kind, sender: *sender, subject: *subject }, rest.get(TAG_BYTES..)?))
    };
    datagram.strip_prefix(&PROBE_PREFIX).map(Frame::Probe).or_else(relayed).unwrap_or(Frame::Invalid)
}

/// Whether a relayed datagram was made with this key.
pub(super) fn is_authentic(key: &HopKey, datagram: &[u8]) -> bool {
    let Some((header, rest)) = datagram.split_at_checked(TAG_AT) else { return false };
    rest.split_first_chunk()
        .is_some_and(|(found, packet)| u64::from_le_bytes(*found) == tag(key, header, packet))
}

/// What a virtual address stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Virtual {
    /// A peer, on whichever path is selected.
    Peer(Short),
    /// A peer behind a relay.
    Relayed { relay: Short, peer: Short },
    /// A guest behind a relay.
    Guest { relay: Short, guest: Short },
}

impl Virtual {
    pub(super) fn address(self) -> SocketAddr {
        let (kind, first, second) = match self {
            Self::Peer(peer) => (0, peer, Short::default()),
            Self::Relayed { relay, peer } => (1, relay, peer),
            Self::Guest { relay, guest } => (2, relay, guest),
        };
        let mut bytes = VIRTUAL_PREFIX.into_iter().chain([kind]).chain(first).chain(second);
        SocketAddr::new(Ipv6Addr::from([0; 16].map(|_: u8| bytes.next().unwrap_or(0))).into(), 1)
    }

    pub(super) fn of(address: SocketAddr) -> Option<Self> {
        let IpAddr::V6(ip) = address.ip() else { return None };
        let octets = ip.octets();
        let (kind, rest) = octets.strip_prefix(&VIRTUAL_PREFIX)?.split_first()?;
        let (first, second) = (*rest.first_chunk()?, *rest.last_chunk()?);
        Some(match kind {
            0 => Self::Peer(first),
            1 => Self::Relayed { relay: first, peer: second },
            _ => Self::Guest { relay: first, guest: second },
        })
    }
}

/// Numbers a guest. The number starts with its IPv4 address, if it has one, for the inviter to list it under.
pub(super) fn guest_number(address: SocketAddr, serial: u16) -> Short {
    let [a, b, c, d] = if let IpAddr::V4(ip) = address.ip() { ip.octets() } else { [0; 4] };
    let [low, high] = serial.to_le_bytes();
    [a, b, c, d, low, high]
}

/// The IPv4 address in a guest's number, or the unspecified one.
pub(super) const fn guest_ip([a, b, c, d, ..]: Short) -> Ipv4Addr {
    Ipv4Addr::new(a, b, c, d)
}
