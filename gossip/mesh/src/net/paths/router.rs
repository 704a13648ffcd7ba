//! Logic: decides where each datagram goes: to a QUIC endpoint, to the path finder, or on to another node.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use sustain_proto::NodeId;

use super::frame::{self, Frame, Header, HopKey, Kind, Short, Side, Virtual, short};
use crate::limits;

/// A way to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Route {
    Direct(SocketAddr),
    /// Through a member that has a direct path to both ends.
    Relay(NodeId),
}

/// The path finder's choice for one peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Selection {
    pub(super) route: Option<Route>,
    /// Whether the peer has answered a ping on the route. Otherwise it is a guess.
    pub(super) is_proven: bool,
    /// Whether the route is a relay, and no other relay leads to the peer.
    pub(super) is_sole: bool,
    /// Whether the peer has an open invitation.
    pub(super) is_inviting: bool,
}

/// The next hop of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Hop {
    pub(super) address: SocketAddr,
    /// The header to put before the packet, and the key of its tag.
    pub(super) header: Option<(Header, HopKey)>,
}

/// What to do with a received datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict<'a> {
    /// Pass a QUIC packet to the client endpoint, the server endpoint or both, each with the source that it sees.
    Quic {
        packet: &'a [u8],
        client: Option<SocketAddr>,
        server: Option<SocketAddr>,
    },
    Probe(Route, &'a [u8]),
    Forward(Hop, &'a [u8]),
    Drop,
}

struct Entry {
    id: NodeId,
    selection: Selection,
    /// The direct address before the current route. Answers from it may still arrive.
    earlier: Option<SocketAddr>,
    /// The hop keys, from the control connection that this node dialled and from the one that it accepted.
    keys: [Option<HopKey>; 2],
}

impl Entry {
    const fn direct(&self) -> Option<SocketAddr> {
        if let Some(Route::Direct(address)) = self.selection.route { Some(address) } else { None }
    }
}

/// A node that joins through this one.
struct Guest {
    number: Short,
    inviter: Short,
    until_ms: u64,
    bytes_left: usize,
}

/// The routing table of the socket.
pub(super) struct Router {
    me: NodeId,
    is_relay: bool,
    peers: BTreeMap<Short, Entry>,
    by_address: BTreeMap<SocketAddr, Short>,
    /// The peers with an open invitation, by the tag of their server endpoint.
    pub(super) inviters: BTreeMap<[u8; 4], Short>,
    guests: BTreeMap<SocketAddr, Guest>,
    guests_seen: u16,
    /// The pairs that have no other relay than this node, and when they last said so.
    dependants: BTreeMap<(Short, Short), u64>,
    /// Where each recent call came from at first, by the caller's connection id.
    handshakes: BTreeMap<Vec<u8>, SocketAddr>,
}

impl Router {
    pub(super) fn new(me: NodeId, is_relay: bool) -> Self {
        let (peers, by_address, inviters, guests, dependants, handshakes) = Default::default();
        Self { me, is_relay, peers, by_address, inviters, guests, guests_seen: 0, dependants, handshakes }
    }

    /// Adds a peer, or changes its route.
    pub(super) fn select(&mut self, peer: NodeId, selection: Selection) {
        let key = short(peer);
        let new = Entry { id: peer, selection, earlier: None, keys: [None; 2] };
        let entry = self.peers.entry(key).or_insert(new);
        if entry.selection.route != selection.route {
            entry.earlier = entry.direct().filter(|_| selection.is_proven);
        }
        entry.selection = selection;
        let (direct, earlier) = (entry.direct(), entry.earlier);
        self.by_address.retain(|address, owner| *owner != key || [direct, earlier].contains(&Some(*address)));
        if let Some(address) = direct.filter(|it| selection.is_proven || !self.by_address.contains_key(it)) {
            self.by_address.insert(address, key);
        }
        self.inviters.retain(|_, inviter| *inviter != key);
        if selection.is_inviting {
            self.inviters.insert(Side::Server.tag(peer), key);
        }
    }

    pub(super) fn remove(&mut self, peer: NodeId) {
        self.select(peer, Selection::default());
        let key = short(peer);
        self.peers.remove(&key);
        self.by_address.retain(|_, owner| *owner != key);
        self.dependants.retain(|(from, to), _| *from != key && *to != key);
    }

    /// The hop key of the control connection on one side.
    pub(super) fn key(&mut self, peer: NodeId, side: Side) -> Option<&mut Option<HopKey>> {
        self.peers.get_mut(&short(peer)).map(|entry| &mut entry.keys[side as usize])
    }

    /// The pairs of members that reach each other only through this node.
    pub(super) fn dependants(&self, now_ms: u64) -> Vec<(NodeId, NodeId)> {
        let current =
            self.dependants.iter().filter(|(_, at_ms)| now_ms < **at_ms + limits::RELAY_REMEMBERED_MS);
        current.filter_map(|((a, b), _)| Some((self.peers.get(a)?.id, self.peers.get(b)?.id))).collect()
    }

    /// The next hop for a destination that QUIC names.
    pub(super) fn outgoing(&self, destination: SocketAddr) -> Option<Hop> {
        match Virtual::of(destination) {
            None => Some(Hop { address: destination, header: None }),
            Some(Virtual::Peer(peer)) => {
                let entry = self.peers.get(&peer)?;
                self.along(entry.id, entry.selection.route?)
            }
            Some(Virtual::Relayed { relay, peer }) => self.through(relay, peer),
            Some(Virtual::Guest { relay, guest }) => self.hop(relay, Kind::ToGuest, guest),
        }
    }

    /// The next hop of a route to a peer.
    pub(super) fn along(&self, peer: NodeId, route: Route) -> Option<Hop> {
        match route {
            Route::Direct(address) => Some(Hop { address, header: None }),
            Route::Relay(relay) => self.through(short(relay), short(peer)),
        }
    }

    fn through(&self, relay: Short, peer: Short) -> Option<Hop> {
        let Selection { route, is_sole, .. } = self.peers.get(&peer)?.selection;
        let is_sole = is_sole && matches!(route, Some(Route::Relay(it)) if short(it) == relay);
        self.hop(relay, if is_sole { Kind::ForwardSole } else { Kind::Forward }, peer)
    }

    /// A header travels only on direct paths, so relays never form a chain.
    fn hop(&self, to: Short, kind: Kind, subject: Short) -> Option<Hop> {
        let entry = self.peers.get(&to)?;
        let header = Header { kind, sender: short(self.me), subject };
        Some(Hop { address: entry.direct()?, header: Some((header, entry.keys[Side::Client as usize]?)) })
    }

    pub(super) fn incoming<'a>(
        &mut self,
        source: SocketAddr,
        datagram: &'a [u8],
        now_ms: u64,
    ) -> Verdict<'a> {
        if Virtual::of(source).is_some() {
            return Verdict::Drop;
        }
        match frame::parse(datagram) {
            Frame::Quic => self.guest(source, datagram, now_ms).unwrap_or_else(|| {
                let peer = self.by_address.get(&source).map(|peer| Virtual::Peer(*peer).address());
                self.quic(datagram, peer.unwrap_or(source), source)
            }),
            Frame::Probe(probe) => Verdict::Probe(Route::Direct(source), probe),
            Frame::Relayed(header, packet) => {
                let key = self.peers.get(&header.sender).and_then(|it| it.keys[Side::Server as usize]);
                let is_authentic = key.is_some_and(|key| frame::is_authentic(&key, datagram));
                is_authentic.then(|| self.relayed(header, packet, now_ms)).flatten().unwrap_or(Verdict::Drop)
            }
            Frame::Invalid => Verdict::Drop,
        }
    }

    fn quic<'a>(&mut self, packet: &'a [u8], for_client: SocketAddr, for_server: SocketAddr) -> Verdict<'a> {
        let Some((tag, is_long)) = frame::quic_tag(packet) else { return Verdict::Drop };
        let (is_client, is_server) = (tag == Side::Client.tag(self.me), tag == Side::Server.tag(self.me));
        // A short header without a tag is a stateless reset, which may be for either endpoint.
        let client = (is_client || (!is_server && !is_long)).then_some(for_client);
        Verdict::Quic { packet, client, server: (!is_client).then(|| self.caller(packet, for_server)) }
    }

    /// The source that the server endpoint sees. QUIC ignores a new one during a handshake, and hole punching often
    /// changes the path at just that time. The connection migrates with the first packet after the handshake.
    fn caller(&mut self, packet: &[u8], source: SocketAddr) -> SocketAddr {
        let Some(id) = frame::quic_source_id(packet) else { return source };
        if let Some(first) = self.handshakes.get(id) {
            return *first;
        }
        if self.handshakes.len() >= limits::CALLERS_REMEMBERED_MAX {
            // At worst, a handshake whose path changes now times out and is repeated.
            self.handshakes.clear();
        }
        self.handshakes.insert(id.to_vec(), source);
        source
    }

    fn relayed<'a>(&mut self, header: Header, packet: &'a [u8], now_ms: u64) -> Option<Verdict<'a>> {
        let Header { kind, sender, subject } = header;
        match kind {
            Kind::Forward | Kind::ForwardSole => {
                let hop = self.hop(subject, Kind::Deliver, sender).filter(|_| self.is_relay)?;
                if kind == Kind::ForwardSole {
                    self.dependants.insert((sender, subject), now_ms);
                } else {
                    self.dependants.remove(&(sender, subject));
                }
                Some(Verdict::Forward(hop, packet))
            }
            Kind::Deliver => match frame::parse(packet) {
                Frame::Probe(probe) => Some(Verdict::Probe(Route::Relay(self.peers.get(&sender)?.id), probe)),
                Frame::Quic => {
                    let relayed = Virtual::Relayed { relay: sender, peer: subject };
                    Some(self.quic(packet, Virtual::Peer(subject).address(), relayed.address()))
                }
                Frame::Relayed(..) | Frame::Invalid => None,
            },
            Kind::FromGuest => {
                let server = Some(Virtual::Guest { relay: sender, guest: subject }.address());
                Some(Verdict::Quic { packet, client: None, server })
            }
            Kind::ToGuest => {
                let is_meant =
                    |it: &Guest| (it.number, it.inviter) == (subject, sender) && now_ms < it.until_ms;
                let (address, guest) = self.guests.iter_mut().find(|(_, guest)| is_meant(guest))?;
                guest.bytes_left = guest.bytes_left.checked_sub(packet.len())?;
                Some(Verdict::Forward(Hop { address: *address, header: None }, packet))
            }
        }
    }

    /// Handles a packet for a peer that has an open invitation. Returns `None` for any other.
    fn guest<'a>(&mut self, source: SocketAddr, packet: &'a [u8], now_ms: u64) -> Option<Verdict<'a>> {
        let (tag, is_long) = frame::quic_tag(packet).filter(|_| self.is_relay)?;
        if tag == Side::Server.tag(self.me) || tag == Side::Client.tag(self.me) {
            return None;
        }
        self.guests.retain(|_, guest| now_ms < guest.until_ms);
        // A guest outlasts the invitation that it uses up.
        if !self.guests.contains_key(&source) {
            let inviter = *self.inviters.get(&tag).filter(|_| is_long)?;
            if self.guests.len() >= limits::GUESTS_MAX {
                return Some(Verdict::Drop);
            }
            self.guests_seen = self.guests_seen.wrapping_add(1);
            let number = frame::guest_number(source, self.guests_seen);
            let (until_ms, bytes_left) = (now_ms + limits::GUEST_MS, limits::GUEST_BYTES_MAX);
            self.guests.insert(source, Guest { number, inviter, until_ms, bytes_left });
        }
        let guest = self.guests.get_mut(&source)?;
        if Side::Server.tag(self.peers.get(&guest.inviter)?.id) != tag {
            return None;
        }
        let Some(bytes_left) = guest.bytes_left.checked_sub(packet.len()) else { return Some(Verdict::Drop) };
        guest.bytes_left = bytes_left;
        let (inviter, number) = (guest.inviter, guest.number);
        Some(
            self.hop(inviter, Kind::FromGuest, number)
                .map_or(Verdict::Drop, |hop| Verdict::Forward(hop, packet)),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn address(number: u8) -> SocketAddr {
        ([192, 0, 2, number], 7411).into()
    }

    fn proven(route: Route) -> Selection {
        Selection { route: Some(route), is_proven: true, ..Selection::default() }
    }

    /// Nodes 1 and 3 reach each other through node 2.
    fn line() -> [Router; 3] {
        [1, 2, 3].map(|me| {
            let mut router = Router::new(node(me), true);
            for peer in (1..=3).filter(|peer| *peer != me) {
                let route = if me + peer == 4 { Route::Relay(node(2)) } else { Route::Direct(address(peer)) };
                router.select(node(peer), proven(route));
                *router.key(node(peer), Side::Client).unwrap() = Some([10 * me + peer; 32]);
                *router.key(node(peer), Side::Server).unwrap() = Some([10 * peer + me; 32]);
            }
            router
        })
    }

    fn packet(is_long: bool, tag: [u8; 4]) -> Vec<u8> {
        [if is_long { &[0xc0, 0, 0, 0, 1, 12][..] } else { &[0x40] }, &tag, &[7; 30]].concat()
    }

    fn wrapped(hop: Hop, packet: &[u8]) -> Vec<u8> {
        let ((header, key), mut datagram) = (hop.header.unwrap(), Vec::new());
        header.wrap(&key, packet, &mut datagram);
        datagram
    }

    fn forwarded(relay: &mut Router, from: SocketAddr, datagram: &[u8]) -> Option<Vec<u8>> {
        match relay.incoming(from, datagram, 0) {
            Verdict::Forward(hop, packet) => Some(wrapped(hop, packet)),
            _ => None,
        }
    }

    #[test]
    fn a_call_and_its_answer_cross_the_relay() {
        let ([mut one, mut two, mut three], callee) = (line(), Virtual::Peer(short(node(3))).address());
        let call = packet(true, [9; 4]);
        let datagram =
            forwarded(&mut two, address(1), &wrapped(one.outgoing(callee).unwrap(), &call)).unwrap();
        let Verdict::Quic { packet: received, client: None, server: Some(caller) } =
            three.incoming(address(2), &datagram, 0)
        else {
            panic!("the call did not arrive")
        };
        assert_eq!(received, call);
        let answer = packet(false, Side::Client.tag(node(1)));
        let datagram = forwarded(&mut two, address(3), &wrapped(three.outgoing(caller).unwrap(), &answer));
        let expected = Verdict::Quic { packet: &answer, client: Some(callee), server: None };
        assert_eq!(one.incoming(address(2), &datagram.unwrap(), 0), expected);
    }

    #[test]
    fn a_handshake_survives_a_change_of_path() {
        let ([one, mut two, mut three], tag) = (line(), Side::Server.tag(node(3)));
        let mut caller = |from, datagram: &[u8]| match three.incoming(from, datagram, 0) {
            Verdict::Quic { server: Some(caller), .. } => caller,
            other => panic!("{other:?}"),
        };
        let initial = wrapped(one.along(node(3), Route::Relay(node(2))).unwrap(), &packet(true, [9; 4]));
        let relayed = caller(address(2), &forwarded(&mut two, address(1), &initial).unwrap());
        let mut handshake = packet(true, tag);
        assert_eq!(caller(address(1), &handshake), relayed);
        assert_eq!(caller(address(1), &packet(false, tag)), address(1));
        // The first byte of the source connection id.
        handshake[19] ^= 1;
        assert_eq!(caller(address(1), &handshake), address(1));
    }

    #[test]
    fn only_unchanged_packets_of_connected_members_are_relayed() {
        let [one, mut two, _] = line();
        let mut datagram =
            wrapped(one.along(node(3), Route::Relay(node(2))).unwrap(), &packet(false, [9; 4]));
        for at in 0..datagram.len() {
            datagram[at] ^= 1;
            assert_eq!(forwarded(&mut two, address(1), &datagram), None, "byte {at}");
            datagram[at] ^= 1;
            assert_eq!(forwarded(&mut two, address(1), &datagram[..at]), None, "{at} bytes");
        }
        assert!(forwarded(&mut two, address(1), &datagram).is_some());
        two.is_relay = false;
        assert_eq!(forwarded(&mut two, address(1), &datagram), None);
        two.is_relay = true;
        two.remove(node(1));
        assert_eq!(forwarded(&mut two, address(1), &datagram), None);
    }

    #[test]
    fn a_guess_does_not_take_a_proven_address() {
        let mut router = Router::new(node(1), true);
        let answer = packet(false, Side::Client.tag(node(1)));
        let guess = Selection { is_proven: false, ..proven(Route::Direct(address(9))) };
        for (peer, selection, owner) in
            [(2, guess, 2), (3, proven(Route::Direct(address(9))), 3), (2, guess, 3)]
        {
            router.select(node(peer), selection);
            let client = Some(Virtual::Peer(short(node(owner))).address());
            assert_eq!(
                router.incoming(address(9), &answer, 0),
                Verdict::Quic { packet: &answer, client, server: None }
            );
        }
    }

    #[test]
    fn guests_reach_only_an_inviter_and_are_bounded() {
        let ([_, mut two, _], call) = (line(), packet(true, Side::Server.tag(node(3))));
        assert_eq!(forwarded(&mut two, address(50), &call), None);
        two.select(node(3), Selection { is_inviting: true, ..proven(Route::Direct(address(3))) });
        let admitted = (50..100).filter(|guest| forwarded(&mut two, address(*guest), &call).is_some());
        assert_eq!(admitted.count(), limits::GUESTS_MAX);
        let passed = std::iter::from_fn(|| forwarded(&mut two, address(50), &call)).count();
        assert_eq!(passed + 1, limits::GUEST_BYTES_MAX / call.len());
        assert!(matches!(two.incoming(address(99), &call, limits::GUEST_MS), Verdict::Forward(..)));
    }
}
