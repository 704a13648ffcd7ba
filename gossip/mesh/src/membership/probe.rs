//! Logic: direct probes, which decide whether a peer is reachable.
//!
//! ```text
//!                a probe is answered
//!      ┌──────────────────────────────────┐
//!      │                                  ▼
//! unreachable                         reachable
//!      ▲                                  │
//!      └──────────────────────────────────┘
//!   the timeout expires, or the peer announces its shutdown
//! ```
//!
//! All peers are probed at the same interval, in both states.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use sustain_proto::NodeId;

/// Maximum outstanding probes per peer. The default interval and timeout allow six.
const PROBES_AWAITED_MAX: usize = 16;

/// An action for the driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProbeAction {
    /// Send a probe with this nonce.
    Probe { peer: NodeId, nonce: u64 },
    /// Report the peer as unreachable.
    Unreachable { peer: NodeId },
}

/// The probe state of one peer.
#[derive(Debug, Clone)]
pub(crate) struct PeerState {
    /// Whether the peer answers probes.
    pub(crate) reachable: bool,
    /// The time at which `reachable` last changed.
    pub(crate) since_ms: u64,
    /// Round-trip time of the last answered probe.
    pub(crate) rtt_ms: Option<u64>,
    replied_ms: u64,
    probe_ms: u64,
    awaited: VecDeque<(u64, u64)>,
}

/// The probe state of all peers.
#[derive(Debug)]
pub(crate) struct ProbeTable {
    interval_ms: u64,
    timeout_ms: u64,
    ticked_ms: u64,
    nonce: u64,
    peers: BTreeMap<NodeId, PeerState>,
}

impl ProbeTable {
    /// Creates a table in which every peer is unreachable. The first probes are spread over one interval. `nonce`
    /// must be random, so that late replies to an earlier process are ignored.
    pub(crate) fn new(
        interval_ms: u64,
        timeout_ms: u64,
        now_ms: u64,
        nonce: u64,
        peers: impl IntoIterator<Item = NodeId>,
    ) -> Self {
        let ids: Vec<NodeId> = peers.into_iter().collect();
        let count = ids.len().max(1) as u64;
        let states = ids
            .into_iter()
            .zip(0_u64..)
            .map(|(id, position)| (id, PeerState::new(now_ms, now_ms + interval_ms * position / count)));
        Self { interval_ms, timeout_ms, ticked_ms: now_ms, nonce, peers: states.collect() }
    }

    /// Replaces the set of peers. Returns the removed peers that were reachable.
    pub(crate) fn set_peers(&mut self, peers: &BTreeSet<NodeId>, now_ms: u64) -> Vec<NodeId> {
        for peer in peers {
            self.peers.entry(*peer).or_insert_with(|| PeerState::new(now_ms, now_ms));
        }
        let gone = self.peers.iter().filter(|(peer, state)| state.reachable && !peers.contains(*peer));
        let gone = gone.map(|(peer, _)| *peer).collect();
        self.peers.retain(|peer, _| peers.contains(peer));
        gone
    }

    /// Returns the actions that are due.
    pub(crate) fn tick(&mut self, now_ms: u64) -> Vec<ProbeAction> {
        // If this node itself stalled, it may have missed replies, so it restarts every timeout.
        let stalled = now_ms.saturating_sub(self.ticked_ms) > self.interval_ms + self.timeout_ms / 2;
        self.ticked_ms = now_ms;
        let mut actions = Vec::new();
        for (peer, state) in &mut self.peers {
            if stalled {
                state.replied_ms = now_ms;
            }
            if state.reachable && now_ms.saturating_sub(state.replied_ms) > self.timeout_ms {
                state.change(false, now_ms);
                actions.push(ProbeAction::Unreachable { peer: *peer });
            }
            if state.probe_ms <= now_ms {
                self.nonce = self.nonce.wrapping_add(1);
                if state.awaited.len() == PROBES_AWAITED_MAX {
                    state.awaited.pop_front();
                }
                state.awaited.push_back((self.nonce, now_ms));
                // Keep to the schedule if possible. After a stall, one probe replaces all that were missed.
                state.probe_ms = (state.probe_ms + self.interval_ms).max(now_ms + self.interval_ms / 2 + 1);
                actions.push(ProbeAction::Probe { peer: *peer, nonce: self.nonce });
            }
        }
        actions
    }

    /// The time at which `tick` must be called next.
    pub(crate) fn wake_ms(&self) -> u64 {
        let next = self.peers.values().map(|state| state.probe_ms).min();
        next.unwrap_or(self.ticked_ms + self.interval_ms)
    }

    /// Records a reply. Returns true if the peer became reachable. Ignores a nonce that was not sent to this peer.
    pub(crate) fn answered(&mut self, peer: NodeId, nonce: u64, now_ms: u64) -> bool {
        let Some(state) = self.peers.get_mut(&peer) else {
            return false;
        };
        let Some(position) = state.awaited.iter().position(|(sent, _)| *sent == nonce) else {
            return false;
        };
        let sent_ms = state.awaited[position].1;
        state.awaited.drain(..=position);
        state.rtt_ms = Some(now_ms.saturating_sub(sent_ms));
        state.replied_ms = now_ms;
        if state.reachable {
            return false;
        }
        state.change(true, now_ms);
        true
    }

    /// Records that a peer is shutting down. Returns true if it was reachable.
    pub(crate) fn left(&mut self, peer: NodeId, now_ms: u64) -> bool {
        let Some(state) = self.peers.get_mut(&peer).filter(|state| state.reachable) else {
            return false;
        };
        // Replies still in flight were sent before the shutdown.
        state.awaited.clear();
        state.change(false, now_ms);
        true
    }

    /// The state of a peer.
    pub(crate) fn peer(&self, peer: &NodeId) -> Option<&PeerState> {
        self.peers.get(peer)
    }
}

impl PeerState {
    /// An unreachable peer whose first probe is due at `probe_ms`.
    fn new(now_ms: u64, probe_ms: u64) -> Self {
        let awaited = VecDeque::new();
        Self { reachable: false, since_ms: now_ms, rtt_ms: None, replied_ms: now_ms, probe_ms, awaited }
    }

    fn change(&mut self, reachable: bool, now_ms: u64) {
        self.reachable = reachable;
        self.since_ms = now_ms;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn probes(actions: &[ProbeAction]) -> Vec<(NodeId, u64)> {
        let probe = |action: &ProbeAction| match action {
            ProbeAction::Probe { peer, nonce } => Some((*peer, *nonce)),
            ProbeAction::Unreachable { .. } => None,
        };
        actions.iter().filter_map(probe).collect()
    }

    fn lost(actions: &[ProbeAction]) -> Vec<NodeId> {
        let lost = |action: &ProbeAction| match action {
            ProbeAction::Unreachable { peer } => Some(*peer),
            ProbeAction::Probe { .. } => None,
        };
        actions.iter().filter_map(lost).collect()
    }

    #[test]
    fn replies_and_timeouts_change_reachability_and_probing_continues() {
        let mut table = ProbeTable::new(100, 300, 0, 7, [node(1)]);
        let sent = probes(&table.tick(0));
        assert_eq!(sent.len(), 1);
        assert!(!table.answered(node(1), sent[0].1 + 1, 5), "a nonce that was never sent");
        assert!(!table.answered(node(2), sent[0].1, 5), "an unknown peer");
        assert!(table.answered(node(1), sent[0].1, 5));
        assert!(!table.answered(node(1), sent[0].1, 6), "a duplicate reply");
        assert_eq!(table.peer(&node(1)).unwrap().rtt_ms, Some(5));
        let mut lost_ms = None;
        for now_ms in (10..2_000).step_by(10) {
            let actions = table.tick(now_ms);
            if !lost(&actions).is_empty() {
                assert_eq!(lost_ms.replace(now_ms), None, "the loss is reported once");
            }
        }
        assert_eq!(lost_ms, Some(310));
        let late = (2_000..2_200).step_by(10).flat_map(|now_ms| probes(&table.tick(now_ms))).last().unwrap();
        assert!(table.answered(node(1), late.1, 2_200), "an unreachable peer is still probed");
    }

    #[test]
    fn a_departing_peer_is_unreachable_at_once_and_late_replies_are_ignored() {
        let mut table = ProbeTable::new(100, 300, 0, 7, [node(1)]);
        let first = probes(&table.tick(0))[0];
        assert!(!table.left(node(1), 1), "the peer was never reachable");
        assert!(table.answered(node(1), first.1, 1));
        let second = probes(&table.tick(100))[0];
        assert!(table.left(node(1), 101));
        assert!(!table.left(node(1), 102));
        assert!(!table.answered(node(1), second.1, 103));
    }

    #[test]
    fn a_local_stall_marks_no_peer_unreachable() {
        let mut table = ProbeTable::new(100, 300, 0, 7, [node(1), node(2)]);
        for sent in (0..100).step_by(10).flat_map(|now_ms| probes(&table.tick(now_ms))).collect::<Vec<_>>() {
            assert!(table.answered(sent.0, sent.1, 100));
        }
        assert_eq!(lost(&table.tick(60_000)), []);
        for now_ms in (60_050..=60_300).step_by(50) {
            assert_eq!(lost(&table.tick(now_ms)), []);
        }
        assert_eq!(lost(&table.tick(60_301)), [node(1), node(2)], "silence after the stall counts");
    }

    #[test]
    fn peers_can_be_added_and_removed() {
        let mut table = ProbeTable::new(100, 300, 0, 7, [node(1), node(2)]);
        for sent in (0..100).step_by(10).flat_map(|now_ms| probes(&table.tick(now_ms))).collect::<Vec<_>>() {
            table.answered(sent.0, sent.1, 100);
        }
        assert_eq!(table.set_peers(&BTreeSet::from([node(2), node(3)]), 100), [node(1)]);
        assert!(table.peer(&node(1)).is_none());
        let sent: Vec<NodeId> =
            (100..200).step_by(10).flat_map(|now_ms| probes(&table.tick(now_ms))).map(|it| it.0).collect();
        assert!(sent.contains(&node(3)) && !sent.contains(&node(1)), "{sent:?}");
        assert_eq!(table.set_peers(&BTreeSet::from([node(2)]), 200), [], "the peer was never reachable");
    }

    #[test]
    fn first_probes_are_spread_over_an_interval() {
        let mut table = ProbeTable::new(100, 300, 0, 7, (0..10).map(node));
        for now_ms in (0..100).step_by(10) {
            assert_eq!(probes(&table.tick(now_ms)).len(), 1);
        }
    }

    proptest! {
        /// For any sequence of replies and delays, reported changes alternate and agree with the table.
        #[test]
        fn changes_alternate(steps in prop::collection::vec((0_u8..3, 0_u64..400, any::<bool>()), 1..200)) {
            let mut table = ProbeTable::new(100, 300, 0, 7, (0..3).map(node));
            let mut reachable = BTreeMap::from([(node(0), false), (node(1), false), (node(2), false)]);
            let mut now_ms = 0;
            for (peer, pause_ms, answers) in steps {
                now_ms += pause_ms;
                let actions = table.tick(now_ms);
                for peer in lost(&actions) {
                    prop_assert_eq!(reachable.insert(peer, false), Some(true));
                }
                for (to, nonce) in probes(&actions) {
                    if to == node(peer) && answers && table.answered(to, nonce, now_ms) {
                        prop_assert_eq!(reachable.insert(to, true), Some(false));
                    }
                }
                for (peer, reachable) in &reachable {
                    let state = table.peer(peer).unwrap();
                    prop_assert_eq!(state.reachable, *reachable);
                    prop_assert!(state.awaited.len() <= PROBES_AWAITED_MAX);
                }
                prop_assert!(table.wake_ms() > now_ms);
            }
        }
    }
}
