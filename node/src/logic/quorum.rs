//! Services that must not be served by two servers at a time (P31, P32): they are begun, restored and served only where
//! more than half of all members can be reached. At most one side of a cut has so many.
//!
//! Cuts come and go, and are not always between two sides. So a server also has a majority say that it knows of no
//! greater term, each time that it reaches one again: of any two majorities a node is in both, and no one has taken
//! over without that node's knowledge.

use sustain_proto::{NodeId, Term};

use super::machine::Machine;
use super::state::Reign;
use super::{Action, Role, Timing};

impl Machine {
    /// Whether this node and so many others are more than half of all members.
    pub(super) fn is_majority(&self, others: usize) -> bool {
        2 * (others + 1) > self.config.peers.len() + 1
    }

    /// Whether there may be a server on this node's side, as far as that depends on how many nodes can be reached.
    #[must_use]
    pub fn reaches_enough(&self) -> bool {
        !self.config.quorum || self.is_majority(self.reachable.len())
    }

    /// Whether this node is a server whose clients may be served.
    #[must_use]
    pub fn serves(&self) -> bool {
        self.role() == Role::Server && self.reaches_enough() && self.is_acknowledged()
    }

    fn is_acknowledged(&self) -> bool {
        !self.config.quorum || self.is_majority(self.acknowledged.len())
    }

    /// Another node knows of no greater term than this one.
    pub(super) fn acknowledge(&mut self, from: NodeId, term: Term) {
        if self.state.reign().is_some_and(|reign| reign.term == term) && self.config.peers.contains(&from) {
            self.acknowledged.insert(from);
        }
    }

    /// Who can be reached, or who is a member, has changed.
    pub(super) fn doubt(&mut self) {
        self.acknowledged.retain(|node| self.config.peers.contains(node));
        if !self.reaches_enough() {
            self.acknowledged.clear();
        }
    }

    /// Asks the others whether they know of a greater term, if a majority has not said so.
    pub(super) fn ask_for_greater(&mut self, reign: &Reign) {
        if self.role() == Role::Server && self.reaches_enough() && !self.is_acknowledged() {
            self.actions.push(Action::Claim { term: reign.term, origin: reign.origin });
        }
    }
}

impl Timing {
    /// As a service needs it that must not have two servers. A server that is cut off sees that it reaches too few
    /// nodes within `noticed_ms`. Until then no heartbeat of its may count as old: of any two majorities a node is in
    /// both, and if that one has answered the server within this time, it has heard it, too, and objects.
    #[must_use]
    pub fn for_one_server(self, noticed_ms: u64) -> Self {
        let later_ms = noticed_ms.saturating_sub(self.fresh_ms);
        Self { fresh_ms: self.fresh_ms + later_ms, suspect_ms: self.suspect_ms + later_ms, ..self }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::logic::tests::sim::cluster::{Cluster, NODES};

    #[test]
    fn no_heartbeat_is_old_before_a_server_has_noticed_that_it_is_cut_off() {
        let (usual, timing) = (Timing::default(), Timing::default().for_one_server(2_000));
        assert_eq!(timing.fresh_ms, 2_000);
        assert_eq!(timing.suspect_ms - timing.fresh_ms, usual.suspect_ms - usual.fresh_ms);
        assert_eq!(usual.for_one_server(100), usual);
    }

    /// The server is on the smaller side: it serves no more before the other side has one that does.
    #[test]
    fn only_the_greater_side_of_a_cut_serves() {
        for seed in 0..100 {
            let mut cluster = Cluster::with_one_server(seed);
            cluster.run(8_000 + 10 * seed);
            cluster.partition([0, 0, 1, 1, 1]);
            cluster.run(8_000);
            assert_eq!(cluster.servers(), BTreeSet::from([0, 2]), "seed {seed}");
            assert_eq!(cluster.serving(), [2], "seed {seed}");
            cluster.partition([0; NODES]);
            cluster.run(5_000);
            assert_eq!(cluster.serving(), [cluster.only_server()], "seed {seed}");
        }
    }

    /// Whatever the time, two of five serve nobody, and go on when a third one is back or the others were removed.
    #[test]
    fn a_minority_takes_nothing_over_however_long_it_waits() {
        let mut cluster = Cluster::with_one_server(3);
        cluster.run(8_000);
        (0..3).for_each(|node| cluster.kill(node));
        cluster.run(10 * Timing::default().lonely_ms);
        assert_eq!(cluster.servers(), BTreeSet::new());
        cluster.start(2);
        cluster.run(10_000);
        assert_eq!(cluster.serving(), [cluster.only_server()]);
    }

    /// At every moment, whatever happens.
    #[test]
    fn two_servers_never_serve_at_once() {
        for seed in 0..300 {
            let mut cluster = Cluster::with_one_server(seed);
            cluster.loss = 0.02;
            cluster.run(6_000);
            cluster.suffer(12, 2, 4_000);
            cluster.run(15_000);
            assert_eq!(cluster.serving(), [cluster.only_server()], "seed {seed}");
            assert_eq!(cluster.boots, 1, "seed {seed}");
        }
    }
}
