//! Logic: how long clients go without a reply.
//!
//! A client's *gap* runs from a reply, or from the end of its own pause, to its next reply. It includes errors and new
//! connections. The clients of a node that is away are not judged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::connections::ClientId;
use super::ledger::Protocol;

/// One wait of a client. Gaps are ordered by their length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Gap {
    pub(super) length: Duration,
    pub(super) ended: Instant,
}

impl Gap {
    fn between(began: Instant, ended: Instant) -> Self {
        Self { length: ended.saturating_duration_since(began), ended }
    }
}

#[derive(Default)]
pub(super) struct Gaps {
    /// When each client's current gap began.
    began: BTreeMap<ClientId, Instant>,
    away: BTreeSet<u8>,
    /// The longest gap of each client that has ended during the current fault.
    longest: BTreeMap<ClientId, Gap>,
}

impl Gaps {
    /// Records a reply, after which the client pauses for `pause`.
    pub(super) fn replied(&mut self, client: ClientId, now: Instant, pause: Duration) {
        if let Some(began) = self.began.insert(client, now + pause) {
            let gap = Gap::between(began, now);
            let longest = self.longest.entry(client).or_insert(gap);
            *longest = gap.max(*longest);
        }
    }

    pub(super) fn begin_fault(&mut self) {
        self.away.clear();
        self.longest.clear();
    }

    /// Excuses all waiting until now.
    pub(super) fn restart(&mut self, now: Instant) {
        self.longest.clear();
        for began in self.began.values_mut() {
            *began = now.max(*began);
        }
    }

    pub(super) fn set_away(&mut self, nodes: &[u8]) {
        self.away.extend(nodes);
    }

    /// The longest gap of a protocol's clients since the fault began, including those that still last.
    pub(super) fn longest(&self, protocol: Protocol, now: Instant) -> Gap {
        let open = self.began.iter().map(|(client, began)| (*client, Gap::between(*began, now)));
        let all = self.longest.iter().map(|(client, gap)| (*client, *gap)).chain(open);
        let judged = all.filter(|((node, own), _)| *own == protocol && !self.away.contains(node));
        judged.map(|(_, gap)| gap).max().unwrap_or(Gap::between(now, now))
    }
}

#[test]
fn a_gap_counts_while_it_lasts_but_not_during_a_pause_or_at_a_node_that_is_away() {
    let start = Instant::now();
    let second = Duration::from_secs(1);
    let protocol = Protocol::Smtp;
    let mut gaps = Gaps::default();
    gaps.replied((0, protocol), start, 2 * second);
    gaps.replied((1, protocol), start, Duration::ZERO);
    gaps.replied((0, protocol), start + 3 * second, 9 * second);
    assert_eq!(gaps.longest(protocol, start + 4 * second).length, 4 * second);
    gaps.set_away(&[1]);
    assert_eq!(gaps.longest(protocol, start + 4 * second), Gap { length: second, ended: start + 3 * second });
    assert_eq!(gaps.longest(Protocol::Postgres, start + 4 * second).length, Duration::ZERO);
}
