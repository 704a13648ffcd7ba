//! Logic: ranks peers for on-demand fetches.

use std::collections::BTreeMap;

use sustain_proto::NodeId;

#[derive(Debug, Clone, Copy, Default)]
struct Source {
    /// Recent latency, or `None` if the peer has never responded.
    latency_ms: Option<u64>,
    /// Failures since the last success.
    failures: u32,
    lied: bool,
}

/// The history of earlier requests.
#[derive(Debug, Default)]
pub(crate) struct Sources {
    peers: BTreeMap<NodeId, Source>,
}

impl Sources {
    /// Sorts peers by preference: reachable, then not corrupt, then fewest failures, then fastest. Ties keep the
    /// given order. A peer that sent corrupt data is still a last resort, because its other data may be intact and is
    /// verified anyway.
    pub(crate) fn order(&self, mut peers: Vec<NodeId>, is_lost: impl Fn(&NodeId) -> bool) -> Vec<NodeId> {
        let source = |peer: &NodeId| self.peers.get(peer).copied().unwrap_or_default();
        peers.sort_by_key(|peer| {
            let Source { latency_ms, failures, lied } = source(peer);
            (is_lost(peer), lied, failures, latency_ms.is_none(), latency_ms)
        });
        peers
    }

    /// Records a successful fetch.
    pub(crate) fn answered(&mut self, peer: NodeId, took_ms: u64) {
        let source = self.peers.entry(peer).or_default();
        // The newest sample has half the weight, so that a peer that becomes busy soon loses its rank.
        source.latency_ms = Some(source.latency_ms.map_or(took_ms, |before| (before + took_ms) / 2));
        source.failures = 0;
    }

    /// Records that the peer was unreachable, too slow, or lacked the data.
    pub(crate) fn failed(&mut self, peer: NodeId) {
        let source = self.peers.entry(peer).or_default();
        source.failures = source.failures.saturating_add(1);
    }

    /// Records that the peer sent corrupt data.
    pub(crate) fn lied(&mut self, peer: NodeId) {
        self.peers.entry(peer).or_default().lied = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    #[test]
    fn fast_reliable_peers_come_first_and_liars_last() {
        let all: Vec<NodeId> = (0..5).map(node).collect();
        let mut sources = Sources::default();
        let order = |sources: &Sources, lost: Option<u8>| {
            let order = sources.order(all.clone(), |peer| Some(peer.as_bytes()[0]) == lost);
            order.iter().map(|peer| peer.as_bytes()[0]).collect::<Vec<_>>()
        };
        assert_eq!(order(&sources, Some(0)), [1, 2, 3, 4, 0]);
        sources.answered(node(2), 80);
        sources.answered(node(3), 20);
        sources.failed(node(0));
        assert_eq!(order(&sources, None), [3, 2, 1, 4, 0]);
        sources.answered(node(3), 400);
        sources.answered(node(0), 1);
        sources.lied(node(1));
        assert_eq!(
            order(&sources, None),
            [0, 2, 3, 4, 1],
            "the latency is now 210 ms, and the failed peer has recovered"
        );
    }
}
