//! Logic: an entry node's side of a service's connections.

mod client;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use self::client::Client;
use crate::limits::DATAGRAM_QUEUE_BYTES_MAX;
use crate::message::{Ending, Inbox, ORIGIN_DISK_ONLY, Peer, ToEntry, ToRouter, TunnelError, put};
use crate::queue::Queue;
use crate::window::Budget;

/// What bytes from the tunnel have caused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum News<'a> {
    /// This connection may now be read or written, or has ended.
    Connection(u64),
    /// The guest has sent a datagram.
    Datagram(Peer, &'a [u8]),
}

/// The result of reading from a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Received {
    /// This many bytes, at least one unless the buffer was empty.
    Bytes(usize),
    /// Nothing yet.
    Pending,
    /// The guest has closed its side.
    End,
    /// The connection has ended without that.
    Failed(Ending),
}

/// The clients of one service at one node. Their connections outlast tunnels and routers.
#[derive(Debug, Default)]
pub struct Entry {
    clients: BTreeMap<u64, Client>,
    numbered: u64,
    budget: Budget,
    link: Option<Link>,
    /// The last router, and the stamp with which it said goodbye.
    run: Option<u64>,
    goodbye: Option<u64>,
    is_merged: bool,
}

/// The entry node's end of a tunnel.
#[derive(Debug, Default)]
struct Link {
    inbox: Inbox,
    is_welcomed: bool,
    /// The router is no longer the primary's. Only its goodbye counts.
    is_fenced: bool,
    /// The greatest number that was opened on this tunnel.
    opened: u64,
    is_listed: bool,
    ready: Queue<u64>,
    closed: BTreeSet<u64>,
    datagrams: Vec<u8>,
}

impl Entry {
    /// Whether the service merges the branches of lost primaries. No input is then given to two routers, unless the
    /// second continues exactly where the first has stopped.
    pub const fn set_merged(&mut self, is_merged: bool) {
        self.is_merged = is_merged;
    }

    /// The connections that it keeps.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.clients.len()
    }

    /// Whether some client waits for the guest. The cost is proportional to the connections.
    #[must_use]
    pub fn has_waiting(&self) -> bool {
        self.clients
            .values()
            .any(|client| client.is_waiting && client.ending.is_none() && !client.is_lingering)
    }

    /// Adds a client, and returns the number of its connection.
    pub fn open(&mut self, address: SocketAddr, guest_port: u16) -> u64 {
        self.numbered += 1;
        self.clients.insert(self.numbered, Client::new(address, guest_port));
        self.numbered
    }

    /// Takes input, and returns how much. That is nothing while the window is full.
    ///
    /// # Errors
    /// If the connection has ended. Until its remaining output has been read, input is discarded instead.
    pub fn write(&mut self, number: u64, bytes: &[u8]) -> Result<usize, Ending> {
        let client = self.clients.get_mut(&number).filter(|it| !it.has_input_end).ok_or(Ending::Lost)?;
        if let Some(ending) = client.ending {
            return if client.output.len() > 0 { Ok(bytes.len()) } else { Err(ending) };
        }
        let count = bytes.len().min(client.room());
        client.input.append(&bytes[..count]);
        client.is_waiting = true;
        self.schedule(number);
        Ok(count)
    }

    /// Ends the input.
    pub fn shut_down(&mut self, number: u64) {
        self.clients.entry(number).and_modify(|client| client.has_input_end = true);
        self.schedule(number);
    }

    /// Takes output.
    pub fn read(&mut self, number: u64, buffer: &mut [u8]) -> Received {
        let Some(client) = self.clients.get_mut(&number) else { return Received::Failed(Ending::Lost) };
        if client.output.len() == 0 {
            return if client.has_output_end {
                Received::End
            } else {
                client.ending.map_or(Received::Pending, Received::Failed)
            };
        }
        let (count, has_room) = client.read(buffer, &mut self.budget);
        if has_room {
            self.schedule(number);
        }
        Received::Bytes(count)
    }

    /// The client has gone. Unless both sides had closed the connection, the guest gets a reset.
    pub fn close(&mut self, number: u64) {
        let Some(client) = self.clients.get_mut(&number) else { return };
        client.is_lingering = client.ending.is_none() && client.has_input_end && client.has_output_end;
        if !client.is_lingering {
            self.end(number, Ending::Lost);
            self.remove(number);
        }
    }

    /// Ends all connections, and returns their numbers.
    pub fn fail(&mut self) -> Vec<u64> {
        let numbers: Vec<u64> = self.clients.keys().copied().collect();
        numbers.iter().for_each(|number| self.end(*number, Ending::Lost));
        numbers
    }

    fn end(&mut self, number: u64, ending: Ending) {
        let Some(client) = self.clients.get_mut(&number).filter(|client| client.ending.is_none()) else {
            return;
        };
        client.ending = Some(ending);
        client.input.discard(client.input.end());
        if let Some(link) = self.link.as_mut().filter(|link| number <= link.opened) {
            link.closed.insert(number);
        }
        if client.is_lingering {
            self.remove(number);
        }
    }

    fn remove(&mut self, number: u64) {
        self.clients.remove(&number).iter_mut().for_each(|client| client.window.give_back(&mut self.budget));
    }

    fn schedule(&mut self, number: u64) {
        if let Some(link) = self.link.as_mut().filter(|link| number <= link.opened) {
            link.ready.push(number);
        }
    }

    /// Queues a client's datagram. It is dropped if there is no tunnel or no room.
    pub fn send_datagram(&mut self, peer: Peer, data: &[u8]) {
        let link = self.link.as_mut().filter(|link| link.datagrams.len() < DATAGRAM_QUEUE_BYTES_MAX);
        if let Some(link) = link.filter(|link| !link.is_fenced && data.len() <= usize::from(u16::MAX)) {
            put(&mut link.datagrams, &ToRouter::Datagram(peer), data);
        }
    }

    /// A new tunnel begins, in place of any other.
    pub fn attach(&mut self) {
        self.link = Some(Link::default());
    }

    /// The tunnel's router is no longer the primary's, or the tunnel has ended.
    pub fn fence(&mut self) {
        self.link.iter_mut().for_each(|link| link.is_fenced = true);
    }

    /// Whether a router serves the tunnel.
    #[must_use]
    pub fn is_attached(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.is_welcomed && !link.is_fenced)
    }

    /// Handles bytes from the tunnel.
    ///
    /// # Errors
    /// If the tunnel cannot continue.
    pub fn receive(&mut self, bytes: &[u8], mut tell: impl FnMut(News<'_>)) -> Result<(), TunnelError> {
        let mut inbox = std::mem::take(&mut self.link.as_mut().ok_or(TunnelError::Detached)?.inbox);
        let handled = inbox.push(bytes, |message, payload| self.handle(message, payload, &mut tell));
        self.link = self.link.take().filter(|_| handled.is_ok()).map(|link| Link { inbox, ..link });
        handled
    }

    fn handle(
        &mut self,
        message: ToEntry,
        payload: &[u8],
        tell: &mut impl FnMut(News<'_>),
    ) -> Result<(), TunnelError> {
        let link = self.link.as_mut().ok_or(TunnelError::Detached)?;
        let number = match message {
            ToEntry::Goodbye { stamp } => {
                self.goodbye = if link.is_welcomed { Some(stamp) } else { self.goodbye };
                return Err(TunnelError::Detached);
            }
            _ if link.is_fenced => return Ok(()),
            ToEntry::Welcome { run, origin } if !link.is_welcomed => {
                link.is_welcomed = true;
                self.welcome(run, origin);
                return Ok(());
            }
            ToEntry::Welcome { .. } => return Err(TunnelError::Violation),
            ToEntry::Datagram(peer) => {
                tell(News::Datagram(peer, payload));
                return Ok(());
            }
            ToEntry::Progress { number, .. }
            | ToEntry::Data { number }
            | ToEntry::End { number }
            | ToEntry::Closed { number, .. } => number,
        };
        if number > link.opened {
            return Err(TunnelError::Violation);
        }
        let Some(client) = self.clients.get_mut(&number).filter(|client| client.ending.is_none()) else {
            return Ok(());
        };
        match message {
            ToEntry::Progress { released, credit, .. } => client.progress(released, credit)?,
            ToEntry::Data { .. } => client.receive(payload)?,
            ToEntry::Closed { ending, .. } => self.end(number, ending),
            _ => client.has_output_end = true,
        }
        self.schedule(number);
        tell(News::Connection(number));
        Ok(())
    }

    fn welcome(&mut self, run: u64, origin: Option<u64>) {
        let is_same = self.run.replace(run) == Some(run);
        let is_successor = self.goodbye.take().is_some_and(|stamp| origin == Some(stamp));
        let may_have_effects = self.is_merged || origin == Some(ORIGIN_DISK_ONLY);
        if may_have_effects && !is_same && !is_successor {
            self.clients.values_mut().for_each(Client::forbid_replay);
        }
    }

    /// Whether [`Entry::take`] may have something.
    #[must_use]
    pub fn is_due(&self) -> bool {
        self.link.as_ref().filter(|_| self.is_attached()).is_some_and(|link| {
            let is_idle = link.ready.is_empty() && link.closed.is_empty() && link.datagrams.is_empty();
            !is_idle || !link.is_listed || link.opened < self.numbered
        })
    }

    /// Appends messages for the tunnel, until `out` has about `bytes`.
    pub fn take(&mut self, out: &mut Vec<u8>, bytes: usize) {
        let Some(link) = self.link.as_mut().filter(|link| link.is_welcomed && !link.is_fenced) else {
            return;
        };
        // First, because they make room for new connections.
        std::mem::take(&mut link.closed)
            .into_iter()
            .for_each(|number| put(out, &ToRouter::Close { number }, &[]));
        for (number, client) in
            self.clients.range_mut(link.opened + 1..).filter(|(_, it)| it.ending.is_none())
        {
            client.open(*number, out);
            link.ready.push(*number);
        }
        link.opened = self.numbered;
        if !std::mem::replace(&mut link.is_listed, true) {
            put(out, &ToRouter::Listed, &[]);
        }
        // Datagrams leave the connections their share.
        let bytes = bytes + link.datagrams.len();
        out.append(&mut link.datagrams);
        while out.len() < bytes {
            let Some(number) = link.ready.pop() else { break };
            let client = self.clients.get_mut(&number).filter(|client| client.ending.is_none());
            if client.is_some_and(|client| client.tell(number, out)) {
                link.ready.push(number);
            }
        }
    }
}

#[cfg(test)]
impl Entry {
    pub(crate) const fn borrowed(&self) -> u64 {
        self.budget.used
    }

    pub(crate) fn keeps(&self, number: u64) -> bool {
        self.clients.contains_key(&number)
    }
}
