//! Logic: the frames that a router exchanges with the guest.

use std::net::IpAddr;

use smoltcp::wire::{DHCP_SERVER_PORT, IpProtocol, TcpControl};

use super::{Moment, Router};
use crate::address::{Ends, GUEST, ROUTER};
use crate::connection::Connection;
use crate::flows::Flow;
use crate::frame::{PORT_UNREACHABLE_V6, Packet, datagram};
use crate::limits::{FLIGHT_BYTES, HANDSHAKES_MAX, MTU};
use crate::message::ToEntry;
use crate::tcp::{Phase, refuse};
use crate::udp_ports::PortState;

/// A connection is offered at most this fraction of the room that is left for all.
const ROOM_SHARE: u64 = 4;

/// A guest may send nothing into a smaller window, and must then be told when there is room.
const STARVED_BYTES: u64 = MTU as u64;

/// The ethertype of ARP, and the offset of the sender's IPv4 address in such a frame.
const ARP: [u8; 2] = [0x08, 0x06];
const ARP_SENDER: usize = 28;

impl Router {
    /// Handles a frame from the guest. Returns false if it is meant for the user network.
    pub fn receive_frame(&mut self, frame: &[u8], moment: &mut Moment<'_>) -> bool {
        let Some((card, packet)) = Packet::of_frame(frame) else {
            let is_own =
                frame.get(ARP_SENDER..ARP_SENDER + 4) == Some(&GUEST.octets()) && frame[12..14] == ARP;
            if is_own {
                self.frames.card.copy_from_slice(&frame[6..12]);
            }
            return false;
        };
        if packet.from == GUEST {
            self.frames.card = card;
        }
        self.lan.heard(packet.from, moment.now_ms);
        let is_taken = match (packet.protocol, packet.fragment) {
            (IpProtocol::Udp, _) => self.receive_udp(&packet, moment),
            (IpProtocol::Tcp, None) => self.receive_tcp(&packet, moment),
            (IpProtocol::Icmp | IpProtocol::Icmpv6, None) => self.receive_icmp(&packet, moment),
            _ => None,
        };
        is_taken.is_some()
    }

    /// Whether the guest has a default route only for its clients' sake. Its own attempts then fail at once, as they
    /// would without that route.
    const fn refuses_outbound(&self) -> bool {
        self.settings.has_real_addresses && !self.lan.uplink.is_outbound
    }

    const fn is_ipv6_router(&self) -> bool {
        self.settings.has_real_addresses && !self.lan.uplink.has_ipv6
    }

    fn receive_tcp(&mut self, packet: &Packet<'_>, moment: &mut Moment<'_>) -> Option<()> {
        let (ends, segment) = (packet.ends()?, packet.segment()?);
        let Some(&slot) = self.by_ends.get(&ends) else {
            if let Some(slot) = ends.canary_slot() {
                refuse(ends, &segment, &mut self.frames);
                self.canary_answered(slot, ends, segment.control == TcpControl::Rst, moment);
                return Some(());
            }
            // The user network's own connections come from the router's address.
            let is_refused = packet.to != ROUTER && !self.lan.uplink.is_outbound;
            return is_refused.then(|| refuse(ends, &segment, &mut self.frames));
        };
        self.note_answer(moment.now_ms);
        self.update(slot, moment, |connection, router| {
            if connection.tcp.state.phase == Phase::Connecting {
                return router.receive_handshake(slot, connection, &segment);
            }
            let room = connection.room().min(connection.owner.map_or(0, |owner| router.room(owner.session)));
            connection.output.append(connection.tcp.receive(&segment, room, &mut router.frames));
        })
    }

    fn receive_udp(&mut self, packet: &Packet<'_>, moment: &mut Moment<'_>) -> Option<()> {
        if let Some(fragment) = packet.fragment {
            let first = packet.ends().filter(|_| fragment.offset == 0);
            if let Some(ends) = first.filter(|ends| self.flows.find(ends, moment.now_ms).is_some()) {
                self.fragments.expect(fragment.id, ends);
            }
            let whole = self.fragments.add(packet, fragment)?;
            whole.and_then(|(ends, bytes)| self.reply(ends, datagram(&bytes)?, moment));
            return Some(());
        }
        let (ends, data) = (packet.ends()?, datagram(packet.payload)?);
        if self.reply(ends, data, moment).is_some() || ends.canary_slot().is_some() {
            return Some(());
        }
        let is_local =
            packet.to.is_multicast() || matches!(packet.to, IpAddr::V4(to) if to.octets()[3] == 255);
        if ends.client.port() == DHCP_SERVER_PORT && (is_local || packet.to == ROUTER) {
            return (self.settings.has_real_addresses && self.lan.dhcp(data, &mut self.frames)).then_some(());
        }
        // A server may answer a flow that was lost in a failover, and some end their session after an error.
        if self.refuses_outbound() && !is_local && !self.settings.udp_ports.contains(&ends.guest.port()) {
            self.frames.port_unreachable(packet);
            return Some(());
        }
        None
    }

    /// Passes a datagram to the client of its flow, if it has one.
    fn reply(&mut self, ends: Ends, data: &[u8], moment: &mut Moment<'_>) -> Option<()> {
        let Flow { session, peer } = self.flows.find(&ends, moment.now_ms)?;
        if let Some(link) = &mut self.sessions[session].link {
            link.notify(&mut *moment.ticket, &ToEntry::Datagram(peer), data);
        }
        Some(())
    }

    /// Passes a client's datagram to the guest.
    pub(super) fn send_datagram(&mut self, flow: Flow, data: &[u8], now_ms: u64) {
        let port = flow.peer.guest_port;
        // A flood must leave the connections their turn.
        if !self.settings.udp_ports.contains(&port) || !self.frames.has_room() {
            return;
        }
        let state = self.udp_ports.state(port, now_ms);
        let wanted = Ends::of(flow.peer.client, port, self.route(state != PortState::Closed));
        if state == PortState::Stale && wanted.guest.is_ipv6() {
            self.check_udp_port(wanted.guest, flow, Some(data), now_ms);
        } else if let Some(ends) = self.flows.enter(wanted, flow, now_ms) {
            self.frames.udp(ends, data);
        }
    }

    fn receive_icmp(&mut self, packet: &Packet<'_>, moment: &mut Moment<'_>) -> Option<()> {
        let Some(rejected) = packet.rejected() else {
            if packet.protocol == IpProtocol::Icmpv6 {
                let is_router = self.is_ipv6_router();
                self.lan.discovery(packet, is_router, moment.now_ms, &mut self.frames);
            }
            return None;
        };
        // The rejected packet went to the guest, so its ends are reversed.
        let Ends { client: guest, guest: client } = rejected.ends()?;
        let ends = Ends { client, guest };
        match rejected.protocol {
            IpProtocol::Tcp => self.segment_rejected(ends, rejected.payload, moment),
            IpProtocol::Udp if packet.payload.starts_with(&PORT_UNREACHABLE_V6) => {
                self.datagram_refused(ends, datagram(rejected.payload), moment.now_ms)
            }
            _ => None,
        }
    }

    /// Acts on timeouts, and returns the frames for the guest, each preceded by its length in four bytes, big endian.
    /// The caller removes what it has sent, and calls again once that was all.
    pub fn transmit(&mut self, moment: &mut Moment<'_>) -> &mut Vec<u8> {
        let now_ms = moment.now_ms;
        self.expire(moment);
        for (flow, data) in self.udp_ports.expire(now_ms) {
            self.send_datagram(flow, &data, now_ms);
        }
        if self.is_ipv6_router() && self.lan.advertise_ms <= now_ms {
            self.lan.advertise(now_ms, &mut self.frames);
        }
        if self.frames.has_room() {
            self.timers.range(..=(now_ms, usize::MAX)).for_each(|(_, slot)| self.ready.push(*slot));
        }
        (0..self.sessions.len()).for_each(|session| self.feed(session));
        while self.frames.has_room() {
            let has_turn = self.handshakes.len() < HANDSHAKES_MAX;
            let next = if has_turn { self.unopened.pop() } else { None };
            let Some(slot) = next.or_else(|| self.ready.pop()) else { break };
            self.revise(slot, moment, |connection, router| router.send_segments(slot, connection, now_ms));
        }
        &mut self.frames.bytes
    }

    /// Reopens windows once a session has more room than output, so that they do not close again at once.
    fn feed(&mut self, session: usize) {
        if self.room(session) >= (self.sessions[session].output_bytes as u64).max(ROOM_SHARE * STARVED_BYTES)
        {
            while let Some(slot) = self.sessions[session].starved.pop() {
                self.ready.push(slot);
            }
        }
    }

    fn send_segments(&mut self, slot: usize, connection: &mut Connection, now_ms: u64) {
        let tcp = &connection.tcp;
        if tcp.state.phase == Phase::Connecting {
            if tcp.due_ms.is_none() && !self.handshakes.contains(&slot) {
                if self.handshakes.len() >= HANDSHAKES_MAX {
                    return self.unopened.push(slot);
                }
                self.handshakes.insert(slot);
            } else if tcp.due_ms.is_some_and(|due_ms| due_ms <= now_ms) {
                self.retry_handshake(slot, connection);
            }
        }
        let session = connection.owner.map(|owner| owner.session);
        let room = connection.offer().min(session.map_or(0, |session| self.room(session) / ROOM_SHARE));
        if let Some(session) = session.filter(|_| room < connection.offer().min(STARVED_BYTES)) {
            self.sessions[session].starved.push(slot);
        }
        let flight = FLIGHT_BYTES / self.timers.len().saturating_sub(self.totals.stalled).max(1) as u64;
        if !connection.tcp.transmit(now_ms, room, flight, &mut self.frames) {
            self.ready.push(slot);
        }
    }

    /// When [`Router::transmit`] must be called at the latest.
    #[must_use]
    pub fn due_ms(&self) -> Option<u64> {
        let timer = self.timers.first().filter(|_| self.frames.has_room()).map(|(due_ms, _)| *due_ms);
        let advertisement = self.is_ipv6_router().then_some(self.lan.advertise_ms);
        let expiry = self.expiry().map(|(due_ms, _)| due_ms);
        [timer, advertisement, expiry, self.udp_ports.due_ms()].into_iter().flatten().min()
    }
}
