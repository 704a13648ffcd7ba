//! Logic: a baseline placement with complete copies, chosen by rendezvous hashing.
//!
//! For each pack, each closed neighbourhood picks its f + 1 nodes with the best hash of node and pack. A node stores
//! a pack if any of its neighbourhoods picked it, so every neighbourhood holds every pack f + 1 times. See Thaler and
//! Ravishankar, "Using name-based mappings to increase hit rates", 1998.

use std::collections::{BTreeMap, BTreeSet};

use sustain_mesh::placement::overlay::Overlay;
use sustain_proto::NodeId;

use crate::capacity::study::Rule;

/// The number of packs that model the data.
const PACKS: u64 = 64;

/// The packs that each node stores.
pub(crate) struct Copies {
    tolerance: usize,
    stored_packs: BTreeMap<NodeId, BTreeSet<u64>>,
}

impl Copies {
    pub(crate) fn new(tolerance: usize) -> Self {
        Self { tolerance, stored_packs: BTreeMap::new() }
    }
}

impl Rule for Copies {
    fn on_membership_change(&mut self, overlay: &Overlay) -> f64 {
        let mut stored_packs: BTreeMap<NodeId, BTreeSet<u64>> =
            overlay.members().map(|node| (node, BTreeSet::new())).collect();
        for centre in overlay.members() {
            for pack in 0..PACKS {
                let mut ranked: Vec<(u64, NodeId)> =
                    overlay.closed(centre).map(|node| (rank(node, pack), node)).collect();
                ranked.sort_unstable();
                for (_, node) in ranked.iter().take(self.tolerance + 1) {
                    stored_packs.entry(*node).or_default().insert(pack);
                }
            }
        }
        let empty = BTreeSet::new();
        let new = |(node, packs): (&NodeId, &BTreeSet<u64>)| {
            packs.difference(self.stored_packs.get(node).unwrap_or(&empty)).count()
        };
        let fetched: usize = stored_packs.iter().map(new).sum();
        self.stored_packs = stored_packs;
        fetched as f64 / PACKS as f64
    }

    fn short(&self, overlay: &Overlay) -> usize {
        let is_short = |centre: &NodeId| {
            let members: Vec<NodeId> = overlay.closed(*centre).collect();
            let wanted = members.len().min(self.tolerance + 1);
            let has = |node: &&NodeId, pack: u64| {
                self.stored_packs.get(node).is_some_and(|stored_packs| stored_packs.contains(&pack))
            };
            (0..PACKS).any(|pack| members.iter().filter(|node| has(node, pack)).count() < wanted)
        };
        overlay.members().filter(is_short).count()
    }

    fn stored(&self) -> (f64, f64) {
        let shares = self.stored_packs.values().map(|packs| packs.len() as f64 / PACKS as f64);
        let average = shares.clone().sum::<f64>() / self.stored_packs.len().max(1) as f64;
        (shares.fold(0.0, f64::max), average)
    }

    fn can_rebuild(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let held: BTreeSet<u64> =
            nodes.iter().filter_map(|node| self.stored_packs.get(node)).flatten().copied().collect();
        held.len() as u64 == PACKS
    }
}

fn rank(node: NodeId, pack: u64) -> u64 {
    let mut hasher = blake3::Hasher::new_derive_key("sustain 2026 rendezvous rank v1");
    hasher.update(node.as_bytes());
    hasher.update(&pack.to_le_bytes());
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&hasher.finalize().as_bytes()[..8]);
    u64::from_le_bytes(bytes)
}
