//! Logic: the overlay, a bounded-degree neighbour graph.
//!
//! The nodes are placed on several rings, each ordered by a different hash. Nodes that are adjacent on any ring are
//! neighbours. The graph is therefore symmetric and connected, needs no communication, and has degree at most d. A
//! node that joins or leaves affects only the nodes next to it.
//!
//! Nodes that are adjacent on several rings have fewer neighbours, so they are placed on additional rings. To
//! separate the nodes of a failure domain (a site, a power circuit), each ring is split into runs at about every
//! fourth node, chosen by its hash, and each run is reordered to avoid adjacent nodes of one domain. A boundary
//! belongs to its node, so changes stay local here too.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use sustain_proto::NodeId;

/// Additional rings for nodes that lack neighbours.
const SPARE_RINGS: u64 = 6;
/// A run ends at a node whose hash has these bits clear: one in four.
const BOUNDARY_BITS: u8 = 0b11;

/// The members of a cluster and their failure domain labels. A node with an empty label is its own domain.
pub type Members = BTreeMap<NodeId, String>;

/// The neighbours of every member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Overlay {
    near: BTreeMap<NodeId, BTreeSet<NodeId>>,
}

impl Overlay {
    /// Builds an overlay with at most `degree` neighbours per node, fully connected if the cluster is small enough. A
    /// degree below 2 counts as 2.
    #[must_use]
    pub fn new(members: &Members, degree: usize) -> Self {
        let degree = degree.max(2);
        let all: BTreeSet<NodeId> = members.keys().copied().collect();
        if all.len() <= degree + 1 {
            let others = |node: &NodeId| all.iter().copied().filter(|other| other != node).collect();
            return Self { near: all.iter().map(|node| (*node, others(node))).collect() };
        }
        let nodes: Vec<RingNode<'_>> =
            all.iter().zip(members.values()).enumerate().map(RingNode::of).collect();
        let mut links = Links { near: vec![Vec::with_capacity(degree); nodes.len()], degree };
        let rings = degree as u64 / 2;
        for ring in 0..rings {
            links.link_ring(&ordered(ring, nodes.iter().copied()));
        }
        for ring in rings..rings + SPARE_RINGS {
            let lacking = nodes.iter().filter(|node| links.near[node.number].len() < degree);
            let positions = ordered(ring, lacking.copied());
            links.link_ring(&positions);
        }
        let near = |near: &Vec<usize>| near.iter().map(|other| nodes[*other].node).collect();
        Self { near: nodes.iter().zip(&links.near).map(|(node, others)| (node.node, near(others))).collect() }
    }

    /// A member's neighbours.
    #[must_use]
    pub fn near(&self, node: &NodeId) -> &BTreeSet<NodeId> {
        static EMPTY: BTreeSet<NodeId> = BTreeSet::new();
        self.near.get(node).unwrap_or(&EMPTY)
    }

    /// A member's closed neighbourhood: itself and its neighbours, which together must be able to rebuild the data.
    pub fn closed(&self, node: NodeId) -> impl Iterator<Item = NodeId> + '_ {
        self.near(&node).iter().copied().chain([node])
    }

    /// Whether a member is a neighbour of all others.
    #[must_use]
    pub fn is_near_all(&self, node: &NodeId) -> bool {
        self.near(node).len() + 1 == self.near.len()
    }

    /// All members.
    pub fn members(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.near.keys().copied()
    }
}

/// The sort key for the peers that a node asks for data: neighbours first, then the others in a per-node order that
/// spreads the load.
pub fn asking_rank(node: &NodeId, neighbours: &BTreeSet<NodeId>, peer: &NodeId) -> (Option<u64>, NodeId) {
    let end = |id: &NodeId| id.as_bytes().last_chunk().copied().map_or(0, u64::from_le_bytes);
    ((!neighbours.contains(peer)).then(|| end(node) ^ end(peer)), *peer)
}

/// A node on a ring, with its index in the member list.
#[derive(Debug, Clone, Copy)]
struct RingNode<'a> {
    number: usize,
    node: NodeId,
    /// `None` if the node is its own domain.
    domain: Option<&'a str>,
}

impl<'a> RingNode<'a> {
    fn of((number, (node, label)): (usize, (&NodeId, &'a String))) -> Self {
        Self { number, node: *node, domain: Some(label.as_str()).filter(|label| !label.is_empty()) }
    }
}

/// Adjacency lists, by index in the member list.
struct Links {
    near: Vec<Vec<usize>>,
    degree: usize,
}

impl Links {
    /// Links consecutive nodes of a ring, including the last and the first.
    fn link_ring(&mut self, positions: &[usize]) {
        for (one, other) in positions.iter().zip(positions.iter().cycle().skip(1)) {
            let has_capacity = |node: &usize| self.near[*node].len() < self.degree;
            if one == other || self.near[*one].contains(other) || !has_capacity(one) || !has_capacity(other) {
                continue;
            }
            self.near[*one].push(*other);
            self.near[*other].push(*one);
        }
    }
}

/// The order of the nodes on a ring.
fn ordered<'a>(ring: u64, nodes: impl Iterator<Item = RingNode<'a>>) -> Vec<usize> {
    let mut hasher = blake3::Hasher::new_derive_key("sustain 2026 overlay ring v1");
    hasher.update(&ring.to_le_bytes());
    let mut positions: Vec<([u8; 32], RingNode<'_>)> = nodes
        .map(|node| (*hasher.clone().update(node.node.as_bytes()).finalize().as_bytes(), node))
        .collect();
    positions.sort_unstable_by_key(|(position, _)| *position);
    let mut order: Vec<usize> = Vec::with_capacity(positions.len());
    // All bytes of the hash are random, and the last has practically no effect on the order.
    for run in positions.split_inclusive(|(position, _)| position[31] & BOUNDARY_BITS == 0) {
        let mut waiting: VecDeque<&RingNode<'_>> = run.iter().map(|(_, node)| node).collect();
        let mut before = None;
        while !waiting.is_empty() {
            let next = waiting.iter().position(|node| before.is_none() || node.domain != before);
            let Some(node) = waiting.remove(next.unwrap_or(0)) else { break };
            before = node.domain;
            order.push(node.number);
        }
    }
    order
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    type Graph = BTreeMap<NodeId, BTreeSet<NodeId>>;

    fn graph(nodes: &BTreeSet<NodeId>, degree: usize) -> Graph {
        Overlay::new(&nodes.iter().map(|node| (*node, String::new())).collect(), degree).near
    }

    /// `count` members in `domains` failure domains.
    fn members(count: u16, domains: u16) -> Members {
        let label = |number: u16| if domains == 0 { String::new() } else { (number % domains).to_string() };
        (0..count).map(|number| (node(number), label(number))).collect()
    }

    fn node(number: u16) -> NodeId {
        NodeId::from_bytes(*blake3::hash(&number.to_le_bytes()).as_bytes())
    }

    fn cluster() -> impl Strategy<Value = BTreeSet<NodeId>> {
        prop::collection::btree_set(any::<[u8; 32]>().prop_map(NodeId::from_bytes), 1..60)
    }

    fn reached(graph: &Graph) -> usize {
        let mut seen = BTreeSet::new();
        let mut todo: Vec<NodeId> = graph.keys().take(1).copied().collect();
        while let Some(node) = todo.pop() {
            if seen.insert(node) {
                todo.extend(&graph[&node]);
            }
        }
        seen.len()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn symmetric_connected_and_bounded(nodes in cluster(), degree in 2_usize..12) {
            let graph = graph(&nodes, degree);
            prop_assert_eq!(reached(&graph), nodes.len());
            for (node, near) in &graph {
                prop_assert!(!near.contains(node));
                prop_assert!(near.len() <= degree);
                prop_assert!(near.len() >= (nodes.len() - 1).min(2));
                for other in near {
                    prop_assert!(graph[other].contains(node), "symmetric");
                }
                if nodes.len() <= degree + 1 {
                    prop_assert_eq!(near.len(), nodes.len() - 1, "small clusters: everyone");
                }
            }
        }
    }

    #[test]
    fn nearly_all_nodes_have_full_degree() {
        let links: usize = Overlay::new(&members(100, 0), 8).near.values().map(BTreeSet::len).sum();
        assert!(links >= 100 * 8 - 4, "{links} of 800");
    }

    /// The mean number of link ends that change when a node leaves, excluding its own links.
    fn changed_by_leaving(count: u16, domains: u16) -> f64 {
        let all = members(count, domains);
        let before = Overlay::new(&all, 8);
        let mut changed = 0;
        for leaver in all.keys() {
            let mut rest = all.clone();
            rest.remove(leaver);
            let after = Overlay::new(&rest, 8);
            for node in rest.keys() {
                let mut old = before.near(node).clone();
                old.remove(leaver);
                changed += after.near(node).symmetric_difference(&old).count();
            }
        }
        changed as f64 / f64::from(count)
    }

    #[test]
    fn leaving_node_changes_few_links() {
        // Closing the gaps in four rings accounts for eight link ends.
        for count in [30, 100, 300] {
            let (plain, labelled) = (changed_by_leaving(count, 0), changed_by_leaving(count, 3));
            assert!(plain < 18.0 && labelled < 40.0, "{count}: {plain}, in three domains {labelled}");
        }
    }

    /// The fraction of links that connect nodes of the same domain.
    fn within(members: &Members) -> f64 {
        let overlay = Overlay::new(members, 8);
        let links =
            overlay.members().flat_map(|node| overlay.near(&node).iter().map(move |near| (node, *near)));
        let links: Vec<bool> = links.map(|(one, other)| members[&one] == members[&other]).collect();
        links.iter().filter(|is_within| **is_within).count() as f64 / links.len() as f64
    }

    #[test]
    fn nodes_of_a_domain_avoid_each_other() {
        for domains in [3, 5] {
            let share = within(&members(120, domains));
            assert!(share < 0.6 / f64::from(domains), "{domains} domains: {share}");
        }
    }
}
