//! Logic: read-only views of the replicator, for status reports, the driver and the simulator.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::{Held, NodeId, PackId, ServiceName, SnapshotId};

use super::Replicator;
use super::branch::Branch;
use super::catalog::Catalog;
use super::claimed::Claimed;
use super::claims::Claim;
use super::download::UNAVAILABLE_PENALTY;
use super::durability::DurabilityTracker;
use super::message::{Report, Request};
use super::part::{Pack, Part, Which};
use super::progress::Receipt;
use crate::limits;

/// The sizes of a replicator's in-memory tables, each bounded by [`crate::limits`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Load {
    /// Parts being downloaded.
    pub jobs: usize,
    /// Outstanding requests.
    pub requests: usize,
    /// Uploads in progress.
    pub serving: usize,
    /// Peers waiting for parts.
    pub waiting: usize,
    /// Known claims.
    pub claims: usize,
    /// Claims waiting to be relayed.
    pub pending: usize,
    /// Reports from replicas.
    pub reports: usize,
    /// Stored parts.
    pub parts: usize,
    /// Branches with a catalog.
    pub lines: usize,
    /// Catalogs that were requested.
    pub offers: usize,
    /// Partly received catalogs.
    pub drafts: usize,
}

/// A summary of the stored and missing parts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StorageSummary {
    /// Bytes stored in complete packs.
    pub pack_bytes: u64,
    /// Bytes stored in fragments.
    pub fragment_bytes: u64,
    /// Wanted parts that are not synced, excluding unavailable ones.
    pub missing_parts: usize,
    /// For each service, the wanted parts that no peer has supplied for a long time. The last packs of a
    /// primary that has failed and been replaced do not count.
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
    /// The sizes of the in-memory tables.
    #[must_use]
    pub fn load(&self) -> Load {
        Load {
            jobs: self.jobs.len() + self.backlog.len(),
            requests: self.jobs.in_flight(),
            serving: self.uploads.len(),
            waiting: self.uploads.waiting(),
            claims: self.claims.known(),
            pending: self.gossip.pending_claim_count(),
            reports: self.trackers.values().map(DurabilityTracker::len).sum(),
            parts: self.inventory.len(),
            lines: self.branches.len(),
            offers: self.gossip.offer_count(),
            drafts: self.gossip.draft_count(),
        }
    }

    /// Describes the pending downloads, moves and drops; empty if there are none.
    #[must_use]
    pub fn unfinished(&self) -> String {
        let lacking = self.missing.len() + self.listing.unread().len();
        let surplus = self.inventory.parts().filter(|part| !self.is_wanted(part)).count();
        let jobs = self.jobs.len();
        let moving = self.claim.moving;
        if lacking + surplus + jobs == 0 && moving.is_none() {
            return String::new();
        }
        format!(
            "{lacking} parts are not synced, {surplus} not dropped, {jobs} being fetched, moving to {moving:?}"
        )
    }

    /// Whether a request of this node is outstanding.
    #[must_use]
    pub fn awaits(&self, request: Request) -> bool {
        self.jobs.awaits(request)
    }

    /// This node's claim.
    #[must_use]
    pub fn claim(&self) -> Claim {
        self.claim
    }

    /// The newest catalog of a service's greatest known term.
    #[must_use]
    pub fn catalog(&self, service: &ServiceName) -> Option<&Arc<Catalog>> {
        self.branches.of(service).next()
    }

    /// The newest catalog of each branch of a service, greatest term first.
    pub fn catalogs(&self, service: &ServiceName) -> impl Iterator<Item = &Arc<Catalog>> {
        self.branches.of(service)
    }

    /// The ids of the entries of all catalogs.
    pub(crate) fn entry_ids(&self) -> impl Iterator<Item = SnapshotId> {
        self.branches.catalogs().flat_map(|catalog| &catalog.entries).map(|entry| entry.id)
    }

    /// The newest catalog of a branch.
    #[must_use]
    pub fn catalog_of_line(&self, branch: &Branch) -> Option<&Arc<Catalog>> {
        self.branches.get(branch)
    }

    /// On a branch's primary: the nodes whose storage limit keeps them from holding their share.
    #[must_use]
    pub fn capped(&self, branch: &Branch) -> Vec<NodeId> {
        self.trackers.get(branch).map(DurabilityTracker::capped).unwrap_or_default()
    }

    /// The total size of the stored parts.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.inventory.totals().iter().sum()
    }

    /// The bytes of this node's share that its storage limit excludes.
    #[must_use]
    pub fn short_bytes(&self) -> u64 {
        self.share.short_bytes()
    }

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
        catalog.snapshots().map(move |entry| KeptSnapshot {
            id: entry.id,
            held: Held { term: entry.term, seq: entry.seq },
            survives: (entry.added <= spread_to).then_some(level),
        })
    }

    /// Summarizes the stored and missing parts.
    #[must_use]
    pub fn stock(&self) -> StorageSummary {
        let mut unavailable = BTreeSet::new();
        for part in self.jobs.penalised(UNAVAILABLE_PENALTY) {
            // If the complete pack is also wanted, the fragment is encoded from it.
            let affected =
                self.share.of(part.pack).filter(|wanted| *wanted == part || part.which == Which::Whole);
            unavailable.extend(affected.filter(|wanted| self.missing.contains(wanted)));
        }
        let mut given_by_nobody: BTreeMap<ServiceName, usize> = BTreeMap::new();
        let expected = unavailable.iter().filter(|part| !self.is_left_behind(&part.pack));
        for branch in expected.filter_map(|part| self.listing.branches(&part.pack).first().copied()) {
            *given_by_nobody.entry(branch.service.clone()).or_default() += 1;
        }
        let [pack_bytes, fragment_bytes] = self.inventory.totals();
        let missing_parts = self.missing.len() - unavailable.len();
        StorageSummary { pack_bytes, fragment_bytes, missing_parts, given_by_nobody }
    }

    /// Whether a pack had not spread when its primary failed, and no successor lists it. A failover usually leaves such
    /// packs behind, and does not depend on them.
    fn is_left_behind(&self, pack: &PackId) -> bool {
        self.listing.mentions(pack).all(|(mention, pack)| {
            let branch = &mention.branch;
            let has_successor =
                self.branches.of(&branch.service).any(|other| other.version.term > branch.term);
            has_successor
                && !self.membership.is_alive(&branch.term.node)
                && pack.added > self.spread_to(branch)
        })
    }

    /// The snapshots of one of this node's branches that must stay listed however many follow them: the newest durable
    /// one, and the one that each replica is fetching.
    pub(crate) fn essential(&self, branch: &Branch) -> BTreeSet<SnapshotId> {
        let Some((tracker, catalog)) = self.trackers.get(branch).zip(self.branches.get(branch)) else {
            return BTreeSet::new();
        };
        let promised = catalog.snapshots().filter(|entry| tracker.is_durable(entry.added, catalog.tolerance));
        let next = |receipt: &Receipt| match receipt.transfer.filter(|transfer| transfer.target > 0) {
            Some(transfer) => catalog.snapshots().find(|entry| entry.added == transfer.target),
            None => catalog.snapshots().find(|entry| entry.added > receipt.report.to),
        };
        let fetched: BTreeMap<u64, SnapshotId> =
            tracker.receipts().filter_map(next).map(|entry| (entry.added, entry.id)).collect();
        let newest = promised.max_by_key(|entry| (entry.held(), entry.added)).map(|entry| entry.id);
        fetched.into_values().take(limits::TARGETS_MAX).chain(newest).collect()
    }

    /// As [`Replicator::said`], with everything that audits sample from.
    pub(crate) fn claimed(&self) -> Claimed {
        let mut claimed = Claimed::default();
        for (branch, tracker) in &self.trackers {
            let Some(catalog) = self.branches.get(branch) else { continue };
            let receipts = tracker.receipts().map(|receipt| (receipt.report.node, receipt.clone()));
            claimed.branches.push((catalog.clone(), receipts.collect()));
            let lists = self
                .listing
                .named_by(branch)
                .filter_map(|list| Some((list.id, self.listing.lists().get(&list.id)?.clone())));
            claimed.lists.extend(lists);
        }
        claimed
    }

    /// All reports for this node's branches, including those of nodes that failed an audit.
    #[must_use]
    pub fn said(&self) -> Acknowledgements {
        let trackers = self.trackers.iter();
        let branches = trackers
            .filter_map(|(branch, tracker)| Some((self.branches.get(branch)?.clone(), tracker.reports())));
        Acknowledgements { lines: branches.collect() }
    }
}
