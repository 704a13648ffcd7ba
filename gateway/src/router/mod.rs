//! Logic: the primary's side of a service's connections. This file holds their table; `guest` handles frames,
//! `refusals` the clients that the guest does not accept, and `tunnels` the entry nodes.

mod guest;
mod refusals;
mod tunnels;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

pub use self::tunnels::Tunnel;
use crate::address::{Ends, Route};
use crate::connection::Connection;
use crate::flows::Flows;
use crate::fragments::Fragments;
use crate::frame::{CARD, Frames};
use crate::lan::{Lan, Uplink};
use crate::limits::{CONNECTIONS_MAX, OUTPUT_BYTES_MAX, OUTPUT_SHARE, STALLED_ATTEMPTS};
use crate::message::Ending;
use crate::queue::Queue;
use crate::session::Session;
use crate::tcp::Phase;
use crate::udp_ports::UdpPorts;
use crate::window::Budget;

/// What a service's configuration says about its clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// Whether the guest sees its clients' addresses instead of the router's.
    pub has_real_addresses: bool,
    /// The guest's forwarded TCP ports.
    pub tcp_ports: Vec<u16>,
    /// The guest's forwarded UDP ports.
    pub udp_ports: Vec<u16>,
    /// Further connections are refused.
    pub connections_max: usize,
    /// How long the connections of an entry node outlast its tunnel.
    pub grace_ms: u64,
}

impl Default for Settings {
    fn default() -> Self {
        let (tcp_ports, udp_ports) = Default::default();
        Self {
            has_real_addresses: false,
            tcp_ports,
            udp_ports,
            connections_max: CONNECTIONS_MAX,
            grace_ms: 10_000,
        }
    }
}

/// The circumstances of a call.
pub struct Moment<'a> {
    /// A monotonic time.
    pub now_ms: u64,
    /// Requests a checkpoint that begins later, and returns its ticket.
    pub ticket: &'a mut dyn FnMut() -> u64,
}

/// Ends the guest's TCP connections and UDP flows, and serves them to the entry nodes.
///
/// After any call, [`Router::transmit`] must be called, and after that [`Router::take`] for the tunnels that are due.
#[derive(Debug)]
pub struct Router {
    settings: Settings,
    /// Identifies this router, and the final state that it was restored from.
    run: u64,
    pub(crate) origin: Option<u64>,
    /// The stamp of the final state, while the guest stays paused.
    pub(crate) frozen: Option<u64>,
    pub(crate) frames: Frames,
    pub(crate) lan: Lan,
    flows: Flows,
    udp_ports: UdpPorts,
    fragments: Fragments,
    pub(crate) sessions: Vec<Session>,
    /// Since when some entry node has been attached. Others expire only in that time.
    attended_ms: Option<u64>,
    tunnels_made: u64,
    pub(crate) slots: Vec<Option<Box<Connection>>>,
    vacant: BTreeSet<usize>,
    by_ends: BTreeMap<Ends, usize>,
    /// The slots and sessions that have changed since the last capture.
    pub(crate) changed: BTreeSet<usize>,
    pub(crate) changed_sessions: BTreeSet<usize>,
    /// The connections that may have frames to send.
    ready: Queue<usize>,
    timers: BTreeSet<(u64, usize)>,
    /// The connections whose first SYN is unanswered, and those that wait to send theirs.
    handshakes: BTreeSet<usize>,
    unopened: Queue<usize>,
    budget: Budget,
    totals: Totals,
    /// When the guest last answered a client or a canary, and whether it has ignored both since.
    answered_ms: u64,
    is_ignored: bool,
}

/// Sums over the connections.
#[derive(Debug, Default, Clone, Copy)]
struct Totals {
    owned: usize,
    output_bytes: usize,
    unanswered: usize,
    /// The connections whose timers keep expiring.
    stalled: usize,
}

impl Totals {
    fn of(connection: &Connection) -> Self {
        let (owned, unanswered) = (connection.owner.is_some().into(), connection.is_unanswered.into());
        let is_stalled = connection.tcp.due_ms.is_some() && connection.tcp.attempts >= STALLED_ATTEMPTS;
        Self { owned, output_bytes: connection.output.len(), unanswered, stalled: is_stalled.into() }
    }

    const fn replace(&mut self, old: Self, new: Self) {
        self.owned = self.owned + new.owned - old.owned;
        self.output_bytes = self.output_bytes + new.output_bytes - old.output_bytes;
        self.unanswered = self.unanswered + new.unanswered - old.unanswered;
        self.stalled = self.stalled + new.stalled - old.stalled;
    }
}

impl Router {
    /// A router without connections. `run` must be random.
    #[must_use]
    pub fn new(run: u64) -> Self {
        Self {
            settings: Settings::default(),
            run,
            origin: None,
            frozen: None,
            frames: Frames::new(),
            lan: Lan::default(),
            flows: Flows::default(),
            udp_ports: UdpPorts::default(),
            fragments: Fragments::default(),
            sessions: Vec::new(),
            attended_ms: None,
            tunnels_made: 0,
            slots: Vec::new(),
            vacant: BTreeSet::new(),
            by_ends: BTreeMap::new(),
            changed: BTreeSet::new(),
            changed_sessions: BTreeSet::new(),
            ready: Queue::default(),
            timers: BTreeSet::new(),
            handshakes: BTreeSet::new(),
            unopened: Queue::default(),
            budget: Budget::default(),
            totals: Totals::default(),
            answered_ms: 0,
            is_ignored: false,
        }
    }

    /// Applies to new connections. Existing ones continue.
    pub fn configure(&mut self, settings: Settings) {
        self.settings = settings;
    }

    /// Tells the router that its guest boots from a disk which may have the effects of any unanswered request. Its
    /// entry nodes then repeat none of those.
    pub const fn forbid_replay(&mut self) {
        self.origin = Some(crate::message::ORIGIN_DISK_ONLY);
    }

    /// Limits the input that each client may send ahead of the commits, or removes that limit.
    pub const fn limit_input(&mut self, window_bytes_max: Option<u64>) {
        self.budget.window_bytes_max = window_bytes_max;
    }

    /// The guest is attached to this user network.
    pub const fn plug(&mut self, uplink: Uplink) {
        (self.lan.uplink, self.lan.advertise_ms) = (uplink, 0);
    }

    /// The guest has lost its memory, and with it all connections.
    pub fn power_off(&mut self, moment: &mut Moment<'_>) {
        for slot in 0..self.slots.len() {
            self.update(slot, moment, |connection, _| connection.tcp.close(Ending::Lost));
        }
        (self.lan, self.flows, self.frames.card) = (Lan::default(), Flows::default(), CARD);
        self.udp_ports = UdpPorts::default();
        self.frames.bytes.clear();
    }

    /// The connections that clients have open.
    #[must_use]
    pub const fn connections(&self) -> usize {
        self.totals.owned
    }

    /// The output that no entry node has confirmed.
    #[must_use]
    pub const fn output_bytes(&self) -> usize {
        self.totals.output_bytes
    }

    /// Whether the last bytes of some connection went to the guest.
    #[must_use]
    pub const fn has_unanswered(&self) -> bool {
        self.totals.unanswered > 0
    }

    /// Whether connections from real addresses have timed out since the guest last answered one, as they do if it has
    /// no default route. A ban of single clients does not count.
    #[must_use]
    pub const fn is_ignored(&self) -> bool {
        self.is_ignored && self.settings.has_real_addresses
    }

    fn route(&self, may_use_ipv6: bool) -> Route {
        if self.settings.has_real_addresses {
            Route::Real(self.lan.ipv6.filter(|_| may_use_ipv6))
        } else {
            Route::Hidden
        }
    }

    fn free_ends(&self, client: SocketAddr, guest_port: u16, may_use_ipv6: bool) -> Option<Ends> {
        let wanted = Ends::of(client, guest_port, self.route(may_use_ipv6));
        wanted.candidates(client).find(|ends| !self.by_ends.contains_key(ends))
    }

    fn vacant_slot(&self) -> Option<usize> {
        self.vacant.first().copied().or(Some(self.slots.len()).filter(|slot| *slot < CONNECTIONS_MAX))
    }

    /// Returns false if its ends or its number are taken, or its session is unknown.
    pub(crate) fn insert(&mut self, slot: usize, connection: Connection) -> bool {
        if let Some(owner) = connection.owner {
            let Some(session) = self.sessions.get_mut(owner.session) else { return false };
            if session.slots.insert(owner.number, slot).is_some() {
                return false;
            }
            session.output_bytes += connection.output.len();
        }
        if self.by_ends.insert(connection.tcp.state.ends, slot).is_some() {
            return false;
        }
        self.vacant.extend(self.slots.len()..slot);
        self.vacant.remove(&slot);
        self.slots.resize_with(self.slots.len().max(slot + 1), || None);
        self.totals.replace(Totals::default(), Totals::of(&connection));
        self.slots[slot] = Some(Box::new(connection));
        self.ready.push(slot);
        true
    }

    /// The room for output, of all connections of this session together.
    fn room(&self, session: usize) -> u64 {
        let reserved = self.sessions[session].output_bytes / OUTPUT_SHARE;
        OUTPUT_BYTES_MAX.saturating_sub(self.totals.output_bytes + reserved) as u64
    }

    /// Changes a connection, which may then have frames to send.
    fn update<T>(
        &mut self,
        slot: usize,
        moment: &mut Moment<'_>,
        change: impl FnOnce(&mut Connection, &mut Self) -> T,
    ) -> Option<T> {
        self.ready.push(slot);
        self.revise(slot, moment, change)
    }

    /// Changes a connection, and keeps all indexes and sums in step with it.
    fn revise<T>(
        &mut self,
        slot: usize,
        moment: &mut Moment<'_>,
        change: impl FnOnce(&mut Connection, &mut Self) -> T,
    ) -> Option<T> {
        let mut connection = self.slots.get_mut(slot)?.take()?;
        let (before, due_ms, totals) = (connection.record(), connection.tcp.due_ms, Totals::of(&connection));
        let result = change(&mut connection, self);
        if let Some((owner, ticket)) = connection.owner.zip(connection.mark(moment.ticket)) {
            self.sessions[owner.session].link.iter_mut().for_each(|link| link.hold(slot, ticket));
        }
        let after = connection.record();
        self.totals.replace(totals, Totals::of(&connection));
        if let Some(owner) = before.owner {
            let sum = &mut self.sessions[owner.session].output_bytes;
            *sum = *sum + connection.output.len() - totals.output_bytes;
        }
        if due_ms != connection.tcp.due_ms {
            due_ms.inspect(|due_ms| _ = self.timers.remove(&(*due_ms, slot)));
            self.timers.extend(connection.tcp.due_ms.map(|due_ms| (due_ms, slot)));
        }
        if after.tcp.phase != Phase::Connecting || connection.tcp.attempts > 0 {
            self.handshakes.remove(&slot);
        }
        if let Some(owner) = before.owner.filter(|_| after.owner.is_none()) {
            self.sessions[owner.session].slots.remove(&owner.number);
        }
        if before.tcp.ends != after.tcp.ends {
            self.by_ends.remove(&before.tcp.ends);
            self.by_ends.insert(after.tcp.ends, slot);
        }
        let is_over = after.owner.is_none() && matches!(after.tcp.phase, Phase::Closed(_));
        if is_over {
            self.by_ends.remove(&after.tcp.ends);
            self.vacant.insert(slot);
        } else {
            self.slots[slot] = Some(connection);
        }
        if is_over || before != after {
            self.changed.insert(slot);
        }
        Some(result)
    }
}

#[cfg(test)]
impl Router {
    /// The sum of all that must be zero without connections.
    pub(crate) fn leftovers(&self) -> usize {
        let numbers: usize =
            self.sessions.iter().map(|session| session.slots.len() + session.output_bytes).sum();
        let indexes = self.by_ends.len() + self.timers.len() + self.handshakes.len() + numbers;
        indexes + self.totals.stalled + self.budget.used as usize + (self.slots.len() - self.vacant.len())
    }
}
