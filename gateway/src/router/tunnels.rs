//! Logic: the messages that a router exchanges with the entry nodes.

use super::{Moment, Router};
use crate::connection::{Connection, Owner};
use crate::flows::Flow;
use crate::limits::SESSIONS_MAX;
use crate::message::{Ending, Open, ToEntry, ToRouter, TunnelError};
use crate::session::{GuestPorts, Identity, Link, Session};
use crate::tcp::Tcp;

/// Sequence numbers advance as in RFC 9293, so that a new connection can replace one in TIME-WAIT.
const SEQUENCE_PER_MS: u64 = 250;

/// One tunnel of a router.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tunnel {
    session: usize,
    serial: u64,
}

impl Router {
    /// Begins a tunnel from an entry node, in place of any earlier one. `id` changes when that node restarts, which
    /// ends its connections. Returns none while the router is frozen, or if it serves too many nodes.
    pub fn attach(&mut self, node: [u8; 32], id: u64, moment: &mut Moment<'_>) -> Option<Tunnel> {
        if self.frozen.is_some() {
            return None;
        }
        let fresh = Identity { node, id, opened: 0 };
        let session = match self.sessions.iter().position(|session| session.identity.node == node) {
            Some(session) => session,
            None if self.sessions.len() < SESSIONS_MAX => {
                self.changed_sessions.insert(self.sessions.len());
                self.sessions.push(Session::new(fresh));
                self.sessions.len() - 1
            }
            None => self.sessions.iter().position(|it| it.link.is_none() && it.slots.is_empty())?,
        };
        let attended_ms = self.attended_ms.unwrap_or(moment.now_ms);
        self.end_link(session, moment);
        let known = self.sessions[session].identity;
        if (known.node, known.id) != (node, id) {
            self.abandon_detached(session, moment);
            self.sessions[session].identity = fresh;
            self.changed_sessions.insert(session);
        }
        self.tunnels_made += 1;
        let mut link = Link::new(self.tunnels_made);
        link.notify(|| 0, &ToEntry::Welcome { run: self.run, origin: self.origin }, &[]);
        (self.sessions[session].link, self.attended_ms) = (Some(link), Some(attended_ms));
        Some(Tunnel { session, serial: self.tunnels_made })
    }

    /// Ends a tunnel. Its connections wait for the next one.
    pub fn detach(&mut self, tunnel: Tunnel, moment: &mut Moment<'_>) {
        if self.link(tunnel).is_ok() {
            self.end_link(tunnel.session, moment);
        }
    }

    /// The guest is paused and will stay so. Ends all tunnels, and marks this state as final. `stamp` must be random.
    pub fn freeze(&mut self, stamp: u64, moment: &mut Moment<'_>) {
        (0..self.sessions.len()).for_each(|session| self.end_link(session, moment));
        self.frozen = Some(stamp);
    }

    /// The guest runs again.
    pub const fn thaw(&mut self) {
        self.frozen = None;
    }

    /// The stamp for [`goodbye`](crate::goodbye), while the router is frozen.
    #[must_use]
    pub const fn frozen(&self) -> Option<u64> {
        self.frozen
    }

    /// Limits the ports to which a tunnel's further connections and datagrams may go.
    pub fn limit_ports(&mut self, tunnel: Tunnel, ports: GuestPorts) {
        if let Ok(link) = self.link(tunnel) {
            link.ports = Some(ports);
        }
    }

    pub(crate) fn link(&mut self, tunnel: Tunnel) -> Result<&mut Link, TunnelError> {
        let link = self.sessions.get_mut(tunnel.session).and_then(|session| session.link.as_mut());
        link.filter(|link| link.serial == tunnel.serial).ok_or(TunnelError::Detached)
    }

    fn link_of(&self, tunnel: Tunnel) -> Option<&Link> {
        self.sessions.get(tunnel.session)?.link.as_ref().filter(|link| link.serial == tunnel.serial)
    }

    fn slots_of(&self, session: usize) -> Vec<usize> {
        self.sessions[session].slots.values().copied().collect()
    }

    fn end_link(&mut self, session: usize, moment: &mut Moment<'_>) {
        if self.sessions[session].link.take().is_none() {
            return;
        }
        self.sessions[session].detached_ms = moment.now_ms;
        for slot in self.slots_of(session) {
            self.revise(slot, moment, |connection, router| connection.detach(&mut router.budget));
        }
        self.attended_ms = self.attended_ms.filter(|_| self.sessions.iter().any(|it| it.link.is_some()));
    }

    fn abandon(&mut self, slot: usize, moment: &mut Moment<'_>) {
        self.update(slot, moment, |connection, router| connection.abandon(&mut router.budget));
    }

    fn abandon_detached(&mut self, session: usize, moment: &mut Moment<'_>) {
        for slot in self.slots_of(session) {
            if self.slots[slot].as_ref().is_some_and(|connection| !connection.is_attached()) {
                self.abandon(slot, moment);
            }
        }
    }

    /// The session that expires next, and when.
    pub(super) fn expiry(&self) -> Option<(u64, usize)> {
        let attended_ms = self.attended_ms?;
        let away = self.sessions.iter().zip(0..).filter(|(it, _)| it.link.is_none() && !it.slots.is_empty());
        away.map(|(it, index)| {
            (it.detached_ms.max(attended_ms).saturating_add(self.settings.grace_ms), index)
        })
        .min()
    }

    pub(super) fn expire(&mut self, moment: &mut Moment<'_>) {
        while let Some((_, session)) = self.expiry().filter(|(due_ms, _)| *due_ms <= moment.now_ms) {
            self.abandon_detached(session, moment);
        }
    }

    /// Handles bytes from a tunnel.
    ///
    /// # Errors
    /// If the tunnel cannot continue. It is detached then.
    pub fn receive(
        &mut self,
        tunnel: Tunnel,
        bytes: &[u8],
        moment: &mut Moment<'_>,
    ) -> Result<(), TunnelError> {
        let mut inbox = std::mem::take(&mut self.link(tunnel)?.inbox);
        let handled = inbox.push(bytes, |message, payload| self.handle(tunnel, message, payload, moment));
        self.link(tunnel)?.inbox = inbox;
        handled.inspect_err(|_| self.end_link(tunnel.session, moment))
    }

    fn handle(
        &mut self,
        tunnel: Tunnel,
        message: ToRouter,
        payload: &[u8],
        moment: &mut Moment<'_>,
    ) -> Result<(), TunnelError> {
        let number = match message {
            ToRouter::Open(open) => return self.open(tunnel, &open, moment),
            ToRouter::Listed => {
                self.abandon_detached(tunnel.session, moment);
                return Ok(());
            }
            ToRouter::Datagram(peer) => {
                if self.link(tunnel)?.ports.as_ref().is_none_or(|ports| ports.udp.contains(&peer.guest_port))
                {
                    self.send_datagram(Flow { session: tunnel.session, peer }, payload, moment.now_ms);
                }
                return Ok(());
            }
            ToRouter::Data { number, .. }
            | ToRouter::End { number, .. }
            | ToRouter::Confirm { number, .. }
            | ToRouter::Close { number } => number,
        };
        // The entry node may not know yet that a connection was refused.
        let Some(&slot) = self.sessions[tunnel.session].slots.get(&number) else { return Ok(()) };
        let now_ms = moment.now_ms;
        let handled = self.update(slot, moment, |connection, router| match message {
            ToRouter::Data { offset, .. } => connection.write(offset, payload),
            ToRouter::End { offset, .. } => {
                connection.tcp.shut_down(offset).then_some(()).ok_or(TunnelError::Violation)
            }
            ToRouter::Confirm { received, credit, .. } => connection.confirm(received, credit, now_ms),
            _ => {
                connection.abandon(&mut router.budget);
                Ok(())
            }
        });
        handled.unwrap_or(Ok(()))
    }

    fn open(&mut self, tunnel: Tunnel, open: &Open, moment: &mut Moment<'_>) -> Result<(), TunnelError> {
        let known = self.sessions[tunnel.session].slots.get(&open.number).copied();
        let ending = match known.map_or_else(|| self.create(tunnel.session, open, moment.now_ms), Ok) {
            Ok(slot) if self.slots[slot].as_ref().is_some_and(|connection| connection.is_attached()) => {
                return Err(TunnelError::Violation);
            }
            Ok(slot) if self.update(slot, moment, |connection, _| connection.attach(open)) == Some(true) => {
                self.changed.insert(slot);
                return Ok(());
            }
            Ok(slot) => {
                self.abandon(slot, moment);
                Ending::Lost
            }
            Err(ending) => ending,
        };
        // A primary that has been deposed must not end a connection that its successor can continue. A connection that
        // never began needs no such care.
        let ticket = || if ending == Ending::Lost { (moment.ticket)() } else { 0 };
        let is_queued =
            self.link(tunnel)?.notify(ticket, &ToEntry::Closed { number: open.number, ending }, &[]);
        is_queued.then_some(()).ok_or(TunnelError::Violation)
    }

    fn create(&mut self, session: usize, open: &Open, now_ms: u64) -> Result<usize, Ending> {
        let opened = &mut self.sessions[session].identity.opened;
        let is_new = std::mem::replace(opened, open.number.max(*opened)) < open.number;
        self.changed_sessions.insert(session);
        if !is_new || open.received > 0 || open.has_end || open.required > 0 {
            return Err(Ending::Lost);
        }
        let granted = self.sessions[session].link.as_ref().and_then(|link| link.ports.as_ref());
        let is_granted = granted.is_none_or(|ports| ports.tcp.contains(&open.guest_port));
        if !is_granted || !self.settings.tcp_ports.contains(&open.guest_port) {
            return Err(Ending::Refused);
        }
        let slot = self.vacant_slot().filter(|_| self.totals.owned < self.settings.connections_max);
        let slot = slot.ok_or(Ending::Full)?;
        let ends = self.free_ends(open.client, open.guest_port, true).ok_or(Ending::Full)?;
        let tcp = Tcp::connect(ends, self.run.wrapping_add(now_ms.wrapping_mul(SEQUENCE_PER_MS)) as u32);
        let connection = Connection::new(Owner { session, number: open.number }, open.client, tcp, now_ms);
        self.insert(slot, connection).then_some(slot).ok_or(Ending::Full)
    }

    /// Whether the tunnel has not ended.
    #[must_use]
    pub fn is_attached(&self, tunnel: Tunnel) -> bool {
        self.link_of(tunnel).is_some()
    }

    /// Whether [`Router::take`] has something for this tunnel, or fails.
    #[must_use]
    pub fn is_due(&self, tunnel: Tunnel, released: u64) -> bool {
        self.link_of(tunnel).is_none_or(|link| link.is_due(released))
    }

    /// Appends messages whose tickets are at most `released`, until `out` has about `bytes`. Returns whether they
    /// include any of the guest's data.
    ///
    /// # Errors
    /// If the tunnel is detached.
    pub fn take(
        &mut self,
        tunnel: Tunnel,
        released: u64,
        out: &mut Vec<u8>,
        bytes: usize,
    ) -> Result<bool, TunnelError> {
        self.link(tunnel)?;
        let Some(link) = &mut self.sessions[tunnel.session].link else { return Err(TunnelError::Detached) };
        // A slot in a queue may have passed to another node's connection.
        let is_its =
            |it: &&mut Box<Connection>| it.owner.is_some_and(|owner| owner.session == tunnel.session);
        if link.awaited.take_if(|ticket| *ticket <= released).is_some() {
            for _ in 0..link.holding.len() {
                let Some(slot) = link.holding.pop() else { break };
                let Some(connection) = self.slots[slot].as_mut().filter(is_its) else { continue };
                connection.release(released).into_iter().for_each(|ticket| link.hold(slot, ticket));
                if connection.has_released() {
                    link.ready.push(slot);
                }
            }
        }
        let mut has_data = false;
        while out.len() < bytes {
            let (notice, slot) = (link.notice(released), link.ready.pop());
            if let Some(notice) = &notice {
                has_data |= ToEntry::is_datagram(notice);
                out.extend_from_slice(notice);
            }
            if let Some((slot, connection)) =
                slot.and_then(|slot| Some((slot, self.slots[slot].as_mut().filter(is_its)?)))
            {
                has_data |= connection.tell(&mut self.budget, out);
                if connection.has_released() {
                    link.ready.push(slot);
                }
            }
            if notice.is_none() && slot.is_none() {
                break;
            }
        }
        Ok(has_data)
    }
}
