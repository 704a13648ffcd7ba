//! Tracks the cluster's members and their reachability.

use std::collections::BTreeSet;

use rand::Rng;
use sustain_proto::NodeId;

use super::State;
use super::machine::Machine;

impl Machine {
    pub(crate) fn peer(&mut self, now_ms: u64, node: NodeId, reachable: bool) {
        if !self.config.peers.contains(&node) {
            return;
        }
        if reachable != self.reachable.contains(&node) {
            self.shutdowns.forget(&node);
        }
        if reachable {
            self.reachable.insert(node);
        } else {
            self.reachable.remove(&node);
            self.bound_level();
        }
        self.prune_acknowledgements();
        self.end_startup_delay(now_ms);
    }

    pub fn set_witnesses(&mut self, witnesses: BTreeSet<NodeId>) {
        self.witnesses = witnesses;
    }

    pub fn is_witness(&self, node: &NodeId) -> bool {
        self.witnesses.contains(node)
    }

    /// The number of peers that store snapshots.
    pub fn storing_peers(&self) -> usize {
        self.config.peers.difference(&self.witnesses).count()
    }

    /// The number of reachable peers that store snapshots.
    pub fn reachable_stores(&self) -> usize {
        self.reachable.difference(&self.witnesses).count()
    }

    /// The number of reachable peers that store snapshots, and report no trouble with their disks.
    pub(crate) fn healthy_stores(&self, now_ms: u64) -> usize {
        self.reachable_stores().saturating_sub(self.sick_peers(now_ms))
    }

    /// Ends the startup delay once every node that could know of a primary can be polled.
    fn end_startup_delay(&mut self, now_ms: u64) {
        if self.starting && self.reachable == self.config.peers {
            self.starting = false;
            if let State::Candidate { patient_until_ms } = &mut self.state {
                *patient_until_ms = now_ms;
            }
        }
    }

    /// Updates the members. Removed nodes no longer count towards majorities or the current election.
    pub(crate) fn members(&mut self, now_ms: u64, peers: BTreeSet<NodeId>, random: &mut dyn Rng) {
        self.reachable.retain(|node| peers.contains(node));
        for removed in self.config.peers.difference(&peers) {
            self.shutdowns.forget(removed);
        }
        self.config.peers = peers;
        self.bound_level();
        self.prune_acknowledgements();
        self.end_startup_delay(now_ms);
        let State::Electing { awaited, ballots, .. } = &mut self.state else { return };
        awaited.retain(|node| self.config.peers.contains(node));
        ballots.retain(|node, _| self.config.peers.contains(node));
        if awaited.is_empty() {
            self.count_ballots(now_ms, random);
        }
    }
}
