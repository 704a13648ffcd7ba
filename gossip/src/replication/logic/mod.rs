//! Logic: the replication state machine. Each node runs one [`Replicator`], which decides what the node stores.
//!
//! ```text
//!   retained snapshots ──────▶┐                                      ┌─▶ messages to peers
//!   membership changes ──────▶│ Replicator::handle(now, event) ─▶ [Action] ─▶ upload, sync, rebuild or drop a part
//!   messages, I/O results ───▶┘                                      └─▶ on the primary: durability levels
//! ```
//!
//! Replication is pull-based. The primary publishes its retained snapshots in a [`Catalog`], which gossip carries to
//! every node. Each node computes the *parts* (complete packs or fragments) that it must hold, downloads the missing
//! ones, and reports what it has synced. Replicating new data, joining and repair are therefore the same mechanism.
//!
//! | Step | Modules |
//! |---|---|
//! | The primary publishes a catalog | `publish`, `thinning`, `superseded` |
//! | Catalogs and claims spread | `gossip`, `pages`, `branch`, `claims` |
//! | A node chooses its fragment and its parts | `placement`, `listing`, `lists`, `share`, `wants` |
//! | Parts are transferred or rebuilt | `target`, `backlog`, `download`, `jobs`, `sources`, `upload`, `rebuild` |
//! | Replicas acknowledge, and the primary counts | `holding`, `report`, `durability`, `site`, `progress` |
//!
//! Time, events and randomness are inputs. The driver must perform the returned actions in order. Only synced state
//! is relied on after a restart.
//!
//! The public [`Event`]s and [`Action`]s cover wire version 4. Pack lists, and reports of entries that were completed
//! out of order, pass through methods that only this crate's drivers call.
//!
//! Public names use older terms: a *line* is a branch, a *server* a primary, a *life* an incarnation, a *cut* an
//! erasure code and a *sheet* a fragment manifest. An entry is *spread* once it is durable and either every live
//! node has acknowledged it or 30 seconds have passed.

mod backlog;
mod branch;
mod catalog;
mod claimed;
mod claims;
pub mod codec;
mod config;
mod download;
mod durability;
mod event;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
mod generation;
mod gossip;
mod holding;
mod inventory;
mod jobs;
mod listing;
mod lists;
mod message;
mod pages;
mod part;
mod placement;
pub(crate) mod progress;
mod publish;
mod ranges;
mod rebuild;
mod report;
mod share;
mod site;
mod sources;
mod status;
mod superseded;
mod target;
#[cfg(test)]
mod tests;
pub(crate) mod thinning;
mod upload;
mod wants;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rand::Rng;
use sustain_proto::{KeyId, NodeId, ServiceName, SnapshotId};

pub use branch::Branch;
#[cfg(any(test, feature = "testing"))]
pub(crate) use branch::covers;
pub(crate) use branch::lineage_of;
pub(crate) use catalog::mentioned_packs;
pub use catalog::{Catalog, Entry, Signer, Version};
pub(crate) use claimed::Claimed;
#[cfg(any(test, feature = "testing"))]
pub(crate) use claims::mix;
pub use claims::{Buckets, Claim, Claims};
pub use config::ReplicatorConfig;
pub use durability::level;
pub use event::{Action, Event};
pub(crate) use generation::Generations;
pub(crate) use lists::Lists;
pub use message::{Message, Page, Refusal, Report, Request};
pub use part::{Pack, Part, Which};
pub(crate) use progress::Receipt;
pub use ranges::Ranges;
pub use site::SiteCopies;
pub use status::{Acknowledgements, KeptSnapshot, Load, StorageSummary};

pub use sustain_mesh::placement::membership_view::{MembershipView, OverlayCache};

use backlog::Backlog;
use branch::{Branches, Put};
use download::DownloadTimers;
use durability::DurabilityTracker;
use gossip::Gossip;
use holding::Holding;
use inventory::Inventory;
use jobs::Jobs;
use listing::Listing;
use placement::PlacementTimers;
use progress::Rate;
use publish::Retained;
use report::Reporter;
use share::Share;
use site::Site;
use sustain_mesh::placement::overlay::Overlay;
use target::Target;
use upload::Uploads;
use wants::{PendingDrop, Stale};

/// The minimum interval between recomputations of the overlay, which batches membership changes.
const OVERLAY_UPDATE_MS: u64 = 2_000;

/// The state that a node loads from disk at startup.
#[derive(Debug, Clone, Default)]
pub struct PersistedState {
    /// Its last claim.
    pub claim: Option<Claim>,
    /// Its catalogs.
    pub catalogs: Vec<Arc<Catalog>>,
    /// Its synced parts and their sizes.
    pub parts: Vec<(Part, u64)>,
}

/// The replication state machine of one node.
#[derive(Debug, Clone)]
pub struct Replicator {
    me: NodeId,
    config: ReplicatorConfig,
    signer: Arc<dyn Signer>,
    now_ms: u64,
    out: Vec<Action>,

    // The cluster.
    membership: MembershipView,
    overlays: OverlayCache,
    overlay: Arc<Overlay>,
    is_overlay_stale: bool,
    overlay_updated_ms: u64,

    // Metadata that every node shares.
    claims: Claims,
    branches: Branches,
    entry_hashes: BTreeMap<Branch, codec::EntryHashes>,
    /// The packs that the catalogs list.
    listing: Listing,
    gossip: Gossip,
    /// The keys of purged services.
    purged_keys: BTreeSet<KeyId>,

    // This node's share.
    claim: Claim,
    placement: PlacementTimers,
    /// The parts that this node must hold.
    share: Share,
    stale: Stale,
    /// Whether the share must be computed again for every pack, because the claim has changed.
    are_wants_stale: bool,
    inventory: Inventory,
    /// The parts of the share that are not synced.
    missing: BTreeSet<Part>,
    holding: Holding,
    /// The snapshots that the store has failed to import.
    unimported: BTreeSet<SnapshotId>,
    pending_drops: BTreeMap<Part, PendingDrop>,
    reporter: Reporter,

    // Transfers.
    targets: BTreeMap<Branch, Target>,
    backlog: Backlog,
    jobs: Jobs,
    rates: BTreeMap<ServiceName, Rate>,
    downloads: DownloadTimers,
    /// Increases whenever the download sources may have changed.
    epoch: u64,
    uploads: Uploads,

    // Branches of which this node is or was the primary.
    trackers: BTreeMap<Branch, DurabilityTracker>,
    /// Nodes that failed an audit.
    doubted: BTreeSet<NodeId>,
    site: Site,

    /// Counts the visits of packs, so that tests can show that work follows change.
    #[cfg(test)]
    visits: std::cell::Cell<u64>,
}

impl Replicator {
    /// Creates a replicator from persisted state. `incarnation` must exceed that of every earlier start; the time
    /// will do.
    #[must_use]
    pub fn new(
        me: NodeId,
        config: ReplicatorConfig,
        overlays: OverlayCache,
        incarnation: u64,
        persisted: PersistedState,
        signer: Arc<dyn Signer>,
    ) -> Self {
        let old = persisted.claim.filter(|claim| claim.node == me);
        let life = old.map_or(incarnation, |old| incarnation.max(old.life.saturating_add(1)));
        let claim = Claim { node: me, life, number: 0, index: None, moving: None };
        let claim = old.map_or(claim, |old| Claim { index: old.index, moving: old.moving, ..claim });
        let mut inventory = Inventory::default();
        persisted.parts.into_iter().for_each(|(part, bytes)| _ = inventory.put_synced(part, bytes));
        let mut replicator = Self {
            me,
            config,
            signer,
            now_ms: 0,
            out: Vec::new(),
            membership: MembershipView::default(),
            overlays,
            overlay: Arc::default(),
            claims: Claims::default(),
            claim,
            branches: Branches::default(),
            entry_hashes: BTreeMap::new(),
            listing: Listing::default(),
            gossip: Gossip::default(),
            purged_keys: BTreeSet::new(),
            epoch: 1,
            inventory,
            share: Share::new(config.storage_bytes_max),
            stale: Stale::default(),
            missing: BTreeSet::new(),
            holding: Holding::default(),
            unimported: BTreeSet::new(),
            targets: BTreeMap::new(),
            backlog: Backlog::default(),
            rates: BTreeMap::new(),
            pending_drops: BTreeMap::new(),
            jobs: Jobs::default(),
            uploads: Uploads::default(),
            reporter: Reporter::default(),
            trackers: BTreeMap::new(),
            doubted: BTreeSet::new(),
            site: Site::default(),
            are_wants_stale: true,
            placement: PlacementTimers::new(),
            is_overlay_stale: false,
            overlay_updated_ms: 0,
            downloads: DownloadTimers::new(),
            #[cfg(test)]
            visits: std::cell::Cell::new(0),
        };
        replicator.load_catalogs(persisted.catalogs);
        replicator
    }

    /// Loads the persisted catalogs. If the node stopped after storing one and before deleting those that it covers,
    /// they are deleted now.
    fn load_catalogs(&mut self, catalogs: Vec<Arc<Catalog>>) {
        for catalog in catalogs {
            let branch = catalog.line();
            let replaced = match self.branches.put(&catalog) {
                Put::Accepted { replaced } => replaced,
                Put::Covered { .. } => vec![branch],
                Put::Known | Put::TooMany => Vec::new(),
            };
            for Branch { service, term } in replaced {
                self.out.push(Action::Forget { service, term });
            }
        }
        self.stale.branches = self.branches.all().map(|(branch, _)| branch.clone()).collect();
        let own = self.branches.all().filter(|(_, catalog)| catalog.server == self.me);
        self.trackers =
            own.map(|(branch, catalog)| (branch.clone(), DurabilityTracker::of(catalog))).collect();
    }

    /// Handles one event and returns the actions to perform.
    pub fn handle(&mut self, now_ms: u64, event: Event, random: &mut dyn Rng) -> Vec<Action> {
        self.now_ms = now_ms.max(self.now_ms);
        match event {
            Event::Wake => self.downloads.wake(),
            Event::Alive { nodes } => self.on_alive(&nodes),
            Event::Dead { node } => self.on_dead(node),
            Event::Removed { node } => {
                self.on_dead(node);
                self.claims.remove(&node);
                self.membership.removed(&node);
                self.update_site();
                self.update_overlay();
            }
            Event::Compare { node } => self.send_digest(node, random),
            Event::Doubted { nodes } => self.on_doubted(nodes),
            Event::Retained { service, term, tolerance, warm, terms, merged, entries, lacking } => {
                let branch = Branch { service, term };
                self.on_retained(Retained { branch, tolerance, warm, terms, merged, entries, lacking });
            }
            Event::Message { from, message } => self.on_message(from, message, random),
            Event::Fetched { request, range, is_last } => self.on_fetched(request, range, is_last),
            Event::Failed { request } => self.on_failed(request, random),
            Event::Wrong { request } => self.on_wrong_bytes(request),
            Event::Synced { part } => self.inventory.synced(&part),
            Event::Lost { part } => self.on_lost(&part),
            Event::Made { part } => self.on_made(part),
            Event::NotMade { part } => self.on_not_made(part),
            Event::Served { to, request } => self.on_served(to, request),
        }
        self.run_due_steps(random);
        std::mem::take(&mut self.out)
    }

    /// As [`Replicator::handle`], for the report of a peer with wire version 5.
    pub(crate) fn handle_receipt(
        &mut self,
        now_ms: u64,
        (from, receipt): (NodeId, Receipt),
        random: &mut dyn Rng,
    ) -> Vec<Action> {
        self.now_ms = now_ms.max(self.now_ms);
        self.on_report(from, receipt);
        self.run_due_steps(random);
        std::mem::take(&mut self.out)
    }

    /// As an [`Event::Synced`] for each part. The actions are returned with those of the next event.
    pub(crate) fn add_synced(&mut self, parts: &[Part]) {
        parts.iter().for_each(|part| self.inventory.synced(part));
    }

    fn count_visit(&self) {
        #[cfg(test)]
        self.visits.set(self.visits.get() + 1);
    }

    /// Runs all steps that are due.
    fn run_due_steps(&mut self, random: &mut dyn Rng) {
        if self.overlay_update_ms() <= self.now_ms {
            self.update_overlay();
        }
        self.update_placement(random);
        self.update_wants();
        self.follow_inventory();
        self.complete_move();
        self.update_levels();
        self.release_superseded();
        self.run_durability_checks();
        self.update_wants();
        self.follow_inventory();
        self.send_reports();
        self.retry_catalog_requests();
        self.flush_claims();
        self.run_anti_entropy(random);
        self.schedule_downloads(random);
    }

    /// The time at which the driver must deliver [`Event::Wake`], unless another event comes first.
    #[must_use]
    pub fn wakes_ms(&self) -> u64 {
        let check_ms = self.trackers.values().map(DurabilityTracker::check_ms).min().unwrap_or(u64::MAX);
        let all = [
            self.overlay_update_ms(),
            check_ms,
            self.download_due_ms(),
            self.report_ms(),
            self.gossip.due_ms(),
            self.placement.due_ms(self.now_ms),
        ];
        all.into_iter().min().unwrap_or(u64::MAX).max(self.now_ms + 1)
    }

    fn on_message(&mut self, from: NodeId, message: Message, random: &mut dyn Rng) {
        match message {
            Message::Digest { catalogs, buckets } => self.on_digest(from, &catalogs, buckets.as_deref()),
            Message::Get { service, term, known } => self.on_get(from, &Branch { service, term }, &known),
            Message::Catalog(page) => self.on_page(from, *page),
            Message::Claims { .. } => {}
            Message::SignedClaims { claims, differing } => self.on_signed_claims(from, &claims, differing),
            Message::Ask { request, part, missing, is_stuck } => {
                self.on_ask(from, request, part, &missing, is_stuck);
            }
            Message::Grant { request, range } => self.on_grant(request, from, range),
            Message::Refuse { request, why } => self.on_refusal(from, request, why, random),
            Message::Have { part, ranges } => self.on_have(from, &part, ranges),
            Message::Report(report) => self.on_report(from, report.into()),
            Message::Counted { service, term, life, number, spread_to } => {
                self.on_counted(from, &Branch { service, term }, life, number, spread_to);
            }
        }
    }

    fn on_alive(&mut self, nodes: &[(NodeId, String)]) {
        let mut has_changed = false;
        for (node, label) in nodes {
            if self.membership.alive(*node, label) {
                has_changed = true;
                self.jobs.on_node_alive(node);
            }
        }
        if has_changed {
            self.update_site();
            self.update_overlay();
            self.epoch += 1;
            self.downloads.wake();
            if self.claim.index.is_some() && self.claim.number == 0 {
                self.announce_claim();
            }
        }
    }

    fn on_dead(&mut self, node: NodeId) {
        if self.membership.dead(self.now_ms, &node) {
            self.update_overlay();
            self.epoch += 1;
            self.downloads.wake();
            self.uploads.forget_node(&node);
            self.trackers.values_mut().for_each(|tracker| tracker.dead(&node));
            self.replace_dead_encoders();
        }
    }

    fn on_doubted(&mut self, nodes: BTreeSet<NodeId>) {
        self.doubted = nodes;
        let doubted = &self.doubted;
        self.trackers.values_mut().for_each(|tracker| tracker.doubt(doubted));
        self.update_levels();
    }

    /// Recomputes the overlay: now, or after [`OVERLAY_UPDATE_MS`] if it was just recomputed.
    fn update_overlay(&mut self) {
        self.is_overlay_stale = true;
        if self.now_ms < self.overlay_updated_ms + OVERLAY_UPDATE_MS && self.overlay_updated_ms > 0 {
            return;
        }
        self.is_overlay_stale = false;
        self.overlay_updated_ms = self.now_ms;
        if self.membership.count(self.now_ms, self.config.hold_off_ms) {
            self.overlay = self.overlays.get(self.membership.counting(), self.config.degree);
            self.claims.count(self.membership.counting());
            self.placement.invalidate();
            self.epoch += 1;
        }
    }

    /// The time of the next overlay update.
    fn overlay_update_ms(&self) -> u64 {
        let ends_ms = self.membership.next_ms(self.config.hold_off_ms).unwrap_or(u64::MAX);
        let due_ms = if self.is_overlay_stale { 0 } else { ends_ms };
        due_ms.max(self.overlay_updated_ms + OVERLAY_UPDATE_MS)
    }

    fn send(&mut self, to: NodeId, message: Message) {
        self.out.push(Action::Send { to, message });
    }
}
