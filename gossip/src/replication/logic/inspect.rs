//! Logic: read-only views of the replicator, for status reports, the driver and the simulator.

use std::sync::Arc;

use sustain_proto::{NodeId, ServiceName};

use super::Replicator;
use super::branch::Branch;
use super::catalog::Catalog;
use super::claims::Claim;
use super::durability_tracker::DurabilityTracker;
use super::message::Request;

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

impl Replicator {
    /// The sizes of the in-memory tables.
    #[must_use]
    pub fn load(&self) -> Load {
        Load {
            jobs: self.jobs.len(),
            requests: self.jobs.in_flight(),
            serving: self.uploads.len(),
            waiting: self.uploads.waiting(),
            claims: self.claims.known(),
            pending: self.pending_claims.len(),
            reports: self.trackers.values().map(DurabilityTracker::len).sum(),
            parts: self.inventory.len(),
            lines: self.branches.len(),
            offers: self.offers.len(),
            drafts: self.drafts.len(),
        }
    }

    /// Describes the pending downloads, moves and drops; empty if there are none.
    #[must_use]
    pub fn unfinished(&self) -> String {
        let lacking = self.wants.keys().filter(|part| !self.inventory.is_synced(part)).count();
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
        self.inventory.bytes()
    }

    /// The bytes of this node's share that its storage limit excludes.
    #[must_use]
    pub fn short_bytes(&self) -> u64 {
        self.short_bytes
    }
}
