//! Logic: finds a path to each peer, and a better one when it appears.
//!
//! ```text
//!                a direct pong                         a direct pong
//!        ┌───────────────────────────▶ direct ◀───────────────────────────┐
//!        │ ┌─────── no replies ───────────┘                               │
//!        │ ▼                                                              │
//!    searching ──────────────────── a relayed pong ──────────────────▶ relayed
//!        ▲──────────────────────────── no replies ────────────────────────┘
//! ```
//!
//! A *round* pings every known address of a peer, and some relays. Pongs carry the peer's addresses, so two nodes that
//! meet through a relay ping each other's routers, which opens both: hole punching. The replies to membership probes
//! confirm a path, so a working one costs a round only once a minute.

mod peer;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{Rng, SeedableRng};
use sustain_proto::NodeId;
use sustain_proto::address::{Address, is_private};

use super::echo::Echoes;
use super::probe::{Announcement, Body, ECHO_NONCE_BIT, PADDING_BYTES, Probe};
use super::router::{Route, Selection};
use crate::limits;
use peer::Peer;

/// An action for the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PathAction {
    /// Sign and send a probe.
    Send(Route, Probe),
    /// Change the routing table.
    Select(NodeId, Selection),
    /// Resolve a peer's host names, and call [`Finder::resolved`].
    Resolve(NodeId, Vec<Address>),
    /// Look up this node's addresses, and call [`Finder::surveyed`].
    Survey,
}

/// The paths to all peers.
pub(super) struct Finder {
    me: NodeId,
    instance: u64,
    /// A path that nothing has confirmed for this long, plus its round-trip time, is searched for again.
    silence_ms: u64,
    announcement: Announcement,
    /// This node's configured and interface addresses.
    surveyed: Vec<SocketAddr>,
    surveyed_ms: Option<u64>,
    peers: BTreeMap<NodeId, Peer>,
    random: StdRng,
    actions: Vec<PathAction>,
}

impl Finder {
    /// `names` are this node's host names. `seed` must be unpredictable, because the nonces come from it.
    pub(super) fn new(me: NodeId, names: Vec<Address>, probe_interval_ms: u64, seed: [u8; 32]) -> Self {
        let mut random = StdRng::from_seed(seed);
        Self {
            me,
            instance: random.next_u64(),
            // One lost reply is no reason to search.
            silence_ms: probe_interval_ms.saturating_mul(12) / 5,
            announcement: Announcement { names, ..Announcement::default() },
            surveyed: Vec::new(),
            surveyed_ms: None,
            peers: BTreeMap::new(),
            random,
            actions: Vec::new(),
        }
    }

    /// The actions since the last call.
    pub(super) fn actions(&mut self) -> Vec<PathAction> {
        std::mem::take(&mut self.actions)
    }

    /// Adds a peer, or changes its address in the roster. `hints` are further addresses to try.
    pub(super) fn set_peer(&mut self, id: NodeId, listed: SocketAddr, hints: Hints, now_ms: u64) {
        let peer = self.peers.entry(id).or_insert_with(|| Peer::new(listed, hints, self.silence_ms, now_ms));
        peer.list(listed, now_ms);
        self.actions.push(PathAction::Select(id, peer.publish(now_ms).0));
    }

    pub(super) fn remove_peer(&mut self, id: NodeId) {
        self.peers.remove(&id);
    }

    /// Records that a peer has answered a membership probe on its current path.
    pub(super) fn confirm(&mut self, id: NodeId, now_ms: u64) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.confirmed_ms = Some(now_ms);
        }
    }

    pub(super) fn resolved(&mut self, id: NodeId, addresses: Vec<SocketAddr>, now_ms: u64) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.resolve(addresses, now_ms);
            self.publish(id, now_ms);
        }
    }

    /// Takes the addresses that the LAN gives for a peer. Anyone may have sent them, so they start no round.
    pub(super) fn discovered(&mut self, id: NodeId, mut addresses: Vec<SocketAddr>) {
        if let Some(peer) = self.peers.get_mut(&id) {
            addresses.truncate(limits::DISCOVERED_ADDRESSES_MAX);
            peer.discovered = addresses;
        }
    }

    /// Sends a large and a small echo on a peer's route.
    pub(super) fn echo(&mut self, to: NodeId, now_ms: u64) {
        let Some(peer) = self.peers.get_mut(&to) else { return };
        let Some(route) = peer.selection(now_ms).route else { return };
        for padding_bytes in [PADDING_BYTES, 0] {
            let nonce = self.random.next_u64() | ECHO_NONCE_BIT;
            peer.await_pong(nonce, route, now_ms);
            let body = Body::Echo { padding: vec![0; padding_bytes] };
            self.actions.push(PathAction::Send(route, Probe { from: self.me, to, nonce, body }));
        }
    }

    pub(super) fn echoes(&self, id: NodeId) -> Echoes {
        self.peers.get(&id).map(|peer| peer.echoes).unwrap_or_default()
    }

    /// Takes this node's configured and interface addresses.
    pub(super) fn surveyed(&mut self, own: Vec<SocketAddr>) {
        let mut seen = BTreeSet::new();
        self.surveyed =
            own.into_iter().filter(|it| seen.insert(*it)).take(limits::OWN_ADDRESSES_MAX).collect();
        self.announce(self.announcement.clone());
    }

    pub(super) fn set_inviting(&mut self, is_inviting: bool) {
        self.announce(Announcement { is_inviting, ..self.announcement.clone() });
    }

    /// Adds what peers observe. After a change every peer is pinged, and fetches the announcement with its reply.
    fn announce(&mut self, mut announcement: Announcement) {
        let mut counts = BTreeMap::<SocketAddr, usize>::new();
        let observed = self.peers.values().filter_map(|peer| peer.observed);
        // A router's configured address is obsolete once all peers see another.
        let is_public = |it: &SocketAddr| it.is_ipv4() && !is_private(it.ip());
        let public: BTreeSet<IpAddr> = observed.clone().filter(is_public).map(|it| it.ip()).collect();
        announcement.own.clone_from(&self.surveyed);
        announcement.own.retain(|it| !is_public(it) || public.is_empty() || public.contains(&it.ip()));
        observed
            .filter(|it| !announcement.own.contains(it))
            .for_each(|it| *counts.entry(it).or_default() += 1);
        announcement.observed = counts.keys().copied().collect();
        announcement.observed.sort_by_key(|address| std::cmp::Reverse(counts[address]));
        announcement.observed.truncate(limits::OBSERVED_ADDRESSES_MAX);
        announcement.observed.sort();
        if announcement != self.announcement {
            self.announcement = announcement;
            self.peers.values_mut().for_each(Peer::hurry);
        }
    }

    /// Starts the rounds that are due. `caller` gives the address from which a peer's own connection arrives.
    pub(super) fn tick(&mut self, now_ms: u64, caller: impl Fn(NodeId) -> Option<SocketAddr>) {
        let (mut due, mut has_lost) = (Vec::new(), false);
        for (id, peer) in &mut self.peers {
            has_lost |= peer.notice_silence(now_ms);
            due.extend(peer.is_due(now_ms).then_some(*id));
        }
        // A lost path may be this node's own change of address.
        let interval_ms = if has_lost { limits::PATH_NEWS_MS } else { limits::SURVEY_MS };
        if self.surveyed_ms.is_none_or(|at_ms| now_ms >= at_ms + interval_ms) {
            self.surveyed_ms = Some(now_ms);
            self.actions.push(PathAction::Survey);
        }
        for id in due {
            self.round(id, caller(id), now_ms);
        }
    }

    fn round(&mut self, id: NodeId, caller: Option<SocketAddr>, now_ms: u64) {
        let relays = self.relays_for(id, now_ms);
        let Some(peer) = self.peers.get_mut(&id) else { return };
        let addresses = peer.start_round(caller, now_ms);
        self.actions.extend(peer.names_to_resolve(now_ms).map(|names| PathAction::Resolve(id, names)));
        for route in addresses.into_iter().map(Route::Direct).chain(relays.into_iter().map(Route::Relay)) {
            self.ping(id, route, false, now_ms);
        }
        self.publish(id, now_ms);
    }

    /// Some of the relays that led to a peer before, some public members, and some others.
    fn relays_for(&mut self, id: NodeId, now_ms: u64) -> Vec<NodeId> {
        let Some(peer) = self.peers.get(&id).filter(|peer| peer.wants_relay(now_ms)) else {
            return Vec::new();
        };
        let mut classes: [Vec<NodeId>; 3] = Default::default();
        for (relay, state) in
            self.peers.iter().filter(|(it, state)| **it != id && state.direct(now_ms).is_some())
        {
            let class = if peer.relays(now_ms).any(|known| known == *relay) {
                0
            } else {
                2 - usize::from(state.is_public(now_ms))
            };
            classes[class].push(*relay);
        }
        let mut choose =
            |class: Vec<NodeId>| class.into_iter().sample(&mut self.random, limits::RELAYS_PER_CLASS);
        classes.into_iter().flat_map(&mut choose).collect()
    }

    fn ping(&mut self, to: NodeId, route: Route, is_reply: bool, now_ms: u64) {
        let Some(peer) = self.peers.get_mut(&to) else { return };
        let nonce = self.random.next_u64();
        peer.await_pong(nonce, route, now_ms);
        self.actions
            .push(PathAction::Send(route, Probe { from: self.me, to, nonce, body: Body::Ping { is_reply } }));
    }

    /// Whether a probe is worth the check of its signature.
    pub(super) fn wants(&self, probe: &Probe) -> bool {
        let is_request = matches!(probe.body, Body::Ping { .. } | Body::Echo { .. });
        let is_wanted = |peer: &Peer| is_request || peer.awaits(probe.nonce);
        probe.to == self.me && self.peers.get(&probe.from).is_some_and(is_wanted)
    }

    /// Handles an authentic probe that arrived on `route`.
    pub(super) fn probe(&mut self, route: Route, Probe { from, nonce, body, .. }: Probe, now_ms: u64) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        match body {
            Body::Ping { is_reply } => {
                // Only authentic pings count, or a stranger could use up a peer's allowance.
                if !peer.pings.take(now_ms) {
                    return;
                }
                let observed = if let Route::Direct(address) = route { Some(address) } else { None };
                let body =
                    Body::Pong { instance: self.instance, observed, announcement: self.announcement.clone() };
                self.actions.push(PathAction::Send(route, Probe { from: self.me, to: from, nonce, body }));
                if !is_reply {
                    self.ping(from, route, true, now_ms);
                }
            }
            Body::Pong { instance, observed, announcement } => {
                let before = peer.observed;
                peer.pong((nonce, route), instance, observed, announcement, now_ms);
                if peer.observed != before {
                    self.announce(self.announcement.clone());
                }
                self.publish(from, now_ms);
            }
            Body::Echo { padding } => {
                if peer.pings.take(now_ms) {
                    let body = Body::EchoReply { padding };
                    self.actions
                        .push(PathAction::Send(route, Probe { from: self.me, to: from, nonce, body }));
                }
            }
            Body::EchoReply { padding } => peer.echo_reply(nonce, route, padding.len(), now_ms),
        }
    }

    fn publish(&mut self, id: NodeId, now_ms: u64) {
        if let Some((selection, true)) = self.peers.get_mut(&id).map(|peer| peer.publish(now_ms)) {
            self.actions.push(PathAction::Select(id, selection));
        }
    }

    /// The selected path to each peer.
    pub(super) fn selected(&self, now_ms: u64) -> impl Iterator<Item = (NodeId, Selection)> {
        self.peers.iter().map(move |(id, peer)| (*id, peer.selection(now_ms)))
    }

    /// The addresses at which a member, or this node, accepts connections.
    pub(super) fn client_addresses(&self, node: NodeId) -> Vec<IpAddr> {
        let own = (node == self.me).then(|| self.announcement.own.clone());
        let addresses = own.or_else(|| self.peers.get(&node).map(Peer::own_addresses)).unwrap_or_default();
        let mut seen = BTreeSet::new();
        addresses.into_iter().map(|address| address.ip()).filter(|ip| seen.insert(*ip)).collect()
    }

    /// Where a new node may reach this one, best first: at `listed` and its other addresses, or through members.
    pub(super) fn entrances(&self, listed: SocketAddr, now_ms: u64) -> Vec<SocketAddr> {
        let own = &self.announcement.own;
        let best = |is_global: bool| {
            let kind = own.iter().copied().filter(|address| is_private(address.ip()) != is_global);
            kind.min_by_key(|address| *address != listed)
        };
        // A private address serves a machine in the same home.
        let mut first: Vec<_> = best(true).into_iter().chain(best(false)).collect();
        first.sort_by_key(|address| *address != listed);
        let members =
            self.peers.values().filter_map(|peer| Some((peer.direct(now_ms)?, peer.is_public(now_ms))));
        let mut members: Vec<_> = members.filter(|(address, _)| !is_private(address.ip())).collect();
        // A home PC has a global IPv6 address too, but behind a firewall.
        members.sort_by_key(|(address, is_public)| (address.is_ipv6(), !is_public));
        let members = members.into_iter().map(|(address, _)| address);
        let all = first.into_iter().chain(members.clone().take(2)).chain(self.announcement.observed.clone());
        let all = all.chain(own.clone()).chain([listed]).chain(members);
        let mut seen = BTreeSet::new();
        all.filter(|address| peer::is_usable(*address) && seen.insert(*address)).collect()
    }

    /// What to try for each peer after a restart.
    pub(super) fn remembered(&self) -> BTreeMap<NodeId, Vec<Address>> {
        self.peers.iter().map(|(id, peer)| (*id, peer.remembered())).collect()
    }
}

/// Addresses of a peer that the roster lacks.
#[derive(Debug, Clone, Default)]
pub(super) struct Hints {
    /// Its address or host name in this node's configuration.
    pub(super) configured: Option<Address>,
    /// From an earlier run or a token. The peer's announcement replaces them.
    pub(super) remembered: Vec<Address>,
}
