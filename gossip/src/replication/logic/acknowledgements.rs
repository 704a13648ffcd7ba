//! Logic: what nodes say that they have synced of the lines that this node is the server of, part by part.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::{NodeId, PackId};

use super::Replicator;
use super::catalog::Catalog;
use super::message::Report;
use super::part::{Pack, Part};

/// The newest report of each node, with the catalog that it is about, for each line whose server is this node.
#[derive(Debug, Clone, Default)]
pub struct Acknowledgements {
    /// The lines.
    pub lines: Vec<(Arc<Catalog>, BTreeMap<NodeId, Report>)>,
}

impl Acknowledgements {
    /// Who says anything.
    #[must_use]
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.lines.iter().flat_map(|(_, reports)| reports.keys().copied()).collect()
    }

    /// The parts that a node says it has synced.
    #[must_use]
    pub fn parts(&self, node: &NodeId) -> BTreeMap<Part, Pack> {
        let mut parts = BTreeMap::new();
        for (catalog, reports) in &self.lines {
            let Some(report) = reports.get(node) else { continue };
            let synced = catalog.packs().into_iter().filter(|pack| pack.added <= report.to);
            parts.extend(synced.filter_map(|pack| Some((pack.held(report.is_whole, report.index)?, pack))));
        }
        parts
    }

    /// Whether a pack is retained.
    #[must_use]
    pub fn lists(&self, id: &PackId) -> bool {
        let entries = self.lines.iter().flat_map(|(catalog, _)| &catalog.entries);
        entries.flat_map(|entry| &entry.packs).any(|pack| pack.id == *id)
    }
}

impl Replicator {
    /// What nodes say of the lines that this node is the server of, whether it counts or not.
    #[must_use]
    pub fn said(&self) -> Acknowledgements {
        let lines = self.stewards.iter();
        let of = lines.filter_map(|(line, steward)| Some((self.lines.get(line)?.clone(), steward.said())));
        Acknowledgements { lines: of.collect() }
    }
}
