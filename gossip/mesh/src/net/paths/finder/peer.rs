//! Logic: the known addresses of one peer, its selected route, and the schedule of its rounds.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

use sustain_proto::NodeId;
use sustain_proto::address::{Address, is_placeholder, is_private};

use super::Hints;
use crate::limits;
use crate::net::paths::echo::Echoes;
use crate::net::paths::frame::Virtual;
use crate::net::paths::probe::Announcement;
use crate::net::paths::router::{Route, Selection};
use crate::util::rate_limiter::RateLimiter;

/// The state of the path to one peer.
pub(super) struct Peer {
    /// Its address in the roster.
    listed: SocketAddr,
    hints: Hints,
    announced: Option<Announcement>,
    resolved: Vec<SocketAddr>,
    resolved_ms: Option<u64>,
    /// Its addresses according to the LAN. They are only pinged, and only during a search.
    pub(super) discovered: Vec<SocketAddr>,
    /// The last direct address that answered.
    last_direct: Option<SocketAddr>,
    /// This node's address, as the peer sees it.
    pub(super) observed: Option<SocketAddr>,
    route: Option<Route>,
    /// The process that answered on the route, and the round-trip time. `None` while the route is a guess.
    proof: Option<(u64, u64)>,
    pub(super) confirmed_ms: Option<u64>,
    silence_ms: u64,
    /// The start of the search, while there is one.
    lost_ms: Option<u64>,
    /// The relays that have led to the peer, and when they last did.
    relays: BTreeMap<NodeId, u64>,
    /// The nonce, route and time of each unanswered ping.
    awaited: VecDeque<(u64, Route, u64)>,
    round_ms: u64,
    /// The number of rounds since the last news.
    rounds: u32,
    pub(super) pings: RateLimiter,
    pub(super) echoes: Echoes,
    published: Selection,
}

/// Whether an address names one host that a packet can be sent to.
pub(super) fn is_usable(address: SocketAddr) -> bool {
    let ip = address.ip();
    let lacks_scope =
        matches!(address, SocketAddr::V6(it) if it.ip().is_unicast_link_local() && it.scope_id() == 0);
    let is_special = ip.is_unspecified() || ip.is_multicast() || is_placeholder(ip) || lacks_scope;
    address.port() != 0 && !is_special && Virtual::of(address).is_none()
}

/// Whether a path is enough faster than another to replace it.
const fn is_much_faster(rtt_ms: u64, other_ms: u64) -> bool {
    2 * rtt_ms + limits::FASTER_PATH_MS < other_ms
}

impl Peer {
    pub(super) fn new(listed: SocketAddr, hints: Hints, silence_ms: u64, now_ms: u64) -> Self {
        Self {
            listed,
            hints,
            announced: None,
            resolved: Vec::new(),
            resolved_ms: None,
            discovered: Vec::new(),
            last_direct: None,
            observed: None,
            route: None,
            proof: None,
            confirmed_ms: None,
            silence_ms,
            lost_ms: Some(now_ms),
            relays: BTreeMap::new(),
            awaited: VecDeque::new(),
            round_ms: now_ms,
            rounds: 0,
            pings: RateLimiter::new(limits::PINGS_AT_ONCE, limits::PINGS_PER_MINUTE, now_ms),
            echoes: Echoes::default(),
            published: Selection::default(),
        }
    }

    pub(super) fn is_working(&self, now_ms: u64) -> bool {
        let rtt_ms = self.proof.map_or(0, |(_, rtt_ms)| rtt_ms);
        self.confirmed_ms.is_some_and(|at_ms| now_ms <= at_ms.saturating_add(self.silence_ms + rtt_ms))
    }

    /// The address of a working direct path.
    pub(super) fn direct(&self, now_ms: u64) -> Option<SocketAddr> {
        match self.route {
            Some(Route::Direct(address)) if self.is_working(now_ms) => Some(address),
            _ => None,
        }
    }

    /// Whether the peer is reached at a global address of its own, which suggests that anyone can reach it.
    pub(super) fn is_public(&self, now_ms: u64) -> bool {
        let is_own = |address| self.announced.as_ref().is_some_and(|it| it.own.contains(&address));
        self.direct(now_ms).is_some_and(|address| !is_private(address.ip()) && is_own(address))
    }

    pub(super) fn relays(&self, now_ms: u64) -> impl Iterator<Item = NodeId> {
        let recent =
            self.relays.iter().filter(move |(_, at_ms)| now_ms < **at_ms + limits::RELAY_REMEMBERED_MS);
        recent.map(|(relay, _)| *relay)
    }

    /// A search tries direct addresses first, and relays from its second round.
    pub(super) fn wants_relay(&self, now_ms: u64) -> bool {
        let is_late = self.lost_ms.is_some_and(|lost_ms| now_ms > lost_ms && self.round_ms >= lost_ms);
        matches!(self.route, Some(Route::Relay(_))) || is_late
    }

    /// Takes the address in the roster.
    pub(super) fn list(&mut self, listed: SocketAddr, now_ms: u64) {
        self.listed = listed;
        if (self.proof.is_none() || !self.is_working(now_ms))
            && let Some(first) = self.given().first()
        {
            self.guess(*first);
        }
        self.hurry();
    }

    /// Its address in this node's configuration, and those of its host names.
    fn configured(&self) -> impl Iterator<Item = SocketAddr> {
        self.hints.configured.iter().filter_map(Address::ip).chain(self.resolved.iter().copied())
    }

    /// The addresses that operators have given, in the order of their precedence.
    fn given(&self) -> Vec<SocketAddr> {
        let mut seen = BTreeSet::new();
        self.configured().chain([self.listed]).filter(|it| is_usable(*it) && seen.insert(*it)).collect()
    }

    /// Whether a route leads to a configured address, and the current one to another address from the roster.
    fn takes_precedence(&self, route: Route) -> bool {
        self.route == Some(Route::Direct(self.listed))
            && self.configured().all(|address| address != self.listed)
            && self.configured().any(|address| route == Route::Direct(address))
    }

    pub(super) fn resolve(&mut self, mut addresses: Vec<SocketAddr>, now_ms: u64) {
        addresses.retain(|address| is_usable(*address));
        addresses.truncate(limits::OWN_ADDRESSES_MAX);
        // A failed lookup keeps the last result.
        if addresses.is_empty() {
            return;
        }
        if addresses.iter().any(|address| !self.resolved.contains(address)) && self.direct(now_ms).is_none() {
            self.hurry();
        }
        if self.route.is_none() {
            self.guess(addresses[0]);
        }
        self.resolved = addresses;
    }

    fn guess(&mut self, address: SocketAddr) {
        (self.route, self.proof) = (Some(Route::Direct(address)), None);
    }

    /// Starts the schedule anew, because there is news.
    pub(super) const fn hurry(&mut self) {
        self.rounds = 0;
    }

    /// Starts or ends a search. Returns true if one starts.
    pub(super) fn notice_silence(&mut self, now_ms: u64) -> bool {
        if self.is_working(now_ms) == self.lost_ms.is_none() {
            return false;
        }
        let is_lost = self.lost_ms.is_none();
        self.lost_ms = is_lost.then_some(now_ms);
        self.rounds = u32::from(!is_lost && self.rounds > 0);
        is_lost
    }

    pub(super) fn is_due(&self, now_ms: u64) -> bool {
        let interval_ms = match (self.lost_ms, self.route) {
            _ if self.rounds == 0 => 0,
            (Some(_), _) if self.rounds < limits::SEARCH_FAST_ROUNDS => limits::SEARCH_FAST_MS,
            (Some(lost_ms), _) if now_ms < lost_ms + limits::SEARCH_LONG_AFTER_MS => limits::SEARCH_SLOW_MS,
            (Some(_), _) => limits::SEARCH_LONG_MS,
            _ if self.rounds < limits::PATH_NEWS_ROUNDS => limits::PATH_NEWS_MS,
            (None, Some(Route::Relay(_))) => limits::RELAYED_ROUND_MS,
            (None, _) => limits::DIRECT_ROUND_MS,
        };
        now_ms >= self.round_ms + interval_ms
    }

    /// Returns the addresses to ping, the current one first.
    pub(super) fn start_round(&mut self, caller: Option<SocketAddr>, now_ms: u64) -> Vec<SocketAddr> {
        (self.round_ms, self.rounds) = (now_ms, self.rounds.saturating_add(1));
        self.relays.retain(|_, at_ms| now_ms < *at_ms + limits::RELAY_REMEMBERED_MS);
        let given = self.given();
        // A peer with wire version 4 answers no ping, so the addresses that its operator gave are tried in turn.
        let turn = self.lost_ms.map_or(0, |lost_ms| (now_ms - lost_ms) / limits::GUESS_MS);
        if turn > 0 && !given.is_empty() {
            self.guess(given[(turn - 1) as usize % given.len()]);
            self.observed = None;
        }
        let announced = self.announced.iter().flat_map(|it| it.own.iter().chain(&it.observed).copied());
        let remembered = self.hints.remembered.iter().filter_map(Address::ip);
        let told = announced.filter(|address| self.may_be_its(*address)).chain(remembered);
        let mut all: Vec<_> = self.last_direct.into_iter().chain(caller).chain(given).chain(told).collect();
        if self.lost_ms.is_some() {
            all.extend(&self.discovered);
        }
        let mut seen = BTreeSet::new();
        all.retain(|address| is_usable(*address) && seen.insert(*address));
        all
    }

    /// The loopback addresses that another host announces would lead to this one.
    fn may_be_its(&self, announced: SocketAddr) -> bool {
        !announced.ip().is_loopback() || self.listed.ip().is_loopback()
    }

    fn names(&self) -> impl Iterator<Item = &Address> {
        let remembered = self.hints.remembered.iter().filter(|address| address.ip().is_none());
        self.announced.iter().flat_map(|it| &it.names).chain(remembered)
    }

    pub(super) fn names_to_resolve(&mut self, now_ms: u64) -> Option<Vec<Address>> {
        let configured = self.hints.configured.iter().filter(|address| address.ip().is_none());
        let names: BTreeSet<Address> = configured.chain(self.names()).cloned().collect();
        if names.is_empty() || self.resolved_ms.is_some_and(|at_ms| now_ms < at_ms + limits::PATH_NEWS_MS) {
            return None;
        }
        self.resolved_ms = Some(now_ms);
        Some(names.into_iter().collect())
    }

    pub(super) fn await_pong(&mut self, nonce: u64, route: Route, now_ms: u64) {
        if self.awaited.len() == limits::PINGS_AWAITED_MAX {
            self.awaited.pop_front();
        }
        self.awaited.push_back((nonce, route, now_ms));
    }

    pub(super) fn awaits(&self, nonce: u64) -> bool {
        self.awaited.iter().any(|(sent, ..)| *sent == nonce)
    }

    /// Accepts the answer to a probe once, and returns when that probe was sent.
    fn take_awaited(&mut self, nonce: u64, route: Route) -> Option<u64> {
        // Answers from another address would not be recognised as the peer's.
        let at = self.awaited.iter().position(|(sent, along, _)| (*sent, *along) == (nonce, route))?;
        self.awaited.remove(at).map(|(.., sent_ms)| sent_ms)
    }

    pub(super) fn echo_reply(&mut self, nonce: u64, route: Route, padding_bytes: usize, now_ms: u64) {
        if self.take_awaited(nonce, route).is_none() {
            return;
        }
        if padding_bytes == 0 {
            self.echoes.small_ms = Some(now_ms);
        } else {
            self.echoes.large_ms = Some(now_ms);
        }
    }

    pub(super) fn pong(
        &mut self,
        (nonce, route): (u64, Route),
        instance: u64,
        observed: Option<SocketAddr>,
        announcement: Announcement,
        now_ms: u64,
    ) {
        let Some(sent_ms) = self.take_awaited(nonce, route) else { return };
        let rtt_ms = now_ms.saturating_sub(sent_ms);
        if rtt_ms > limits::PONG_MS_MAX {
            return;
        }
        let is_better = match (self.route, self.proof, route) {
            _ if self.route == Some(route) || !self.is_working(now_ms) => true,
            // A second process with the peer's key must not draw the traffic away from the first.
            (_, None, _) => return,
            (_, Some((current, _)), _) if current != instance => return,
            (_, _, Route::Relay(_)) => false,
            (Some(Route::Relay(_)), ..) => true,
            (_, Some((_, current_ms)), _) if self.takes_precedence(route) => {
                !is_much_faster(current_ms, rtt_ms)
            }
            (_, Some((_, current_ms)), _) => is_much_faster(rtt_ms, current_ms),
        };
        if let Route::Relay(relay) = route {
            self.relays.insert(relay, now_ms);
        }
        if is_better {
            (self.route, self.proof, self.confirmed_ms) =
                (Some(route), Some((instance, rtt_ms)), Some(now_ms));
            self.observed = observed.filter(|address| is_usable(*address));
            if let Route::Direct(address) = route {
                self.last_direct = Some(address);
            }
        }
        if self.announced.as_ref() != Some(&announcement) {
            self.hints.remembered.clear();
            self.announced = Some(announcement);
            self.hurry();
        }
    }

    pub(super) fn selection(&self, now_ms: u64) -> Selection {
        let is_sole =
            matches!(self.route, Some(Route::Relay(it)) if self.relays(now_ms).all(|other| other == it));
        let is_inviting = self.announced.as_ref().is_some_and(|it| it.is_inviting);
        Selection { route: self.route, is_proven: self.proof.is_some(), is_sole, is_inviting }
    }

    /// The selection, and whether the router needs it. A guess is repeated, as its address may have become free.
    pub(super) fn publish(&mut self, now_ms: u64) -> (Selection, bool) {
        let selection = self.selection(now_ms);
        (selection, std::mem::replace(&mut self.published, selection) != selection || !selection.is_proven)
    }

    /// The addresses at which the peer accepts connections. One that announces nothing has only its listed ones.
    pub(super) fn own_addresses(&self) -> Vec<SocketAddr> {
        let given = || [self.listed].into_iter().chain(self.resolved.clone()).collect();
        let mut addresses = self.announced.as_ref().map_or_else(given, |it| it.own.clone());
        addresses.retain(|address| is_usable(*address));
        addresses
    }

    pub(super) fn remembered(&self) -> Vec<Address> {
        let own =
            self.announced.iter().flat_map(|it| it.own.iter().copied()).filter(|it| self.may_be_its(*it));
        let addresses =
            self.last_direct.into_iter().chain(own).filter(|it| *it != self.listed && is_usable(*it));
        let all = addresses.map(Address::from).chain(self.names().chain(&self.hints.remembered).cloned());
        // Only what parses again is saved.
        all.filter(|it| it.to_string().parse::<Address>().is_ok())
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect()
    }
}
