//! Logic: the clients that the guest refuses or ignores.
//!
//! An IPv6 client is tried over IPv4 if the guest serves nobody on that port over IPv6, but not if it has banned the
//! client. Both can look the same, so the router repeats the attempt as a canary ([`Ends::of_canary`]).

use std::net::SocketAddr;

use smoltcp::wire::{TcpRepr, TcpSeqNumber};

use super::{Moment, Router};
use crate::address::Ends;
use crate::connection::Connection;
use crate::flows::Flow;
use crate::limits::{ATTEMPTS_MAX, IPV6_ATTEMPTS, WINDOW_BYTES_MIN};
use crate::message::Ending;
use crate::tcp::{Phase, refuse};
use crate::udp_ports::PortState;

/// The unanswered SYNs after which the guest is reported to ignore its clients. A canary accompanies the last one.
const IGNORED_ATTEMPTS: u8 = ATTEMPTS_MAX / 2;

impl Router {
    /// Records that the guest has a route to its clients.
    pub(super) const fn note_answer(&mut self, now_ms: u64) {
        self.answered_ms = now_ms;
        self.is_ignored = false;
    }

    /// Handles a segment for a connection that the guest has not accepted yet.
    pub(super) fn receive_handshake(
        &mut self,
        slot: usize,
        connection: &mut Connection,
        segment: &TcpRepr<'_>,
    ) {
        let ends = connection.tcp.state.ends;
        if connection.is_ipv6_unheard && self.lan.heard_ms >= connection.opened_ms {
            // The guest was only slow, so its rules for IPv6 decide.
            refuse(ends, segment, &mut self.frames);
            connection.is_ipv6_unheard = false;
            return self.restart_handshake(connection, true);
        }
        connection.tcp.receive(segment, 0, &mut self.frames);
        if ends.guest.is_ipv6() && connection.tcp.state.phase == Phase::Closed(Ending::Refused) {
            connection.tcp.redirect(ends);
            connection.tcp.canary = Some(Ends::of_canary(ends.guest, slot, connection.opened_ms));
        }
    }

    fn restart_handshake(&self, connection: &mut Connection, may_use_ipv6: bool) {
        match self.free_ends(connection.client, connection.tcp.state.ends.guest.port(), may_use_ipv6) {
            Some(ends) => connection.tcp.redirect(ends),
            None => connection.tcp.close(Ending::Refused),
        }
    }

    /// Handles the guest's answer to a canary's SYN. Only a reset shows that the port is closed.
    pub(super) fn canary_answered(
        &mut self,
        slot: usize,
        ends: Ends,
        is_reset: bool,
        moment: &mut Moment<'_>,
    ) {
        self.note_answer(moment.now_ms);
        let Some(Some(connection)) = self.slots.get(slot) else { return };
        if connection.tcp.state.phase != Phase::Connecting || connection.tcp.canary != Some(ends) {
            return;
        }
        self.update(slot, moment, |connection, router| {
            if is_reset {
                router.restart_handshake(connection, false);
            } else {
                connection.tcp.close(Ending::Refused);
            }
        });
    }

    /// Looks for the reason why a SYN is unanswered, before it is sent again.
    pub(super) fn retry_handshake(&mut self, slot: usize, connection: &mut Connection) {
        let tcp = &connection.tcp;
        let guest = tcp.state.ends.guest;
        if self.settings.has_real_addresses
            && tcp.canary.is_none()
            && self.answered_ms <= connection.opened_ms
        {
            if tcp.attempts == IGNORED_ATTEMPTS - 1 {
                let canary = Ends::of_canary(guest, slot, connection.opened_ms);
                tcp.send_syn(canary, WINDOW_BYTES_MIN, &mut self.frames);
            }
            self.is_ignored |= tcp.attempts == IGNORED_ATTEMPTS;
        }
        // A guest that has its IPv6 address and still does not answer has a reason, such as a ban.
        if (guest.is_ipv6() || connection.is_ipv6_unheard) && self.lan.heard_ms < connection.opened_ms {
            self.lan.solicit(&mut self.frames);
            if guest.is_ipv6() && tcp.attempts >= IPV6_ATTEMPTS {
                connection.is_ipv6_unheard = true;
                self.restart_handshake(connection, false);
            }
        }
    }

    /// Handles an ICMP error about a segment, of which `header` is the start. A closed port would have sent a reset, so
    /// the error comes from a firewall. Returns none if the segment was not the router's.
    pub(super) fn segment_rejected(
        &mut self,
        ends: Ends,
        header: &[u8],
        moment: &mut Moment<'_>,
    ) -> Option<()> {
        let Some(&slot) = self.by_ends.get(&ends) else {
            self.canary_answered(ends.canary_slot()?, ends, false, moment);
            return Some(());
        };
        let number = TcpSeqNumber(i32::from_be_bytes(*header.get(4..)?.first_chunk()?));
        self.note_answer(moment.now_ms);
        self.update(slot, moment, |connection, _| connection.tcp.reject(number))
    }

    /// Handles an ICMPv6 "port unreachable" about a datagram, whose data it includes unless that is long. Returns none
    /// if the datagram was not the router's.
    pub(super) fn datagram_refused(&mut self, ends: Ends, data: Option<&[u8]>, now_ms: u64) -> Option<()> {
        let port = ends.guest.port();
        if ends.canary_slot().is_some() && self.settings.udp_ports.contains(&port) {
            for (flow, data) in self.udp_ports.close(port, now_ms) {
                self.send_datagram(flow, &data, now_ms);
            }
            return Some(());
        }
        let flow = self.flows.find(&ends, now_ms)?;
        if self.udp_ports.state(port, now_ms) != PortState::Closed {
            self.check_udp_port(ends.guest, flow, data, now_ms);
        } else if let Some(data) = data {
            self.send_datagram(flow, data, now_ms);
        }
        Some(())
    }

    /// Holds a client's datagram until an empty one from a canary has shown whether the port is closed over IPv6.
    pub(super) fn check_udp_port(&mut self, guest: SocketAddr, flow: Flow, data: Option<&[u8]>, now_ms: u64) {
        if self.udp_ports.hold(flow, data, now_ms) {
            self.frames.udp(Ends::of_canary(guest, 0, now_ms), &[]);
        }
    }
}
