//! Quorum for services that must never have two primaries. They are booted, restored and served only where a majority
//! of the members is reachable, which holds on at most one side of a partition.
//!
//! Partitions come and go, and do not always have two clean sides. Each time that a primary regains a majority, it
//! therefore has a majority confirm that they know of no greater term. Any two majorities share a node, and no
//! takeover can have happened without that node's knowledge.

use sustain_proto::{NodeId, Term};

use crate::machine::Machine;
use crate::state::Leadership;
use crate::{Effect, Role, Timing};

impl Machine {
    /// Whether this node and `others` more form a majority of the members.
    pub(crate) fn is_majority(&self, others: usize) -> bool {
        2 * (others + 1) > self.config.peers.len() + 1
    }

    /// Whether this node needs a majority to become or to remain the primary. A takeover needs one to recover a log.
    pub(crate) fn needs_majority(&self) -> bool {
        self.config.quorum || (self.has_log() && self.role() != Role::Server)
    }

    /// Whether enough nodes are reachable for this side to have a primary.
    #[must_use]
    pub fn reaches_enough(&self) -> bool {
        !self.needs_majority() || self.is_majority(self.reachable.len())
    }

    /// Whether this node is a primary that may serve clients.
    #[must_use]
    pub fn serves(&self) -> bool {
        self.role() == Role::Server && self.reaches_enough() && self.is_acknowledged()
    }

    fn is_acknowledged(&self) -> bool {
        !self.config.quorum || self.is_majority(self.acknowledged.len())
    }

    /// Records that a peer knows of no greater term than `term`.
    pub(crate) fn acknowledge(&mut self, from: NodeId, term: Term) {
        if self.state.leading_term() == Some(term) && self.config.peers.contains(&from) {
            self.acknowledged.insert(from);
        }
    }

    /// Drops the acknowledgements that a change of reachability or membership invalidates.
    pub(crate) fn prune_acknowledgements(&mut self) {
        self.acknowledged.retain(|node| self.config.peers.contains(node));
        if !self.reaches_enough() {
            self.acknowledged.clear();
        }
    }

    /// Repeats the claim until a majority has confirmed that there is no greater term.
    pub(crate) fn request_acknowledgements(&mut self, leadership: &Leadership) {
        if self.role() == Role::Server && self.reaches_enough() && !self.is_acknowledged() {
            self.effects.push(Effect::Claim { term: leadership.term, origin: leadership.origin });
        }
    }
}

impl Timing {
    /// Adapts the timing to a service that must not have two primaries. An isolated primary detects the loss of its
    /// majority within `noticed_ms`, and none of its heartbeats may count as stale before then. Any two majorities
    /// share a node; if that node answered the primary within this time, it also heard it, and vetoes the election.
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
    use crate::tests::sim::cluster::{Cluster, NODES};

    #[test]
    fn heartbeats_stay_fresh_until_an_isolated_primary_notices() {
        let (default, timing) = (Timing::default(), Timing::default().for_one_server(2_000));
        assert_eq!(timing.fresh_ms, 2_000);
        assert_eq!(timing.suspect_ms - timing.fresh_ms, default.suspect_ms - default.fresh_ms);
        assert_eq!(default.for_one_server(100), default);
    }

    /// The primary is on the minority side, and stops serving before the majority's primary starts.
    #[test]
    fn only_the_majority_side_of_a_partition_serves() {
        for seed in 0..100 {
            let mut cluster = Cluster::with_quorum(seed);
            cluster.run(8_000 + 10 * seed);
            cluster.partition([0, 0, 1, 1, 1]);
            cluster.run(8_000);
            assert_eq!(cluster.primaries(), BTreeSet::from([0, 2]), "seed {seed}");
            assert_eq!(cluster.serving(), [2], "seed {seed}");
            cluster.partition([0; NODES]);
            cluster.run(5_000);
            assert_eq!(cluster.serving(), [cluster.only_primary()], "seed {seed}");
        }
    }

    /// Two of five nodes never serve. The service resumes when a third returns or the others are removed.
    #[test]
    fn a_minority_never_takes_over() {
        let mut cluster = Cluster::with_quorum(3);
        cluster.run(8_000);
        (0..3).for_each(|node| cluster.kill(node));
        cluster.run(10 * Timing::default().lonely_ms);
        assert_eq!(cluster.primaries(), BTreeSet::new());
        cluster.start(2);
        cluster.run(10_000);
        assert_eq!(cluster.serving(), [cluster.only_primary()]);
    }

    #[test]
    fn two_primaries_never_serve_at_once() {
        check_single_primary(60);
    }

    #[test]
    #[ignore = "long; make test-long runs it"]
    fn long_two_primaries_never_serve_at_once() {
        check_single_primary(300);
    }

    /// The simulator also checks for a second primary at every event.
    fn check_single_primary(seeds: u64) {
        for seed in 0..seeds {
            let mut cluster = Cluster::with_quorum(seed);
            cluster.loss = 0.02;
            cluster.run(6_000);
            cluster.inject_faults(12, 2, 4_000);
            cluster.run(15_000);
            assert_eq!(cluster.serving(), [cluster.only_primary()], "seed {seed}");
            assert_eq!(cluster.boots, 1, "seed {seed}");
        }
    }
}
