//! Logic: what a keeper holds and lacks, for people.

use std::collections::BTreeMap;

use sustain_proto::{Held, ServiceName, SnapshotId};

use super::Replicator;
use super::catalog::Catalog;
use super::part::{Part, Which};

/// Counts of parts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StorageSummary {
    /// Bytes of whole packs that are here.
    pub pack_bytes: u64,
    /// Bytes of fragments that are here.
    pub fragment_bytes: u64,
    /// Parts that this node is to hold and has not synced, without those that nobody gives.
    pub missing_parts: usize,
    /// Parts of each service that it is to hold, and of which nobody has given anything for long.
    pub given_by_nobody: BTreeMap<ServiceName, usize>,
}

/// A snapshot that is kept, as its server says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeptSnapshot {
    /// The snapshot.
    pub id: SnapshotId,
    /// The reign in which it was taken, and its number.
    pub held: Held,
    /// Losses of nodes that it survives at least, if another server has said that it is spread.
    pub survives: Option<u32>,
}

impl Replicator {
    /// The newest snapshot of each service that is kept, whoever is its server.
    #[must_use]
    pub fn newest(&self) -> BTreeMap<ServiceName, KeptSnapshot> {
        let mut newest: BTreeMap<ServiceName, KeptSnapshot> = BTreeMap::new();
        for catalog in self.lines.catalogs() {
            for found in self.kept_of(catalog) {
                let known = newest.entry(catalog.service.clone()).or_insert(found);
                if (found.held, found.survives) >= (known.held, known.survives) {
                    *known = found;
                }
            }
        }
        newest
    }

    /// The snapshots that this node took, and that another one is the server of by now.
    pub fn handed_on(&self) -> impl Iterator<Item = (&ServiceName, KeptSnapshot)> {
        let others = self.lines.catalogs().filter(|catalog| catalog.server != self.me);
        let all = others.flat_map(|catalog| self.kept_of(catalog).map(|kept| (&catalog.service, kept)));
        all.filter(|(_, kept)| kept.held.term.node == self.me)
    }

    fn kept_of(&self, catalog: &Catalog) -> impl Iterator<Item = KeptSnapshot> {
        // Who is lost since then may have had it.
        let others = self.attendance.all_alive().count().saturating_sub(1) as u32;
        // Of its own lines this node counts itself.
        let spread_to = if catalog.server == self.me { 0 } else { self.spread_to(&catalog.line()) };
        let level = others.min(catalog.tolerance.into());
        catalog.entries.iter().map(move |entry| KeptSnapshot {
            id: entry.id,
            held: Held { term: entry.term, seq: entry.seq },
            survives: (entry.added <= spread_to).then_some(level),
        })
    }

    /// What is here and what is missing.
    #[must_use]
    pub fn stock(&self) -> StorageSummary {
        let mut stock = StorageSummary::default();
        for part in self.wants.keys().filter(|part| !self.shelf.is_synced(part)) {
            match self.hopeless_of(part) {
                Some(service) => *stock.given_by_nobody.entry(service).or_default() += 1,
                None => stock.missing_parts += 1,
            }
        }
        for (part, bytes) in self.shelf.sizes() {
            match part.which {
                Which::Whole => stock.pack_bytes += bytes,
                Which::Fragment(_) => stock.fragment_bytes += bytes,
            }
        }
        stock
    }

    /// Whose part it is, if nobody gives it.
    fn hopeless_of(&self, part: &Part) -> Option<ServiceName> {
        // A fragment is made of the whole pack where that is wanted, too.
        let is_hopeless = self.is_hopeless(part) || self.is_hopeless(&Part { which: Which::Whole, ..*part });
        let lines = &self.packs.get(&part.pack).filter(|_| is_hopeless)?.lines;
        lines.first().map(|line| line.service.clone())
    }
}
