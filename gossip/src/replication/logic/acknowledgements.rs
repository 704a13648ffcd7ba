use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::{NodeId, PackId};

use super::Replicator;
use super::catalog::Catalog;
use super::message::Report;
use super::part::{Pack, Part};

/// The catalog and each node's newest report, for every branch of which this node is the primary.
#[derive(Debug, Clone, Default)]
pub struct Acknowledgements {
    /// The branches.
    pub lines: Vec<(Arc<Catalog>, BTreeMap<NodeId, Report>)>,
}

impl Acknowledgements {
    /// The nodes that have reported.
    #[must_use]
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.lines.iter().flat_map(|(_, reports)| reports.keys().copied()).collect()
    }

    /// The parts that a node has reported as synced.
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
    /// All reports for this node's branches, including those of nodes that failed an audit.
    #[must_use]
    pub fn said(&self) -> Acknowledgements {
        let trackers = self.trackers.iter();
        let branches = trackers
            .filter_map(|(branch, tracker)| Some((self.branches.get(branch)?.clone(), tracker.reports())));
        Acknowledgements { lines: branches.collect() }
    }
}
