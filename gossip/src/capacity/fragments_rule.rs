//! Logic: applies the fragment placement of [`sustain_mesh::placement::holdings`] to a modelled cluster.

use std::collections::BTreeSet;

use sustain_mesh::placement::code::Code;
use sustain_mesh::placement::holdings::{Fragment, Holdings, Move, View};
use sustain_mesh::placement::overlay::Overlay;
use sustain_proto::NodeId;

use crate::capacity::study::Rule;

/// Repair rounds over all nodes, after which a neighbourhood counts as permanently short.
const ROUNDS_MAX: usize = 20;

/// The fragment of each node.
pub(crate) struct Fragments {
    code: Code,
    tolerance: usize,
    holdings: Holdings,
    nodes: BTreeSet<NodeId>,
}

impl Fragments {
    pub(crate) fn new(code: Code, tolerance: usize) -> Self {
        Self { code, tolerance, holdings: Holdings::default(), nodes: BTreeSet::new() }
    }

    /// The fragment that a node holds.
    pub(crate) fn of(&self, node: &NodeId) -> Option<Fragment> {
        self.holdings.of(node)
    }

    fn view<'a>(&'a self, overlay: &'a Overlay) -> View<'a> {
        View { overlay, holdings: &self.holdings, code: self.code, tolerance: self.tolerance }
    }

    /// Performs a move and returns its cost, as a fraction of the data.
    fn fetch(&mut self, to: Move) -> f64 {
        self.holdings.set(to.node, to.to);
        if to.is_copy || self.code.is_whole() { self.code.share() } else { 1.0 }
    }
}

impl Rule for Fragments {
    fn on_membership_change(&mut self, overlay: &Overlay) -> f64 {
        let now: BTreeSet<NodeId> = overlay.members().collect();
        self.nodes.difference(&now).for_each(|removed| self.holdings.remove(removed));
        let mut fetched = 0.0;
        for node in now.difference(&self.nodes.clone()) {
            let to = self.view(overlay).choose(*node);
            fetched += self.fetch(to);
        }
        self.nodes = now;
        for _ in 0..ROUNDS_MAX {
            let moves = self.nodes.clone().into_iter().filter_map(|node| {
                // Sequentially, so that each node sees the previous moves.
                let to = self.view(overlay).mend(node)?;
                Some(self.fetch(to))
            });
            let costs: Vec<f64> = moves.collect();
            if costs.is_empty() {
                break;
            }
            fetched += costs.iter().sum::<f64>();
        }
        fetched
    }

    fn short(&self, overlay: &Overlay) -> usize {
        let mut present = Holdings::default();
        for node in overlay.members() {
            if let Some(held) = self.holdings.of(&node) {
                present.set(node, held);
            }
        }
        let view = View { holdings: &present, ..self.view(overlay) };
        overlay.members().filter(|node| view.margin(*node) < 0).count()
    }

    fn stored(&self) -> (f64, f64) {
        (self.code.share(), self.code.share())
    }

    fn can_rebuild(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let held: BTreeSet<_> = nodes.iter().filter_map(|node| self.holdings.of(node)).collect();
        held.len() >= self.code.needed
    }
}
