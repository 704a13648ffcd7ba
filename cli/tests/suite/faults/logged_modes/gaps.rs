//! Logic: how long clients go without a reply.
//!
//! A client's *gap* runs from a reply, or from the end of its own pause, to its next reply. It includes errors and new
//! connections. The clients of a node that is away are not judged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::connections::ClientId;
use super::ledger::Protocol;

#[derive(Default)]
pub(super) struct Gaps {
    /// When each client's current gap began.
    began: BTreeMap<ClientId, Instant>,
    away: BTreeSet<u8>,
    /// The longest gap of each client that has ended during the current fault.
    longest: BTreeMap<ClientId, Duration>,
}

impl Gaps {
    /// Records a reply, after which the client pauses for `pause`.
    pub(super) fn replied(&mut self, client: ClientId, now: Instant, pause: Duration) {
        if let Some(began) = self.began.insert(client, now + pause) {
            let longest = self.longest.entry(client).or_default();
            *longest = now.saturating_duration_since(began).max(*longest);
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
    pub(super) fn longest(&self, protocol: Protocol, now: Instant) -> Duration {
        let open = self.began.iter().map(|(client, began)| (*client, now.saturating_duration_since(*began)));
        let all = self.longest.iter().map(|(client, gap)| (*client, *gap)).chain(open);
        let judged = all.filter(|((node, own), _)| *own == protocol && !self.away.contains(node));
        judged.map(|(_, gap)| gap).max().unwrap_or_default()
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
    assert_eq!(gaps.longest(protocol, start + 4 * second), 4 * second);
    gaps.set_away(&[1]);
    assert_eq!(gaps.longest(protocol, start + 4 * second), second);
    assert_eq!(gaps.longest(Protocol::Postgres, start + 4 * second), Duration::ZERO);
}
