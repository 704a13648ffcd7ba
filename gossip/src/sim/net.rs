//! Logic: the simulated network, with latency, bandwidth, loss and partitions.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt;
use rand::rngs::StdRng;

use super::NodeNumber;

/// The properties of every link.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Link {
    /// The minimum one-way latency.
    pub delay_ms: u64,
    /// The maximum additional latency. It is drawn per message, so messages can be reordered.
    pub jitter_ms: u64,
    /// The fraction of messages that are lost.
    pub loss: f64,
    /// The fraction of messages that are duplicated.
    pub duplicated: f64,
    /// The fraction of transfers that break off.
    pub broken: f64,
    /// Each node's upload and download rate.
    pub bytes_per_s: u64,
}

/// The network's partitions, and the time until which each node's link is busy.
#[derive(Debug, Clone)]
pub(super) struct Net {
    pub(super) link: Link,
    /// Nodes that are partitioned from all others.
    pub(super) island: BTreeSet<NodeNumber>,
    pub(super) one_way: BTreeSet<(NodeNumber, NodeNumber)>,
    sends_ms: BTreeMap<NodeNumber, u64>,
    receives_ms: BTreeMap<NodeNumber, u64>,
}

impl Net {
    pub(super) fn new(link: Link) -> Self {
        Self {
            link,
            island: BTreeSet::new(),
            one_way: BTreeSet::new(),
            sends_ms: BTreeMap::new(),
            receives_ms: BTreeMap::new(),
        }
    }

    /// Whether traffic from `from` to `to` is blocked.
    pub(super) fn is_blocked(&self, from: NodeNumber, to: NodeNumber) -> bool {
        self.island.contains(&from) != self.island.contains(&to) || self.one_way.contains(&(from, to))
    }

    pub(super) fn is_connected(&self) -> bool {
        self.island.is_empty() && self.one_way.is_empty()
    }

    fn delay_ms(&self, random: &mut StdRng) -> u64 {
        self.link.delay_ms + random.random_range(0..=self.link.jitter_ms)
    }

    /// The delivery delays of a message: none, one or two.
    pub(super) fn message_ms(
        &self,
        random: &mut StdRng,
        from: NodeNumber,
        to: NodeNumber,
    ) -> impl Iterator<Item = u64> + use<> {
        let is_lost = self.is_blocked(from, to) || random.random_bool(self.link.loss);
        let is_double = !is_lost && random.random_bool(self.link.duplicated);
        let first = (!is_lost).then(|| self.delay_ms(random));
        let second = is_double.then(|| self.delay_ms(random));
        first.into_iter().chain(second)
    }

    /// The times at which a transfer that starts now is completely sent and completely received.
    pub(super) fn transfer_ms(
        &mut self,
        random: &mut StdRng,
        now_ms: u64,
        (from, to): (NodeNumber, NodeNumber),
        bytes: u64,
    ) -> (u64, u64) {
        let takes_ms = (bytes * 1_000 / self.link.bytes_per_s.max(1)).max(1);
        let sent = self.sends_ms.get(&from).copied().unwrap_or(0).max(now_ms) + takes_ms;
        self.sends_ms.insert(from, sent);
        let begins = self.receives_ms.get(&to).copied().unwrap_or(0).max(sent - takes_ms);
        let received = (begins + takes_ms).max(sent);
        self.receives_ms.insert(to, received);
        (sent, received + self.delay_ms(random))
    }
}
