//! Logic: assigns the fragments of a pack to peers, so that all transfers finish at about the same time.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::NodeId;

/// The holders of each fragment.
pub(crate) type Holders = BTreeMap<u8, BTreeSet<NodeId>>;

/// The assumed speed of an unmeasured peer, in bytes per millisecond. A guess, based on a residential uplink.
const RATE_UNKNOWN: f64 = 2_000.0;
/// Consecutive failed transfers after which a peer is no longer used.
const FAILURES_MAX: u32 = 2;

#[derive(Debug, Clone, Default)]
struct Lane {
    /// Bytes requested but not yet received.
    owed: u64,
    /// The estimated speed, in bytes per millisecond.
    rate: Option<f64>,
    failures: u32,
    lied: bool,
}

/// The load, speed and reliability of all peers.
#[derive(Debug, Clone, Default)]
pub(crate) struct Lanes {
    peers: BTreeMap<NodeId, Lane>,
}

impl Lanes {
    fn lane(&mut self, peer: NodeId) -> &mut Lane {
        self.peers.entry(peer).or_default()
    }

    /// Whether a peer may still be used.
    pub(crate) fn is_fit(&self, peer: &NodeId) -> bool {
        self.peers.get(peer).is_none_or(|lane| !lane.lied && lane.failures < FAILURES_MAX)
    }

    /// Records a request for `bytes`.
    pub(crate) fn asked(&mut self, peer: NodeId, bytes: u64) {
        self.lane(peer).owed += bytes;
    }

    /// Records that `bytes` arrived.
    pub(crate) fn received(&mut self, peer: NodeId, bytes: u64) {
        let lane = self.lane(peer);
        lane.owed = lane.owed.saturating_sub(bytes);
        lane.failures = 0;
    }

    /// Records that `bytes` are no longer expected.
    pub(crate) fn released(&mut self, peer: NodeId, bytes: u64) {
        let lane = self.lane(peer);
        lane.owed = lane.owed.saturating_sub(bytes);
    }

    /// Updates the speed estimate with one transfer.
    pub(crate) fn measured(&mut self, peer: NodeId, bytes: u64, took_ms: u64) {
        if bytes > 0 {
            let rate = bytes as f64 / took_ms.max(1) as f64;
            let lane = self.lane(peer);
            // The newest sample has half the weight, so that a peer that becomes busy soon loses its rank.
            lane.rate = Some(lane.rate.map_or(rate, |before| (before + rate) / 2.0));
        }
    }

    pub(crate) fn failed(&mut self, peer: NodeId) {
        self.lane(peer).failures += 1;
    }

    pub(crate) fn lied(&mut self, peer: NodeId) {
        self.lane(peer).lied = true;
    }

    pub(crate) fn liars(&self) -> BTreeSet<NodeId> {
        self.peers.iter().filter(|(_, lane)| lane.lied).map(|(peer, _)| *peer).collect()
    }

    /// The speed of the fastest measured peer, in bytes per millisecond.
    pub(crate) fn fastest(&self) -> Option<f64> {
        self.peers.values().filter_map(|lane| lane.rate).reduce(f64::max)
    }

    /// The estimated milliseconds until a peer would finish `bytes` in addition to its current load.
    pub(crate) fn done_ms(&self, peer: &NodeId, bytes: u64) -> f64 {
        // Assume that an unmeasured peer is as fast as the fastest.
        let unknown = self.fastest().unwrap_or(RATE_UNKNOWN);
        let lane = self.peers.get(peer);
        let owed = lane.map_or(0, |lane| lane.owed);
        (owed + bytes) as f64 / lane.and_then(|lane| lane.rate).unwrap_or(unknown).max(0.001)
    }

    /// Chooses up to `count` fragments of a pack, each with the usable holder that would finish it first. Skips the
    /// fragments for which `without` is true, and the pairs of fragment and peer for which `failed` is true.
    pub(crate) fn choose(
        &self,
        holders: &Holders,
        (count, bytes): (usize, u64),
        without: impl Fn(u8) -> bool,
        failed: impl Fn(u8, &NodeId) -> bool,
    ) -> Vec<(u8, NodeId)> {
        let mut best: Vec<(f64, u8, NodeId)> = Vec::new();
        for (index, peers) in holders.iter().filter(|(index, _)| !without(**index)) {
            let fit = peers.iter().filter(|peer| self.is_fit(peer) && !failed(*index, peer));
            let first = fit.map(|peer| (self.done_ms(peer, bytes), *index, *peer));
            best.extend(first.min_by(|one, other| one.0.total_cmp(&other.0).then(one.2.cmp(&other.2))));
        }
        best.sort_by(|one, other| one.0.total_cmp(&other.0).then(one.1.cmp(&other.1)));
        let mut taken = BTreeSet::new();
        // Prefer distinct peers, because a peer with several fragments would be the bottleneck.
        let (first, second): (Vec<_>, Vec<_>) = best.into_iter().partition(|(.., peer)| taken.insert(*peer));
        first.into_iter().chain(second).take(count).map(|(_, index, peer)| (index, peer)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn holders(list: &[(u8, &[u8])]) -> Holders {
        list.iter().map(|(index, peers)| (*index, peers.iter().map(|peer| node(*peer)).collect())).collect()
    }

    fn chosen(lanes: &Lanes, holders: &Holders, count: usize) -> Vec<(u8, u8)> {
        let chosen = lanes.choose(holders, (count, 1_000), |_| false, |_, _| false);
        chosen.into_iter().map(|(index, peer)| (index, peer.as_bytes()[0])).collect()
    }

    #[test]
    fn fast_idle_peers_are_chosen_and_liars_are_not() {
        let mut lanes = Lanes::default();
        let all = holders(&[(0, &[1]), (1, &[2, 3]), (2, &[4]), (3, &[5])]);
        assert_eq!(chosen(&lanes, &all, 2), [(0, 1), (1, 2)]);
        lanes.asked(node(1), 50_000);
        lanes.measured(node(2), 1_000, 1_000);
        lanes.measured(node(3), 1_000, 1);
        assert_eq!(chosen(&lanes, &all, 3), [(1, 3), (2, 4), (3, 5)]);
        lanes.lied(node(4));
        lanes.failed(node(5));
        lanes.failed(node(5));
        assert_eq!(chosen(&lanes, &all, 3), [(1, 3), (0, 1)], "only two usable holders remain");
        lanes.received(node(5), 1);
        assert_eq!(chosen(&lanes, &all, 9).len(), 3, "the peer has recovered");
    }

    #[test]
    fn a_sole_holder_is_asked_for_all_fragments() {
        let lanes = Lanes::default();
        assert_eq!(chosen(&lanes, &holders(&[(0, &[1]), (1, &[1]), (2, &[1, 2])]), 3).len(), 3);
    }
}
