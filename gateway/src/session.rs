//! Logic: what a router knows of one entry node.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use crate::limits::DATAGRAM_QUEUE_BYTES_MAX;
use crate::message::{Inbox, ToEntry, put};
use crate::queue::Queue;

/// What a queued message costs besides its bytes.
const OVERHEAD_BYTES: usize = 64;

/// What a snapshot holds of an entry node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) node: [u8; 32],
    /// Chosen by the node at each start.
    pub(crate) id: u64,
    /// The greatest number that it has opened. A connection up to there that is unknown has ended, and must not be
    /// opened a second time.
    pub(crate) opened: u64,
}

#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) identity: Identity,
    /// The slot of each connection, by its number.
    pub(crate) slots: BTreeMap<u64, usize>,
    pub(crate) link: Option<Link>,
    pub(crate) detached_ms: u64,
    /// The output that it has not confirmed, and the connections that have next to no window because of that.
    pub(crate) output_bytes: usize,
    pub(crate) starved: Queue<usize>,
}

impl Session {
    pub(crate) fn new(identity: Identity) -> Self {
        Self {
            identity,
            slots: BTreeMap::new(),
            link: None,
            detached_ms: 0,
            output_bytes: 0,
            starved: Queue::default(),
        }
    }
}

/// The ports in the guest that a restricted entry node may reach.
#[derive(Debug, Clone, Default)]
pub struct GuestPorts {
    /// The ports for connections.
    pub tcp: BTreeSet<u16>,
    /// The ports for datagrams.
    pub udp: BTreeSet<u16>,
}

/// The router's end of a tunnel.
#[derive(Debug, Default)]
pub(crate) struct Link {
    pub(crate) serial: u64,
    pub(crate) inbox: Inbox,
    /// None if the entry node may reach every forwarded port.
    pub(crate) ports: Option<GuestPorts>,
    /// Messages that belong to no connection, with their tickets.
    notices: VecDeque<(u64, Vec<u8>)>,
    notice_bytes: usize,
    /// The connections that wait for a commit, and the least of their tickets.
    pub(crate) holding: Queue<usize>,
    pub(crate) awaited: Option<u64>,
    /// The connections that have something to send.
    pub(crate) ready: Queue<usize>,
}

impl Link {
    pub(crate) fn new(serial: u64) -> Self {
        Self { serial, ..Self::default() }
    }

    pub(crate) fn hold(&mut self, slot: usize, ticket: u64) {
        self.holding.push(slot);
        self.awaited = Some(self.awaited.map_or(ticket, |awaited| awaited.min(ticket)));
    }

    /// Queues a message. Returns false if there is no room. Datagrams leave room for the others.
    pub(crate) fn notify(&mut self, ticket: impl FnOnce() -> u64, message: &ToEntry, payload: &[u8]) -> bool {
        let factor = if matches!(message, ToEntry::Datagram(_)) { 1 } else { 4 };
        if self.notice_bytes >= factor * DATAGRAM_QUEUE_BYTES_MAX {
            return false;
        }
        let mut bytes = Vec::new();
        put(&mut bytes, message, payload);
        self.notice_bytes += bytes.len() + OVERHEAD_BYTES;
        self.notices.push_back((ticket(), bytes));
        true
    }

    /// Takes the oldest message, if it is released.
    pub(crate) fn notice(&mut self, released: u64) -> Option<Vec<u8>> {
        self.notices.front().filter(|(ticket, _)| *ticket <= released)?;
        let (_, bytes) = self.notices.pop_front()?;
        self.notice_bytes -= bytes.len() + OVERHEAD_BYTES;
        Some(bytes)
    }

    pub(crate) fn is_due(&self, released: u64) -> bool {
        let mut tickets = self.awaited.iter().chain(self.notices.front().map(|(ticket, _)| ticket));
        !self.ready.is_empty() || tickets.any(|ticket| *ticket <= released)
    }
}
