//! Logic: the parts that replicas have acknowledged to this node, for audits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::{NodeId, PackId};

use super::catalog::Catalog;
use super::message::Report;
use super::part::{Pack, Part};
use super::progress::Receipt;
use super::status::Acknowledgements;

/// The catalog and each node's newest receipt for every branch of which this node is the primary, and the contents of
/// their lists.
#[derive(Debug, Clone, Default)]
pub(crate) struct Claimed {
    pub(super) branches: Vec<(Arc<Catalog>, BTreeMap<NodeId, Receipt>)>,
    pub(super) lists: BTreeMap<PackId, Arc<[Pack]>>,
}

/// The contents of a list that a node has acknowledged.
pub(crate) struct ClaimedList<'a> {
    /// About the size of the node's parts.
    pub(crate) bytes: u64,
    packs: &'a [Pack],
    report: &'a Report,
}

impl ClaimedList<'_> {
    pub(crate) fn parts(&self) -> impl Iterator<Item = (Part, Pack)> {
        self.packs
            .iter()
            .filter_map(|pack| Some((pack.held(self.report.is_whole, self.report.index)?, *pack)))
    }
}

impl From<&Acknowledgements> for Claimed {
    fn from(acknowledgements: &Acknowledgements) -> Self {
        let branches = acknowledgements.lines.iter().map(|(catalog, reports)| {
            (catalog.clone(), reports.iter().map(|(node, report)| (*node, report.clone().into())).collect())
        });
        Self { branches: branches.collect(), lists: BTreeMap::new() }
    }
}

impl Claimed {
    /// The nodes that have reported.
    pub(crate) fn nodes(&self) -> BTreeSet<NodeId> {
        self.branches.iter().flat_map(|(_, receipts)| receipts.keys().copied()).collect()
    }

    /// The packs and lists of the entries that a node has acknowledged, with repetitions.
    fn acknowledged(&self, node: &NodeId) -> impl Iterator<Item = (&Pack, &Report)> {
        let branches =
            self.branches.iter().filter_map(|(catalog, receipts)| Some((catalog, receipts.get(node)?)));
        branches.flat_map(|(catalog, receipt)| {
            catalog.entries.iter().flat_map(move |entry| {
                let is_synced = receipt.has(entry.added);
                let packs =
                    entry.packs.iter().filter(move |pack| is_synced || pack.added <= receipt.report.to);
                packs.map(move |pack| (pack, &receipt.report))
            })
        })
    }

    /// A node's acknowledged parts of the packs and lists that entries name.
    pub(crate) fn named(&self, node: &NodeId) -> BTreeMap<Part, Pack> {
        self.acknowledged(node)
            .filter_map(|(pack, report)| Some((pack.held(report.is_whole, report.index)?, *pack)))
            .collect()
    }

    /// The lists whose contents a node has acknowledged.
    pub(crate) fn lists_of(&self, node: &NodeId) -> Vec<ClaimedList<'_>> {
        let lists = self.acknowledged(node).filter_map(|(list, report)| {
            let (packs, bytes) = (self.lists.get(&list.id)?, list.content_bytes(report.is_whole));
            Some(((list.id, report.is_whole, report.index), ClaimedList { bytes, packs, report }))
        });
        lists.collect::<BTreeMap<_, _>>().into_values().collect()
    }

    /// The pack of a part, if the node has acknowledged that part. Visits all packs.
    pub(crate) fn find(&self, node: &NodeId, part: &Part) -> Option<Pack> {
        let in_list =
            |list: &ClaimedList<'_>| list.parts().find(|(other, _)| other == part).map(|(_, pack)| pack);
        self.named(node).get(part).copied().or_else(|| self.lists_of(node).iter().find_map(in_list))
    }

    /// Whether a pack is retained. Visits all packs.
    pub(crate) fn lists(&self, id: &PackId) -> bool {
        let named =
            self.branches.iter().flat_map(|(catalog, _)| &catalog.entries).flat_map(|entry| &entry.packs);
        named.chain(self.lists.values().flat_map(|packs| packs.iter())).any(|pack| pack.id == *id)
    }
}
