//! The result of the latest probes, for every layer to read.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use sustain_proto::NodeId;
use tokio::time::Instant;

use crate::limits;

/// The reachability of one peer.
#[derive(Debug, Clone, Copy, Default)]
pub struct PeerView {
    pub reachable: bool,
    pub since_ms: u64,
    pub rtt_ms: Option<u64>,
    /// A moving average of `rtt_ms`, in eighths of a millisecond, and the time of its last sample.
    smoothed: Option<(u64, Instant)>,
}

/// The reachability of all peers. The prober updates it.
#[derive(Debug, Default)]
pub struct Reachability {
    views: Mutex<BTreeMap<NodeId, PeerView>>,
}

impl Reachability {
    /// Adds a peer, initially unreachable.
    pub fn add(&self, peer: NodeId) {
        self.views.lock().entry(peer).or_default();
    }

    /// Forgets a peer.
    pub fn remove(&self, peer: &NodeId) {
        self.views.lock().remove(peer);
    }

    pub fn view(&self, peer: &NodeId) -> PeerView {
        self.views.lock().get(peer).copied().unwrap_or_default()
    }

    pub(crate) fn publish(&self, peer: &NodeId, reachable: bool, since_ms: u64, rtt_ms: Option<u64>) {
        if let Some(view) = self.views.lock().get_mut(peer) {
            let sample_ms = rtt_ms.filter(|_| reachable).map(|rtt_ms| rtt_ms.min(limits::ROUND_TRIP_MS_MAX));
            let average = |ms| view.smoothed.map_or(8 * ms, |(old, _)| old - old.div_ceil(8) + ms);
            let smoothed = sample_ms.map(|ms| (average(ms), Instant::now())).or(view.smoothed);
            *view = PeerView { reachable, since_ms, rtt_ms, smoothed };
        }
    }

    /// The smoothed round-trip time to the most distant peer. One that has just fallen silent still counts, because
    /// its timeouts are running.
    pub fn round_trip(&self) -> Duration {
        let (views, now) = (self.views.lock(), Instant::now());
        let recent = views
            .values()
            .filter_map(|view| view.smoothed)
            .filter(|(_, at)| now < *at + limits::ROUND_TRIP_KEPT);
        Duration::from_millis(recent.map(|(eighths, _)| eighths / 8).max().unwrap_or(0))
    }

    /// Extends a timeout that suits a local network by the time that packets take to travel.
    pub fn extend(&self, timeout: Duration) -> Duration {
        timeout.saturating_add(self.round_trip() * limits::TIMEOUT_ROUND_TRIPS)
    }

    pub fn reachable(&self, peer: &NodeId) -> bool {
        self.view(peer).reachable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_follow_the_most_distant_peer() {
        let (table, [near, far]) = (Reachability::default(), [1, 2].map(|it| NodeId::from_bytes([it; 32])));
        let extended_ms = || table.extend(Duration::from_millis(400)).as_millis();
        for (peer, rtt_ms) in [(near, 1), (far, 200)] {
            table.add(peer);
            table.publish(&peer, true, 0, Some(rtt_ms));
        }
        assert_eq!(extended_ms(), 1_200);
        table.publish(&far, true, 0, Some(60_000));
        assert_eq!(extended_ms(), 1_600, "one late reply counts little");
        table.publish(&far, false, 0, Some(200));
        assert_eq!(extended_ms(), 1_600, "a peer that has just been lost still counts");
        table.remove(&far);
        assert_eq!(extended_ms(), 404);
    }
}
