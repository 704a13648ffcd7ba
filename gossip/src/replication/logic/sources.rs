//! Logic: orders the peers from which a part is requested.
//!
//! The holders of a fragment relay it along a per-pack binary tree, whose root asks an encoder. Holders of complete
//! packs exchange the ranges that each got from the primary. A node without progress widens its search. The primary
//! comes last, because its uplink is the bottleneck.

use std::collections::BTreeSet;

use sustain_mesh::placement::holdings::Fragment;
use sustain_proto::NodeId;

use super::Replicator;
use super::catalog::Catalog;
use super::claims::mix;
use super::jobs::Source;
use super::part::{Pack, Part, Which};
use super::upload::SHARE_BYTES_MIN;

/// Times without progress after which further sources are asked. Guesses: a few round trips, and a few transfers.
const FURTHER_MS: u64 = 2_000;
const FAR_MS: u64 = 5_000;
const PRIMARY_MS: u64 = 10_000;
/// The maximum number of holders asked outside this node's path in the tree.
const OTHERS_MAX: usize = 6;

fn head(bytes: &[u8; 32]) -> u64 {
    let (head, _) = bytes.split_first_chunk().unwrap_or((&[0; 8], &[]));
    u64::from_le_bytes(*head)
}

/// A node's pseudo-random rank for a pack, which all nodes compute identically.
pub(super) fn rank(pack: &Pack, node: &NodeId) -> u64 {
    mix(head(pack.id.as_bytes()) ^ head(node.as_bytes()))
}

impl Replicator {
    /// The sources of a part, in order of preference.
    pub(super) fn sources(&self, pack: &Pack, part: &Part) -> Vec<Source> {
        let mut sources = Sources { replicator: self, list: Vec::new(), seen: BTreeSet::from([self.me]) };
        for catalog in self.catalogs_of(pack) {
            match part.which {
                Which::Whole if pack.cut.is_none() => sources.copies(catalog, pack),
                Which::Whole => sources.complete_packs(catalog, pack.added > self.spread_to(&catalog.line())),
                Which::Fragment(index) => sources.fragments(catalog, pack, index),
            }
        }
        sources.list
    }
}

struct Sources<'a> {
    replicator: &'a Replicator,
    list: Vec<Source>,
    seen: BTreeSet<NodeId>,
}

impl Sources<'_> {
    fn add(&mut self, node: NodeId, after_ms: u64, chooses: bool) {
        if self.replicator.membership.is_alive(&node) && self.seen.insert(node) {
            self.list.push(Source { node, after_ms, chooses });
        }
    }

    /// Sources when every node holds a copy: neighbours exchange the ranges that each got from the primary. A small
    /// new pack goes to one node, to which the primary redirects the others; asking all neighbours would be wasted
    /// work.
    fn copies(&mut self, catalog: &Catalog, pack: &Pack) {
        // If the primary itself has lost a pack, others may have it, however new it is.
        let is_new =
            catalog.server != self.replicator.me && pack.added > self.replicator.spread_to(&catalog.line());
        if is_new {
            self.add(catalog.server, 0, true);
        }
        let is_single_upload = is_new && pack.bytes <= SHARE_BYTES_MIN && self.seen.contains(&catalog.server);
        let after_ms = if is_single_upload { FURTHER_MS } else { 0 };
        for near in self.replicator.overlay.near(&self.replicator.me) {
            self.add(*near, after_ms, false);
        }
        self.add(catalog.server, 0, true);
        let others: Vec<NodeId> = self.replicator.membership.all_alive().collect();
        for node in others.into_iter().take(2 * OTHERS_MAX) {
            self.add(node, FAR_MS, false);
        }
    }

    /// Sources of a complete encoded pack: warm standbys, and the encoders until it is spread.
    fn complete_packs(&mut self, catalog: &Catalog, is_new: bool) {
        if is_new {
            self.add(catalog.server, 0, true);
            catalog.encoders.iter().for_each(|node| self.add(*node, 0, false));
        }
        catalog.warm.iter().for_each(|node| self.add(*node, 0, false));
        self.add(catalog.server, FURTHER_MS, true);
    }

    /// Sources of a fragment: its other holders in tree order, then the encoders, then the primary.
    fn fragments(&mut self, catalog: &Catalog, pack: &Pack, index: Fragment) {
        let replicator = self.replicator;
        let me = replicator.me;
        let alive = replicator
            .claims
            .holders(index)
            .filter(|node| *node == me || replicator.membership.is_alive(node));
        let mut group: Vec<(u64, NodeId)> =
            alive.filter(|node| *node != catalog.server).map(|node| (rank(pack, &node), node)).collect();
        group.sort_unstable();
        let mut encoders: Vec<(u64, NodeId)> = catalog
            .warm
            .iter()
            .chain(&catalog.encoders)
            .map(|node| (mix(rank(pack, node) ^ u64::from(index)), *node))
            .collect();
        encoders.sort_unstable();
        let encoders: Vec<NodeId> = encoders.into_iter().map(|(_, node)| node).collect();
        // A node that is still moving to this fragment is not in the tree, and attaches as a leaf.
        let mut at = group.iter().position(|(_, node)| *node == me).unwrap_or(group.len());
        let mut after_ms = 0;
        while at > 0 {
            at = (at - 1) / 2;
            self.add(group[at].1, after_ms, false);
            after_ms = if after_ms == 0 { FURTHER_MS } else { FAR_MS };
        }
        for node in encoders {
            self.add(node, after_ms, false);
            after_ms = if after_ms == 0 { FURTHER_MS } else { FAR_MS };
        }
        for (_, node) in group.iter().take(OTHERS_MAX) {
            self.add(*node, FAR_MS, false);
        }
        self.add(catalog.server, PRIMARY_MS, false);
    }
}
