//! Logic: sends entries through the primary's uplink once, along a *route* of voters that pass them on. Behind a narrow
//! uplink the route carries all entries, and on a wide one only bulk data.
//!
//! ```text
//! primary ── Pass: entries ──▶ voter ── Pass: entries ──▶ voter
//!    └──────── Append: their hashes ──▶ each voter, which replies to the primary
//! ```
//! A voter appends only what its primary has named, so no voter can speak for another. If the entries are late, it
//! rejects the request, and the primary sends them directly.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use sustain_proto::{NodeId, Term, bounded};

use super::messages::{MessageError, Request, decode, encode};
use crate::entry::{Entry, Hash};
use crate::limits::{
    BATCH_ENTRIES_MAX, CARRIER_REST_MS, CARRIER_REST_MS_MAX, INBOX_BYTES_MAX, INBOX_MS, LEVEL_BYTES_MIN,
    LEVEL_MS, NARROW_DELAY_MS, NARROW_MS, PASS_MARGIN_MS, PASSED_BYTES_MAX, ROUTED_BYTES_MIN, VOTERS_MAX,
    WIDE_PASS_MARGIN_MS,
};

/// The first bytes of the messages of wire version 6. That of a [`Request`] is the number of its variant.
const PASS_TAG: u8 = 64;
const NAMED_TAG: u8 = 65;

/// Entries on their way along a route. The message has no reply.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pass {
    /// The voters that have yet to get them, in order.
    #[serde(deserialize_with = "bounded::list::<_, _, VOTERS_MAX>")]
    route: Vec<NodeId>,
    #[serde(deserialize_with = "bounded::list::<_, _, BATCH_ENTRIES_MAX>")]
    entries: Vec<Entry>,
}

impl Pass {
    /// Removes the next voter from the route, and returns it. An oversized message goes no further.
    pub fn next_hop(&mut self) -> Option<NodeId> {
        (!self.route.is_empty() && weight(&self.entries) <= PASSED_BYTES_MAX).then(|| self.route.remove(0))
    }
}

/// A [`Request::Append`] whose entries arrive along the route.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedAppend {
    term: Term,
    committed: u64,
    #[serde(deserialize_with = "bounded::list::<_, _, BATCH_ENTRIES_MAX>")]
    hashes: Vec<Hash>,
    /// How long the voter waits for them.
    pub wait_ms: u16,
}

impl NamedAppend {
    /// The request that takes its place when the entries are late. A replica rejects it.
    #[must_use]
    pub const fn expired(&self) -> Request {
        Request::Append { term: self.term, committed: self.committed, entries: Vec::new() }
    }
}

/// A message on a stream to a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ToReplica {
    /// A request of any wire version.
    Request(Request),
    /// See [`Pass`].
    Pass(Pass),
    /// See [`NamedAppend`].
    Named(NamedAppend),
}

impl ToReplica {
    /// Encodes the message after its length.
    ///
    /// # Errors
    /// If it is too long.
    pub fn encode(&self) -> Result<Vec<u8>, MessageError> {
        match self {
            Self::Request(request) => encode(request),
            Self::Pass(pass) => encode(&(PASS_TAG, pass)),
            Self::Named(named) => encode(&(NAMED_TAG, named)),
        }
    }

    /// Decodes the bytes that follow a message's length.
    ///
    /// # Errors
    /// If they are not exactly one message.
    pub fn decode(body: &[u8]) -> Result<Self, MessageError> {
        match body {
            [PASS_TAG, rest @ ..] => decode(rest).map(Self::Pass),
            [NAMED_TAG, rest @ ..] => decode(rest).map(Self::Named),
            _ => decode(body).map(Self::Request),
        }
    }
}

fn weight(entries: &[Entry]) -> usize {
    entries.iter().map(Entry::weight).sum()
}

/// The entries that were passed to a node, of all services, until their primaries name them.
#[derive(Debug, Default)]
pub struct Inbox {
    /// Each has the time of its arrival. The oldest is first.
    entries: VecDeque<(u64, Entry)>,
    bytes: usize,
}

impl Inbox {
    /// Keeps the entries of a message, and drops old ones that no primary has named.
    pub fn put(&mut self, now_ms: u64, pass: &Pass) {
        self.entries.extend(pass.entries.iter().map(|entry| (now_ms, entry.clone())));
        self.bytes += weight(&pass.entries);
        while let Some((at_ms, oldest)) = self.entries.front() {
            if self.bytes <= INBOX_BYTES_MAX && now_ms < at_ms + INBOX_MS {
                break;
            }
            self.bytes -= oldest.weight();
            self.entries.pop_front();
        }
    }

    /// Takes the named entries as a request, if all of them have arrived.
    pub fn take(&mut self, named: &NamedAppend) -> Option<Request> {
        let mut arrived = self.entries.iter().enumerate();
        let find = |hash: &Hash| Some(arrived.find(|(_, (_, entry))| entry.hash() == *hash)?.0);
        let places = named.hashes.iter().map(find).collect::<Option<Vec<usize>>>()?;
        let take = |(taken, place): (usize, usize)| Some(self.entries.remove(place - taken)?.1);
        let entries: Vec<Entry> = places.into_iter().enumerate().filter_map(take).collect();
        self.bytes -= weight(&entries);
        Some(Request::Append { term: named.term, committed: named.committed, entries })
    }
}

/// The time for which a voter is not the first of a route.
#[derive(Debug, Clone, Copy)]
struct Rest {
    until_ms: u64,
    length_ms: u64,
}

/// What the commit of one entry shows about the links.
#[derive(Debug, Clone, Copy, Default)]
pub struct RouteSample {
    /// How long the entry has waited for its commit.
    pub delay_ms: u64,
    /// Its size.
    pub bytes: u64,
    /// The quorum commits so much in that time that the delay comes from bulk data, and not from a narrow uplink.
    pub is_wide: bool,
    /// See [`Leader::are_voters_level`](crate::Leader::are_voters_level).
    pub are_voters_level: bool,
}

/// The uncommitted entries.
#[derive(Debug, Clone, Copy, Default)]
pub struct RouteLoad {
    /// Their size.
    pub bytes: u64,
    /// The time that they need from one node to the next.
    pub hop_ms: u64,
}

/// A primary's route.
#[derive(Debug, Default)]
pub struct Route {
    /// It is empty while all entries are sent directly.
    voters: Vec<NodeId>,
    /// The entries after the first of these indexes, up to the second, were passed to all of those voters.
    begun: u64,
    passed: u64,
    rests: BTreeMap<NodeId, Rest>,
    /// The voter whose uplink has other work, and until when.
    spared: Option<(NodeId, u64)>,
    /// Eight times the moving average of the commits' delay.
    delays_ms: u64,
    narrow_until_ms: u64,
    /// As of the last commit.
    is_wide: bool,
    /// As of the last choice.
    is_narrow: bool,
    /// The bulk data that all voters have received directly and equally fast. A voter with a slower link would limit
    /// the rate as the first of a route.
    level_bytes: u64,
    level_until_ms: u64,
}

impl Route {
    /// Records the commit of an entry.
    pub const fn committed(&mut self, now_ms: u64, sample: RouteSample) {
        self.is_wide = sample.is_wide;
        let delay_ms = if sample.is_wide { 0 } else { sample.delay_ms };
        self.delays_ms = self.delays_ms - self.delays_ms / 8 + delay_ms;
        if self.delays_ms >= 8 * NARROW_DELAY_MS {
            self.narrow_until_ms = now_ms + NARROW_MS;
        }
        if sample.bytes < ROUTED_BYTES_MIN {
            return;
        }
        self.level_until_ms = now_ms + LEVEL_MS;
        // On a route, the later voters always lag.
        if self.voters.is_empty() {
            self.level_bytes = if sample.are_voters_level { self.level_bytes + sample.bytes } else { 0 };
        }
    }

    /// Whether commits were slow at the last choice, although they carried little.
    #[must_use]
    pub const fn is_narrow(&self) -> bool {
        self.is_narrow
    }

    /// Chooses the route for the entries after `last_index`. `voters` are the other voters that keep up, nearest first.
    pub fn choose(&mut self, now_ms: u64, mut voters: Vec<NodeId>, last_index: u64) {
        self.rests.retain(|_, rest| now_ms < rest.until_ms + CARRIER_REST_MS_MAX);
        let is_resting = |node: &NodeId| self.rests.get(node).is_some_and(|rest| now_ms < rest.until_ms);
        let is_spared = |node: &NodeId| {
            self.spared.is_some_and(|(spared, until_ms)| spared == *node && now_ms < until_ms)
        };
        voters.sort_by_key(|node| (is_resting(node), is_spared(node)));
        let is_slow = self.delays_ms >= 8 * NARROW_DELAY_MS || now_ms < self.narrow_until_ms;
        self.is_narrow = is_slow && !self.is_wide;
        if now_ms >= self.level_until_ms || voters.len() < 2 {
            self.level_bytes = 0;
        }
        let is_useful = self.is_narrow || self.level_bytes >= LEVEL_BYTES_MIN;
        if !is_useful || voters.len() < 2 || is_resting(&voters[0]) {
            voters.clear();
        }
        let has_other_voters =
            voters.len() != self.voters.len() || voters.iter().any(|node| !self.voters.contains(node));
        let relieves = voters.last().is_some_and(is_spared) && voters.last() != self.voters.last();
        if has_other_voters || relieves {
            self.voters = voters;
            self.begun = last_index;
            self.passed = last_index;
        }
    }

    /// Makes a voter the last of the route for a while, because its uplink carries an upload.
    pub const fn spare(&mut self, now_ms: u64, node: NodeId) {
        self.spared = Some((node, now_ms + CARRIER_REST_MS));
    }

    /// Ends the route if one of its voters has rejected entries, and lets its first voter rest.
    pub fn rejected(&mut self, now_ms: u64, node: NodeId) {
        if self.voters.contains(&node) {
            let doubled = |rest: &Rest| (2 * rest.length_ms).min(CARRIER_REST_MS_MAX);
            let length_ms = self.rests.get(&self.voters[0]).map_or(CARRIER_REST_MS, doubled);
            self.rests.insert(self.voters[0], Rest { until_ms: now_ms + length_ms, length_ms });
            self.voters.clear();
            self.level_bytes = 0;
        }
    }

    /// Returns the message that carries a request to a voter, and the entries that must start along the route for it.
    pub fn send(&mut self, node: NodeId, request: Request, load: RouteLoad) -> (ToReplica, Option<Pass>) {
        let Request::Append { term, committed, entries } = &request else {
            return (ToReplica::Request(request), None);
        };
        let is_routed = entries.first().is_some_and(|first| first.position().index > self.begun);
        if !is_routed || !self.voters.contains(&node) {
            return (ToReplica::Request(request), None);
        }
        let new = &entries[entries.partition_point(|entry| entry.position().index <= self.passed)..];
        self.passed = new.last().map_or(self.passed, |last| last.position().index);
        let is_small = !self.is_narrow && load.bytes < ROUTED_BYTES_MIN && !new.is_empty();
        if is_small || weight(new) > PASSED_BYTES_MAX {
            self.begun = self.passed;
            return (ToReplica::Request(request), None);
        }
        let margin_ms = if self.is_narrow { PASS_MARGIN_MS } else { WIDE_PASS_MARGIN_MS };
        let wait_ms = margin_ms.saturating_add(load.hop_ms.saturating_mul(self.voters.len() as u64));
        let named = NamedAppend {
            term: *term,
            committed: *committed,
            hashes: entries.iter().map(Entry::hash).collect(),
            wait_ms: wait_ms.min(INBOX_MS) as u16,
        };
        let pass = (!new.is_empty()).then(|| Pass { route: self.voters.clone(), entries: new.to_vec() });
        (ToReplica::Named(named), pass)
    }
}
