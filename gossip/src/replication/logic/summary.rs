use std::collections::BTreeMap;

use sustain_proto::{Held, ServiceName, SnapshotId};

use super::Replicator;
use super::catalog::Catalog;
use super::part::{Part, Which};

/// A summary of the stored and missing parts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StorageSummary {
    /// Bytes stored in complete packs.
    pub pack_bytes: u64,
    /// Bytes stored in fragments.
    pub fragment_bytes: u64,
    /// Wanted parts that are not synced, excluding unavailable ones.
    pub missing_parts: usize,
    /// For each service, the wanted parts that no peer has supplied for a long time.
    pub given_by_nobody: BTreeMap<ServiceName, usize>,
}

/// A snapshot that a catalog lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeptSnapshot {
    /// The snapshot.
    pub id: SnapshotId,
    /// Its term and sequence number.
    pub held: Held,
    /// The minimum number of node losses that it survives, if another primary has declared it spread.
    pub survives: Option<u32>,
}

impl Replicator {
    /// The newest listed snapshot of each service, whichever node is its primary.
    #[must_use]
    pub fn newest(&self) -> BTreeMap<ServiceName, KeptSnapshot> {
        let mut newest: BTreeMap<ServiceName, KeptSnapshot> = BTreeMap::new();
        for catalog in self.branches.catalogs() {
            for found in self.snapshots_of(catalog) {
                let known = newest.entry(catalog.service.clone()).or_insert(found);
                if (found.held, found.survives) >= (known.held, known.survives) {
                    *known = found;
                }
            }
        }
        newest
    }

    /// The snapshots that this node took and that another primary now lists.
    pub fn handed_on(&self) -> impl Iterator<Item = (&ServiceName, KeptSnapshot)> {
        let others = self.branches.catalogs().filter(|catalog| catalog.server != self.me);
        let all = others.flat_map(|catalog| self.snapshots_of(catalog).map(|kept| (&catalog.service, kept)));
        all.filter(|(_, kept)| kept.held.term.node == self.me)
    }

    fn snapshots_of(&self, catalog: &Catalog) -> impl Iterator<Item = KeptSnapshot> {
        // Nodes lost since then may have held it.
        let others = self.membership.all_alive().count().saturating_sub(1) as u32;
        // For its own branches, this node's durability tracker has the level.
        let spread_to = if catalog.server == self.me { 0 } else { self.spread_to(&catalog.line()) };
        let level = others.min(catalog.tolerance.into());
        catalog.entries.iter().map(move |entry| KeptSnapshot {
            id: entry.id,
            held: Held { term: entry.term, seq: entry.seq },
            survives: (entry.added <= spread_to).then_some(level),
        })
    }

    /// Summarizes the stored and missing parts.
    #[must_use]
    pub fn stock(&self) -> StorageSummary {
        let mut summary = StorageSummary::default();
        for part in self.wants.keys().filter(|part| !self.inventory.is_synced(part)) {
            match self.service_if_unavailable(part) {
                Some(service) => *summary.given_by_nobody.entry(service).or_default() += 1,
                None => summary.missing_parts += 1,
            }
        }
        for (part, bytes) in self.inventory.sizes() {
            match part.which {
                Which::Whole => summary.pack_bytes += bytes,
                Which::Fragment(_) => summary.fragment_bytes += bytes,
            }
        }
        summary
    }

    /// The service of a part, if the part is unavailable.
    fn service_if_unavailable(&self, part: &Part) -> Option<ServiceName> {
        // If the complete pack is also wanted, the fragment is encoded from it.
        let is_unavailable =
            self.is_unavailable(part) || self.is_unavailable(&Part { which: Which::Whole, ..*part });
        let branches = &self.packs.get(&part.pack).filter(|_| is_unavailable)?.branches;
        branches.first().map(|branch| branch.service.clone())
    }
}
