//! Logic: estimates a cluster's costs and resilience by seeded simulation. Nodes leave and join one at a time, and
//! catastrophes remove a fraction of them at once.
//!
//! Amounts are fractions of a service's retained data. Downloads count in full: a fragment that no node holds is
//! rebuilt from k others, which costs as much as all the data.

use std::collections::BTreeSet;

use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use serde::Serialize;
use sustain_mesh::placement::code::Code;
use sustain_mesh::placement::overlay::{Members, Overlay, asking_rank};
use sustain_proto::{Cut, NodeId};

use crate::capacity::copies_rule::Copies;
use crate::capacity::fragments_rule::Fragments;
use crate::capacity::recovery_model::{self, Holder};

/// The parameters of a study.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Question {
    /// The number of nodes.
    pub nodes: usize,
    /// Neighbours per node.
    pub degree: usize,
    /// Losses that each neighbourhood must survive.
    pub tolerance: usize,
    /// The number of times that one node leaves and another joins.
    pub changes: usize,
    /// The number of catastrophes of each size.
    pub catastrophes: usize,
    /// The random seed.
    pub seed: u64,
}

/// The network links of the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lines {
    /// Each node's upload rate.
    pub upload_bytes_per_second: u64,
    /// Each node's download rate.
    pub download_bytes_per_second: u64,
    /// The mean round-trip time. Each link's is drawn from 0.5 to 1.5 times this.
    pub round_trip_ms: u32,
}

/// A placement rule under study.
pub(crate) trait Rule {
    /// Applies a membership change. Returns the data downloaded to repair all neighbourhoods.
    fn on_membership_change(&mut self, overlay: &Overlay) -> f64;

    /// The number of neighbourhoods that are short.
    fn short(&self, overlay: &Overlay) -> usize;

    /// The fraction of the data stored by the fullest node and by the average node.
    fn stored(&self) -> (f64, f64);

    /// Whether these nodes together can rebuild the data.
    fn can_rebuild(&self, nodes: &BTreeSet<NodeId>) -> bool;
}

/// The costs and resilience of one placement rule.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Answer {
    /// The mean fraction of the data that a node stores.
    pub stored: f64,
    /// The fraction that the fullest node stores.
    pub stored_most: f64,
    /// The mean fraction of the data downloaded when one node leaves and one joins.
    pub moved: f64,
    /// The 95th percentile of that fraction.
    pub moved_p95: f64,
    /// The mean number of neighbourhoods that are short between a loss and its repair.
    pub short: f64,
    /// The neighbourhoods that remain short after repair. Any at all means that the degree is too small.
    pub short_for_good: usize,
    /// For catastrophes that remove 10 %, 20 % … 90 % of the nodes: the fraction after which the survivors together
    /// can rebuild the data.
    pub survived: Vec<f64>,
    /// For the same catastrophes: the fraction of survivors that can rebuild the data with their surviving
    /// neighbours.
    pub survived_nearby: Vec<f64>,
}

/// The results of both rules for the same parameters.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Study {
    /// Fragments needed to rebuild the data (k).
    pub needed: usize,
    /// The number of distinct fragments (m).
    pub total: usize,
    /// The result with fragments, the rule that nodes use.
    pub coded: Answer,
    /// The result with complete packs placed by rendezvous hashing, for comparison.
    pub copies: Answer,
}

impl Question {
    /// Runs the study.
    #[must_use]
    pub fn answer(&self) -> Study {
        let code = Code::for_cluster(self.nodes, self.degree, self.tolerance);
        Study {
            needed: code.needed,
            total: code.total,
            coded: self.simulate(Fragments::new(code, self.tolerance)),
            copies: self.simulate(Copies::new(self.tolerance)),
        }
    }

    /// The milliseconds that an empty node needs to gather `bytes` from fragments after the primary is lost. `None`
    /// if nodes hold complete copies or too few fragments remain. Slower links take longer to simulate.
    #[must_use]
    pub fn gather_ms(&self, bytes: u64, links: Lines) -> Option<u64> {
        let code = Code::for_cluster(self.nodes, self.degree, self.tolerance);
        let cut = Cut::in_groups(code.needed.try_into().ok()?, code.total.try_into().ok()?)?;
        let mut random = StdRng::seed_from_u64(self.seed);
        let nodes: Vec<_> = (0..self.nodes).map(|_| new_node(&mut random)).collect();
        let overlay = Overlay::new(&nodes.iter().cloned().collect(), self.degree);
        let mut rule = Fragments::new(code, self.tolerance);
        rule.on_membership_change(&overlay);
        let [_primary, (gatherer, _), others @ ..] = &nodes[..] else { return None };
        let mean_ms = u64::from(links.round_trip_ms);
        let holder = |(id, _): &(NodeId, String)| {
            Some(Holder {
                id: *id,
                fragment: rule.of(id)?,
                round_trip_ms: random.random_range(mean_ms - mean_ms / 2..=mean_ms + mean_ms / 2),
                upload_bytes_per_second: links.upload_bytes_per_second,
            })
        };
        let mut peers: Vec<Holder> = others.iter().filter_map(holder).collect();
        peers.sort_by_key(|peer| asking_rank(gatherer, overlay.near(gatherer), &peer.id));
        recovery_model::gather_ms(&peers, self.degree, cut, bytes, links.download_bytes_per_second)
    }

    fn simulate(&self, mut rule: impl Rule) -> Answer {
        let mut random = StdRng::seed_from_u64(self.seed);
        let mut members: Members = (0..self.nodes).map(|_| new_node(&mut random)).collect();
        let mut overlay = Overlay::new(&members, self.degree);
        rule.on_membership_change(&overlay);
        let (mut moved, mut short) = (Vec::new(), 0);
        for _ in 0..self.changes {
            if let Some(leaver) = members.keys().copied().choose(&mut random) {
                members.remove(&leaver);
            }
            overlay = Overlay::new(&members, self.degree);
            short += rule.short(&overlay);
            let mut fetched = rule.on_membership_change(&overlay);
            members.extend([new_node(&mut random)]);
            overlay = Overlay::new(&members, self.degree);
            fetched += rule.on_membership_change(&overlay);
            moved.push(fetched);
        }
        moved.sort_unstable_by(f64::total_cmp);
        let (stored_most, stored) = rule.stored();
        let (survived, survived_nearby) =
            (1..10).map(|tenths| self.catastrophes(&rule, &overlay, tenths, &mut random)).unzip();
        let events = moved.len().max(1) as f64;
        Answer {
            stored,
            stored_most,
            moved: moved.iter().sum::<f64>() / events,
            moved_p95: moved.get(moved.len() * 95 / 100).copied().unwrap_or(0.0),
            short: short as f64 / events,
            short_for_good: rule.short(&overlay),
            survived,
            survived_nearby,
        }
    }

    /// The fractions of catastrophes, and of surviving nodes, for which the data can be rebuilt.
    fn catastrophes(
        &self,
        rule: &impl Rule,
        overlay: &Overlay,
        tenths: usize,
        random: &mut StdRng,
    ) -> (f64, f64) {
        let all: Vec<NodeId> = overlay.members().collect();
        let left = all.len() - all.len() * tenths / 10;
        let (mut survived, mut nearby) = (0, 0);
        for _ in 0..self.catastrophes {
            let left: BTreeSet<NodeId> = all.iter().copied().sample(random, left).into_iter().collect();
            survived += usize::from(rule.can_rebuild(&left));
            let can_rebuild_nearby = |node: &&NodeId| {
                rule.can_rebuild(&overlay.closed(**node).filter(|near| left.contains(near)).collect())
            };
            nearby += left.iter().filter(can_rebuild_nearby).count();
        }
        let trials = self.catastrophes.max(1);
        (survived as f64 / trials as f64, nearby as f64 / (trials * left.max(1)) as f64)
    }
}

fn new_node(random: &mut StdRng) -> (NodeId, String) {
    (NodeId::from_bytes(random.random()), String::new())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(nodes: usize, degree: usize, tolerance: usize) -> Study {
        Question { nodes, degree, tolerance, changes: 60, catastrophes: 20, seed: 7 }.answer()
    }

    #[test]
    fn a_hundred_nodes_store_and_move_little() {
        let study = answer(100, 8, 1);
        assert_eq!((study.needed, study.total), (6, 24));
        let coded = &study.coded;
        assert!(coded.stored <= 0.18 && coded.moved <= 0.25, "{coded:?}");
        assert_eq!(coded.short_for_good, 0);
        assert!(study.copies.stored > 1.5 * coded.stored && study.copies.moved > coded.moved, "{study:?}");
        assert_eq!((coded.survived[0], coded.survived[4]), (1.0, 1.0), "half of the nodes are lost");
    }

    #[test]
    fn every_neighbourhood_is_repaired_at_any_size() {
        assert_repaired(&[(5, 8, 1), (9, 8, 2), (10, 8, 1), (14, 8, 1), (25, 8, 2)]);
    }

    #[test]
    #[ignore = "long; make test-long runs it"]
    fn long_every_neighbourhood_is_repaired_with_sixteen_neighbours() {
        assert_repaired(&[(60, 16, 3)]);
    }

    fn assert_repaired(clusters: &[(usize, usize, usize)]) {
        for &(nodes, degree, tolerance) in clusters {
            let study = answer(nodes, degree, tolerance);
            assert_eq!(study.coded.short_for_good, 0, "{nodes} {degree} {tolerance}: {study:?}");
        }
    }

    #[test]
    fn small_cluster_stores_complete_copies() {
        let study = answer(5, 8, 1);
        assert_eq!((study.needed, study.coded.stored, study.coded.moved), (1, 1.0, 1.0));
        assert_eq!(study.coded.survived_nearby, [1.0; 9]);
    }

    #[test]
    fn gather_uses_more_neighbours_than_one_query_batch() {
        let question =
            Question { nodes: 100, degree: 40, tolerance: 1, changes: 0, catastrophes: 0, seed: 3 };
        let links =
            Lines { upload_bytes_per_second: 1 << 20, download_bytes_per_second: u64::MAX, round_trip_ms: 0 };
        assert!(question.gather_ms(1 << 20, links).is_some());
    }

    #[test]
    fn the_same_seed_gives_the_same_answer() {
        let question =
            Question { nodes: 30, degree: 8, tolerance: 1, changes: 20, catastrophes: 10, seed: 3 };
        assert_eq!(question.answer(), question.answer());
        assert_ne!(question.answer(), Question { seed: 4, ..question }.answer());
    }
}
