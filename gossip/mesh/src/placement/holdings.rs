//! Logic: assigns fragments to nodes so that every neighbourhood can rebuild the data.
//!
//! The invariant: each node's closed neighbourhood (the node and its neighbours) holds at least k + f distinct
//! fragments, so it can rebuild the data after losing any f of its nodes. A joining node takes the fragment that is
//! rarest within two hops. If a change leaves a neighbourhood short, one of its nodes with a duplicate moves to
//! another fragment. Nodes with the same knowledge compute the same move. With different knowledge two may move,
//! which only costs a transfer.
//!
//! A fragment that some node holds can be copied. Any other must be rebuilt from k fragments, which costs as much as
//! downloading all the data, so existing fragments are preferred to rarer ones.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::NodeId;

use crate::placement::code::Code;
use crate::placement::overlay::Overlay;

/// A zero-based fragment index.
pub type Fragment = u8;

/// The fragment that each node holds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Holdings {
    held: BTreeMap<NodeId, Fragment>,
    /// The number of holders of each fragment.
    counts: BTreeMap<Fragment, usize>,
}

/// The assignment of a fragment to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Move {
    /// The node.
    pub node: NodeId,
    /// The fragment that it will hold.
    pub to: Fragment,
    /// Whether another node holds it, so that it can be copied instead of rebuilt.
    pub is_copy: bool,
}

/// The inputs of placement decisions.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    /// The neighbour graph.
    pub overlay: &'a Overlay,
    /// The current assignment.
    pub holdings: &'a Holdings,
    /// The erasure code.
    pub code: Code,
    /// Losses that each neighbourhood must survive (f).
    pub tolerance: usize,
}

impl Holdings {
    /// Records a node's fragment.
    pub fn set(&mut self, node: NodeId, fragment: Fragment) {
        self.remove(&node);
        self.held.insert(node, fragment);
        *self.counts.entry(fragment).or_default() += 1;
    }

    /// Forgets a node.
    pub fn remove(&mut self, node: &NodeId) {
        let Some(fragment) = self.held.remove(node) else { return };
        if let Some(count) = self.counts.get_mut(&fragment) {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&fragment);
            }
        }
    }

    /// A node's fragment.
    #[must_use]
    pub fn of(&self, node: &NodeId) -> Option<Fragment> {
        self.held.get(node).copied()
    }

    fn is_held_by_another(&self, node: NodeId, fragment: Fragment) -> bool {
        let is_own = self.of(&node) == Some(fragment);
        self.counts.get(&fragment).copied().unwrap_or(0) > usize::from(is_own)
    }
}

impl View<'_> {
    /// The number of distinct fragments beyond k + f in a node's closed neighbourhood, or of copies if the data is
    /// not encoded. Negative if it is short. The target is capped at the neighbourhood's size.
    #[must_use]
    pub fn margin(&self, node: NodeId) -> i64 {
        let distinct = self.fragments_around(node, None).count(self.code);
        distinct as i64 - self.wanted(node) as i64
    }

    /// The number of losses that a node's closed neighbourhood is certain to survive; `None` if it cannot rebuild the
    /// data now.
    #[must_use]
    pub fn survives(&self, node: NodeId) -> Option<usize> {
        self.fragments_around(node, None).count(self.code).checked_sub(self.code.needed)
    }

    /// The number of fragments that a node's closed neighbourhood must hold. If it is the entire cluster, it includes
    /// the primary and needs one more, because the f losses are in addition to the primary's.
    fn wanted(&self, node: NodeId) -> usize {
        let closed = self.overlay.near(&node).len() + 1;
        let primaries = usize::from(self.overlay.is_near_all(&node));
        (self.code.needed + self.tolerance + primaries).min(closed)
    }

    /// The fragments in a closed neighbourhood, optionally excluding one node.
    fn fragments_around(&self, centre: NodeId, except: Option<NodeId>) -> FragmentSet {
        let others = self.overlay.closed(centre).filter(|node| Some(*node) != except);
        let mut set = FragmentSet::default();
        for fragment in others.filter_map(|node| self.holdings.of(&node)) {
            set.add(fragment);
        }
        set
    }

    /// For each neighbourhood that contains `node`: its target, and its fragments without that node.
    fn without(&self, node: NodeId) -> Vec<(usize, FragmentSet)> {
        self.overlay
            .closed(node)
            .map(|centre| (self.wanted(centre), self.fragments_around(centre, Some(node))))
            .collect()
    }

    /// The total shortage of these neighbourhoods if the excluded node held `fragment`.
    fn lacking(&self, without: &[(usize, FragmentSet)], fragment: Fragment) -> usize {
        let of = |(wanted, set): &(usize, FragmentSet)| {
            let mut set = *set;
            set.add(fragment);
            wanted.saturating_sub(set.count(self.code))
        };
        without.iter().map(of).sum()
    }

    /// The best fragment for a node: least shortage first, then one that can be copied, then the rarest within two
    /// hops.
    #[must_use]
    pub fn choose(&self, node: NodeId) -> Move {
        let near: BTreeSet<NodeId> =
            self.overlay.closed(node).flat_map(|near| self.overlay.closed(near)).collect();
        let mut counts = vec![0_usize; self.code.total];
        for held in near.iter().filter(|other| **other != node).filter_map(|other| self.holdings.of(other)) {
            if let Some(count) = counts.get_mut(usize::from(held)) {
                *count += 1;
            }
        }
        let without = self.without(node);
        let total = Fragment::try_from(self.code.total.max(1) - 1).unwrap_or(Fragment::MAX);
        let ranked = (0..=total).map(|fragment| {
            let is_copy = self.holdings.is_held_by_another(node, fragment);
            let rank = (self.lacking(&without, fragment), !is_copy, counts[usize::from(fragment)]);
            (rank, tie_breaker(node, fragment), Move { node, to: fragment, is_copy })
        });
        let best = ranked.min_by_key(|(rank, tie_breaker, _)| (*rank, *tie_breaker));
        best.map_or(Move { node, to: 0, is_copy: false }, |(_, _, best)| best)
    }

    /// The move that best repairs a node's closed neighbourhood; `None` if it is not short or no move helps.
    #[must_use]
    pub fn mend(&self, centre: NodeId) -> Option<Move> {
        if self.margin(centre) >= 0 {
            return None;
        }
        let members: Vec<NodeId> = self.overlay.closed(centre).collect();
        // Prefer a node without a fragment, then one with a duplicate.
        let idle = members.iter().find(|node| self.holdings.of(node).is_none());
        if let Some(node) = idle {
            return Some(self.choose(*node));
        }
        let has_duplicate = |node: &&NodeId| {
            let held = self.holdings.of(node);
            members.iter().filter(|other| self.holdings.of(other) == held).count() > 1
        };
        let moves = members.iter().filter(has_duplicate).map(|node| {
            let to = self.choose(*node);
            let without = self.without(*node);
            let before = self.holdings.of(node).map_or(0, |held| self.lacking(&without, held));
            let gain = before.saturating_sub(self.lacking(&without, to.to));
            ((Reverse(gain), !to.is_copy, tie_breaker(*node, to.to)), to)
        });
        moves.min_by_key(|(rank, _)| *rank).filter(|((gain, _, _), _)| gain.0 > 0).map(|(_, to)| to)
    }

    /// A move of `node` that reduces the shortage of its neighbourhoods.
    #[must_use]
    pub fn improve(&self, node: NodeId) -> Option<Move> {
        let held = self.holdings.of(&node)?;
        let (without, to) = (self.without(node), self.choose(node));
        (self.lacking(&without, to.to) < self.lacking(&without, held)).then_some(to)
    }

    /// A move of `node` that leaves the shortage no worse, for a neighbourhood that no single move helps. A few such
    /// moves may enable a useful one. `salt` breaks ties.
    #[must_use]
    pub fn sidestep(&self, node: NodeId, salt: u64) -> Option<Move> {
        let held = self.holdings.of(&node)?;
        let without = self.without(node);
        let now = self.lacking(&without, held);
        let total = Fragment::try_from(self.code.total.max(1) - 1).unwrap_or(Fragment::MAX);
        let fits = |fragment: &Fragment| {
            let is_copy = self.holdings.is_held_by_another(node, *fragment);
            *fragment != held && is_copy && self.lacking(&without, *fragment) <= now
        };
        let rank = |fragment: &Fragment| {
            tie_breaker(node, *fragment) ^ salt.wrapping_mul(u64::from(*fragment) * 2 + 1)
        };
        let to = (0..=total).filter(fits).min_by_key(rank)?;
        Some(Move { node, to, is_copy: true })
    }
}

/// The fragments held in a neighbourhood.
#[derive(Debug, Clone, Copy, Default)]
struct FragmentSet {
    distinct: [u64; 4],
    copies: usize,
}

impl FragmentSet {
    fn add(&mut self, fragment: Fragment) {
        self.distinct[usize::from(fragment / 64)] |= 1 << (fragment % 64);
        self.copies += 1;
    }

    /// The number of distinct fragments, or of copies if the data is not encoded.
    fn count(&self, code: Code) -> usize {
        if code.is_whole() {
            return self.copies;
        }
        self.distinct.iter().map(|bits| bits.count_ones() as usize).sum()
    }
}

/// A pseudo-random tie breaker for a node and fragment, which all nodes compute identically.
fn tie_breaker(node: NodeId, fragment: Fragment) -> u64 {
    let mut hasher = blake3::Hasher::new_derive_key("sustain 2026 fragment choice v1");
    hasher.update(node.as_bytes());
    hasher.update(&[fragment]);
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&hasher.finalize().as_bytes()[..8]);
    u64::from_le_bytes(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::overlay::Members;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    /// A cluster of five mutual neighbours, some of which hold fragments. With k = 2 and f = 0 it needs three
    /// distinct fragments, one of them for the primary.
    fn five(held: &[(u8, Fragment)]) -> (Overlay, Holdings) {
        let members: Members = (0..5).map(|number| (node(number), String::new())).collect();
        let mut holdings = Holdings::default();
        held.iter().for_each(|(number, fragment)| holdings.set(node(*number), *fragment));
        (Overlay::new(&members, 8), holdings)
    }

    const CODE: Code = Code { needed: 2, total: 6 };
    const COPIES: Code = Code { needed: 1, total: 1 };

    #[test]
    fn margin_counts_distinct_fragments_or_all_copies() {
        let (overlay, holdings) = five(&[(0, 0), (1, 0), (2, 1)]);
        let view = |code| View { overlay: &overlay, holdings: &holdings, code, tolerance: 0 };
        assert_eq!((view(CODE).margin(node(4)), view(CODE).survives(node(4))), (-1, Some(0)));
        assert_eq!((view(COPIES).margin(node(4)), view(COPIES).survives(node(4))), (1, Some(2)));
    }

    #[test]
    fn joining_node_prefers_missing_then_existing_fragments() {
        let (overlay, holdings) = five(&[(0, 0), (1, 1)]);
        let view = View { overlay: &overlay, holdings: &holdings, code: CODE, tolerance: 0 };
        let lacking = view.choose(node(2));
        assert!(lacking.to >= 2 && !lacking.is_copy, "{lacking:?}");
        let (overlay, holdings) = five(&[(0, 0), (1, 1), (2, 2), (3, 2)]);
        let view = View { overlay: &overlay, holdings: &holdings, ..view };
        let copied = view.choose(node(4));
        assert!(copied.to < 2 && copied.is_copy, "the rarest existing fragment: {copied:?}");
    }

    #[test]
    fn shortage_moves_a_node_with_a_duplicate() {
        let (overlay, mut holdings) = five(&[(0, 0), (1, 0), (2, 1), (3, 0), (4, 0)]);
        let view = View { overlay: &overlay, holdings: &holdings, code: CODE, tolerance: 0 };
        let to = view.mend(node(0)).unwrap();
        assert!(to.node != node(2) && to.to >= 2, "{to:?}");
        assert!((1..5).all(|other| view.mend(node(other)) == Some(to)), "all nodes find the same move");
        holdings.set(to.node, to.to);
        let view = View { overlay: &overlay, holdings: &holdings, code: CODE, tolerance: 0 };
        assert_eq!((view.margin(node(0)), view.mend(node(0))), (0, None));
    }

    /// Regression: of eight surviving nodes, seven held four distinct fragments and the primary a fifth. That is k +
    /// f, yet the data did not survive losing the primary and one more node.
    #[test]
    fn fully_connected_cluster_discounts_the_primary() {
        let (overlay, holdings) = five(&[(0, 0), (1, 1), (2, 1), (3, 2), (4, 2)]);
        let view = View { overlay: &overlay, holdings: &holdings, code: CODE, tolerance: 1 };
        assert_eq!(view.margin(node(0)), -1);
        assert!(view.mend(node(0)).is_some_and(|to| to.to > 2));
        let members: Members = (0..12).map(|number| (node(number), String::new())).collect();
        let overlay = Overlay::new(&members, 4);
        let wanted = |number| View { overlay: &overlay, ..view }.wanted(node(number));
        assert!((0..12).all(|number| wanted(number) == 3), "larger clusters need no extra fragment");
    }
}
