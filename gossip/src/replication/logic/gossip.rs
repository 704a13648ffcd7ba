//! Logic: spreads catalogs and claims to every node. Updates are pushed to the neighbours at once, and periodic
//! anti-entropy with a random peer repairs whatever was lost.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use rand::seq::IteratorRandom;
use rand::{Rng, RngExt};
use sustain_proto::{KeyId, NodeId, ServiceName, Signature, Signed};

use super::Replicator;
use super::branch::{Branch, Put};
use super::catalog::{Catalog, Version};
use super::claims::{Buckets, Claim, is_signed};
use super::codec::EntryHashes;
use super::durability::DurabilityTracker;
use super::event::Action;
use super::message::{Message, Page};
use super::pages::{Drafts, PageOutcome, page_of};
use crate::limits;

/// The delay for batching claims before they are relayed.
const BATCH_MS: u64 = 50;
/// The timeout after which a catalog is requested from another node.
const REQUEST_TIMEOUT_MS: u64 = 400;
/// How long the only source may still answer after that. A full page takes 32 s at the least rate of the bulk lane.
const LATE_ANSWER_MS: u64 = 60_000;
/// One in this many anti-entropy rounds picks any node instead of a neighbour.
const FAR_ONE_IN: u32 = 4;
/// A catalog that peers have announced and this node has requested.
#[derive(Debug, Clone)]
struct Offer {
    number: u64,
    /// The peers that have it; the first was asked most recently.
    by: VecDeque<NodeId>,
    asked_ms: u64,
    /// Whether the complete catalog is requested, because a delta did not apply.
    is_whole: bool,
    /// Whether the only source has not answered in time. The next announcement repeats the request.
    is_late: bool,
}

impl Offer {
    /// The time at which another source is asked, or at which a late answer is no longer awaited.
    fn due_ms(&self) -> u64 {
        self.asked_ms + if self.is_late { LATE_ANSWER_MS } else { REQUEST_TIMEOUT_MS }
    }
}

/// The state of catalog and claim propagation.
#[derive(Debug, Clone, Default)]
pub(super) struct Gossip {
    offers: BTreeMap<Branch, Offer>,
    drafts: Drafts,
    /// The nodes whose claims wait to be relayed, each with the peer that sent the claim.
    pending_claims: Vec<(NodeId, Option<NodeId>)>,
    flush_ms: u64,
    anti_entropy_ms: u64,
}

impl Gossip {
    pub(super) fn offer_count(&self) -> usize {
        self.offers.len()
    }

    pub(super) fn draft_count(&self) -> usize {
        self.drafts.len()
    }

    pub(super) fn pending_claim_count(&self) -> usize {
        self.pending_claims.len()
    }

    /// The time of the next claim relay, catalog retry or anti-entropy round.
    pub(super) fn due_ms(&self) -> u64 {
        let flush_ms = if self.pending_claims.is_empty() { u64::MAX } else { self.flush_ms };
        let retry_ms = self.offers.values().map(Offer::due_ms).min();
        flush_ms.min(retry_ms.unwrap_or(u64::MAX)).min(self.anti_entropy_ms)
    }
}

impl Replicator {
    pub(super) fn on_digest(
        &mut self,
        from: NodeId,
        catalogs: &[(ServiceName, Version)],
        buckets: Option<&Buckets>,
    ) {
        let mut ours = Vec::new();
        let mut announced = BTreeSet::new();
        for (service, version) in catalogs.iter().take(limits::LINES_TOLD_MAX) {
            let branch = Branch { service: service.clone(), term: version.term };
            match self.branches.get(&branch).map(|catalog| catalog.version) {
                Some(known) if known.number > version.number => ours.push((service.clone(), known)),
                Some(known) if known.number == version.number => {}
                _ if self.branches.is_covered(&branch, version.number) => {
                    let versions = self.branches.versions(service);
                    ours.extend(versions.into_iter().map(|version| (service.clone(), version)));
                }
                _ => self.on_offer(from, &branch, version.number),
            }
            announced.insert(branch);
        }
        if let Some(buckets) = buckets {
            let missing = self.branches.all().filter(|(branch, _)| !announced.contains(branch));
            ours.extend(missing.map(|(branch, catalog)| (branch.service.clone(), catalog.version)));
            let differing = self.claims.difference(buckets);
            if differing != 0 {
                let claims = self.claims.differing(buckets);
                self.send(from, Message::SignedClaims { claims, differing });
            }
        }
        self.announce_catalogs(from, ours);
    }

    /// Announces catalog versions to a node.
    fn announce_catalogs(&mut self, to: NodeId, mut catalogs: Vec<(ServiceName, Version)>) {
        catalogs.sort_unstable();
        catalogs.dedup();
        catalogs.truncate(limits::LINES_TOLD_MAX);
        if !catalogs.is_empty() {
            self.send(to, Message::Digest { catalogs, buckets: None });
        }
    }

    fn on_offer(&mut self, from: NodeId, branch: &Branch, number: u64) {
        let now_ms = self.now_ms;
        if self.gossip.offers.len() >= limits::LINES_TOLD_MAX && !self.gossip.offers.contains_key(branch) {
            return;
        }
        let fresh = Offer { number, by: VecDeque::new(), asked_ms: now_ms, is_whole: false, is_late: false };
        let offer = self.gossip.offers.entry(branch.clone()).or_insert(fresh);
        let is_first = offer.by.is_empty() || offer.number < number || offer.is_late;
        // A late source may be dead, so it must not keep this node from an older version that another peer has.
        if offer.number < number || (offer.is_late && offer.number > number) {
            offer.number = number;
            offer.by.clear();
        }
        if offer.number == number && offer.by.len() < limits::OFFERS_MAX && !offer.by.contains(&from) {
            offer.by.push_back(from);
        }
        if is_first {
            self.request_catalog(from, branch);
        }
    }

    /// Requests a branch's newest catalog, or the missing part of it.
    fn request_catalog(&mut self, from: NodeId, branch: &Branch) {
        let now_ms = self.now_ms;
        let Some(offer) = self.gossip.offers.get_mut(branch) else { return };
        offer.asked_ms = now_ms;
        offer.is_late = false;
        let known = match self.gossip.drafts.progress(branch, &from) {
            Some(progress) => vec![progress],
            None if offer.is_whole => Vec::new(),
            None => self.branches.versions(&branch.service),
        };
        let Branch { service, term } = branch.clone();
        self.send(from, Message::Get { service, term, known });
    }

    /// Retries timed-out catalog requests with other peers. An offer without another source stays for a while, because
    /// on a slow link every answer is late.
    pub(super) fn retry_catalog_requests(&mut self) {
        let mut retries = Vec::new();
        for (branch, offer) in &mut self.gossip.offers {
            if self.now_ms < offer.due_ms() {
                continue;
            }
            if offer.by.len() > 1 {
                offer.by.rotate_left(1);
                retries.extend(offer.by.front().map(|next| (*next, branch.clone())));
            } else if offer.is_late {
                offer.by.clear();
            } else {
                offer.is_late = true;
            }
        }
        self.gossip.offers.retain(|_, offer| !offer.by.is_empty());
        for (node, branch) in retries {
            self.request_catalog(node, &branch);
        }
    }

    pub(super) fn on_get(&mut self, from: NodeId, branch: &Branch, known: &[Version]) {
        if let Some(catalog) = self.branches.get(branch) {
            let page = page_of(catalog, known);
            self.send(from, Message::Catalog(Box::new(page)));
        }
    }

    /// Handles a page of a catalog.
    pub(super) fn on_page(&mut self, from: NodeId, page: Page) {
        let branch = page.catalog.line();
        let known = self.branches.get(&branch);
        if known.is_some_and(|known| known.version.number >= page.catalog.version.number) {
            return;
        }
        let Some(offer) = self.gossip.offers.get_mut(&branch).filter(|offer| offer.by.contains(&from)) else {
            // The primary pushes its changes unasked. If they do not apply, the digest that follows triggers a
            // request.
            let catalog =
                known.filter(|_| from == branch.term.node).and_then(|known| page.checked_onto(known));
            if let Some(catalog) = catalog {
                let mut hashes = self.entry_hashes.remove(&branch).unwrap_or_default();
                if catalog.is_signed_with(&*self.signer, &mut hashes) {
                    self.adopt_hashed(catalog, hashes, Some(from));
                }
            }
            return;
        };
        let is_last_try = offer.is_whole;
        // The complete catalog was requested, but this answers an earlier request and may no longer apply.
        let is_overtaken =
            is_last_try && page.since.is_some() && page.since != self.gossip.drafts.progress(&branch, &from);
        let mut hashes = self.entry_hashes.remove(&branch).unwrap_or_default();
        match self.gossip.drafts.take(self.now_ms, from, page, &self.branches) {
            PageOutcome::Whole(catalog, _) if catalog.is_signed_with(&*self.signer, &mut hashes) => {
                self.adopt_hashed(*catalog, hashes, Some(from));
            }
            PageOutcome::Whole(_, true) | PageOutcome::Inapplicable if !is_last_try => {
                offer.is_whole = true;
                self.gossip.drafts.forget(&branch);
                self.request_catalog(from, &branch);
            }
            PageOutcome::Whole(..) | PageOutcome::Inapplicable if is_overtaken => {}
            PageOutcome::Whole(..) | PageOutcome::Inapplicable => {
                self.misbehaved(from, &branch, "a catalog without a valid signature of its primary")
            }
            PageOutcome::Wrong(what) => self.misbehaved(from, &branch, what),
            PageOutcome::More => self.request_catalog(from, &branch),
            PageOutcome::Old => {}
        }
    }

    /// Reports a node that sent an invalid catalog, and stops asking it for this branch.
    fn misbehaved(&mut self, node: NodeId, branch: &Branch, what: &'static str) {
        self.gossip.drafts.forget(branch);
        if let Some(offer) = self.gossip.offers.get_mut(branch) {
            offer.by.retain(|other| *other != node);
        }
        self.out.push(Action::Misbehaved { node, what });
    }

    /// As [`Replicator::adopt`], and keeps the hashes of the entries for the branch's next catalog.
    pub(super) fn adopt_hashed(&mut self, catalog: Catalog, hashes: EntryHashes, from: Option<NodeId>) {
        let branch = catalog.line();
        self.adopt(Arc::new(catalog), from);
        if self.branches.get(&branch).is_some() {
            self.entry_hashes.insert(branch, hashes);
        }
    }

    /// Accepts a catalog if it is the newest of its branch, and announces it to the neighbours.
    pub(super) fn adopt(&mut self, catalog: Arc<Catalog>, from: Option<NodeId>) {
        if catalog.is_purged(&self.purged_keys) {
            return self.reject(&catalog);
        }
        if from.is_some() && self.supersede_own_catalog(&catalog) {
            return;
        }
        let (branch, version) = (catalog.line(), catalog.version);
        let before = self.branches.get(&branch).cloned();
        let put = self.branches.put(&catalog);
        self.gossip.drafts.forget(&branch);
        if self.gossip.offers.get(&branch).is_some_and(|offer| offer.number <= version.number) {
            self.gossip.offers.remove(&branch);
        }
        let replaced = match put {
            Put::Known => return,
            Put::TooMany => {
                let Branch { service, term } = branch;
                return self.out.push(Action::TooMuch { service, term, what: "unmerged branches" });
            }
            Put::Covered { was_known } => {
                if let Some(from) = from {
                    let versions = self.branches.versions(&branch.service).into_iter();
                    let ours = versions.map(|version| (branch.service.clone(), version)).collect();
                    self.announce_catalogs(from, ours);
                }
                return if was_known {
                    self.remove_branch(&branch)
                };
            }
            Put::Accepted { replaced } => replaced,
        };
        self.out.push(Action::Remember { catalog: Arc::clone(&catalog) });
        replaced.iter().for_each(|branch| self.remove_branch(branch));
        if before.is_none() {
            self.reporter.force(&branch);
        }
        self.epoch += 1;
        self.stale.branches.insert(branch.clone());
        // The erasure code may have changed.
        self.placement.invalidate();
        if catalog.server == self.me {
            let tracker =
                self.trackers.entry(branch.clone()).or_insert_with(|| DurabilityTracker::of(&catalog));
            tracker.doubt(&self.doubted);
        }
        let is_own = catalog.server == self.me && from.is_none();
        let new = before.filter(|_| is_own).and_then(|before| Page::between(&before, &catalog));
        // The sender notifies its own neighbours.
        let announced = from.map(|from| self.overlay.near(&from).clone()).unwrap_or_default();
        for node in self.overlay.near(&self.me).clone() {
            let knows = Some(node) == from || node == catalog.server || announced.contains(&node);
            if !knows && self.membership.is_alive(&node) {
                if let Some(page) = &new {
                    self.send(node, Message::Catalog(Box::new(page.clone())));
                }
                self.announce_catalogs(node, vec![(branch.service.clone(), version)]);
            }
        }
    }

    /// Sets the keys of all purged services. Their catalogs are removed and no longer accepted, so their parts are
    /// dropped. The actions are returned with those of the next event.
    pub(crate) fn set_purged_keys(&mut self, keys: BTreeSet<KeyId>) {
        let purged: Vec<_> = self.branches.catalogs().filter(|it| it.is_purged(&keys)).cloned().collect();
        purged.iter().for_each(|catalog| self.reject(catalog));
        self.purged_keys = keys;
    }

    /// Removes the catalogs of a purged service that list no snapshot, and so name no key. Should one belong to a later
    /// service of the name, its next version is accepted again.
    pub(crate) fn remove_empty_catalogs(&mut self, service: &ServiceName) {
        let empty: Vec<_> = self.branches.of(service).filter(|it| it.entries.is_empty()).cloned().collect();
        empty.iter().for_each(|catalog| self.reject(catalog));
    }

    fn reject(&mut self, catalog: &Catalog) {
        self.branches.reject(catalog);
        self.remove_branch(&catalog.line());
    }

    /// Removes all state of a replaced branch.
    fn remove_branch(&mut self, branch: &Branch) {
        self.trackers.remove(branch);
        self.reporter.forget(branch);
        self.gossip.offers.remove(branch);
        self.gossip.drafts.forget(branch);
        self.epoch += 1;
        self.stale.branches.insert(branch.clone());
        self.targets.remove(branch);
        self.entry_hashes.remove(branch);
        if self.branches.of(&branch.service).next().is_none() {
            self.rates.remove(&branch.service);
        }
        self.placement.invalidate();
        let Branch { service, term } = branch.clone();
        self.out.push(Action::Forget { service, term });
    }

    /// Handles signed claims, which any node may relay.
    pub(super) fn on_signed_claims(&mut self, from: NodeId, claims: &[Signed<Claim>], differing: u64) {
        self.send_newer_claims(from, claims.iter().map(|claim| &claim.body), differing);
        for claim in claims.iter().take(limits::CLAIMS_MAX) {
            let Signed { body, signature } = claim;
            let is_new =
                if body.node == self.me { body.is_after(&self.claim) } else { self.claims.is_news(body) };
            if !is_new {
                continue;
            }
            if !is_signed(claim, &*self.signer) {
                return self.out.push(Action::Misbehaved {
                    node: from,
                    what: "a claim without a valid signature of its node",
                });
            }
            if body.node == self.me {
                self.supersede_claim(body)
            } else {
                self.accept_claim(from, *body, Some(*signature))
            }
        }
    }

    fn send_newer_claims<'a>(
        &mut self,
        from: NodeId,
        theirs: impl Iterator<Item = &'a Claim>,
        differing: u64,
    ) {
        let newer = if differing == 0 { Vec::new() } else { self.claims.newer(theirs, differing) };
        if !newer.is_empty() {
            self.send(from, Message::SignedClaims { claims: newer, differing: 0 });
        }
    }

    fn accept_claim(&mut self, from: NodeId, claim: Claim, signature: Option<Signature>) {
        if self.claims.put(claim, signature) {
            self.epoch += 1;
            self.placement.invalidate();
            self.queue_claim(claim.node, Some(from));
        }
    }

    /// Supersedes a claim made by a forgotten incarnation of this node.
    fn supersede_claim(&mut self, claim: &Claim) {
        self.claim.life = claim.life.saturating_add(1);
        self.announce_claim();
    }

    /// Persists and announces this node's current claim.
    pub(super) fn announce_claim(&mut self) {
        self.claim.number = self.claim.number.saturating_add(1);
        let signed = self.claim.sign(&*self.signer);
        self.claims.put(self.claim, Some(signed.signature));
        self.epoch += 1;
        self.out.push(Action::Keep { claim: self.claim });
        self.queue_claim(self.me, None);
    }

    fn queue_claim(&mut self, claimed: NodeId, from: Option<NodeId>) {
        if self.gossip.pending_claims.len() < limits::CLAIMS_PASSED_MAX {
            if self.gossip.pending_claims.is_empty() {
                self.gossip.flush_ms = self.now_ms + BATCH_MS;
            }
            self.gossip.pending_claims.push((claimed, from));
        }
    }

    /// Relays the batched claims, if it is time.
    pub(super) fn flush_claims(&mut self) {
        if self.gossip.pending_claims.is_empty() || self.now_ms < self.gossip.flush_ms {
            return;
        }
        let pending = std::mem::take(&mut self.gossip.pending_claims);
        for node in self.overlay.near(&self.me).clone() {
            let news = pending.iter().filter(|(_, from)| *from != Some(node));
            let claims: Vec<_> = news.filter_map(|(claimed, _)| self.claims.signed(claimed)).collect();
            if !claims.is_empty() && self.membership.is_alive(&node) {
                self.send(node, Message::SignedClaims { claims, differing: 0 });
            }
        }
    }

    /// Starts an anti-entropy round with a random peer, if it is time.
    pub(super) fn run_anti_entropy(&mut self, random: &mut dyn Rng) {
        if self.now_ms < self.gossip.anti_entropy_ms {
            return;
        }
        let interval_ms = self.config.compare_ms.max(2);
        self.gossip.anti_entropy_ms =
            self.now_ms + random.random_range(interval_ms / 2..interval_ms + interval_ms / 2);
        let far = random.random_ratio(1, FAR_ONE_IN);
        let partner = if far {
            self.membership.all_alive().filter(|node| *node != self.me).choose(random)
        } else {
            let near = self.overlay.near(&self.me).iter().filter(|node| self.membership.is_alive(node));
            near.copied().choose(random)
        };
        if let Some(node) = partner {
            self.send_digest(node, random);
        }
    }

    /// Sends a digest. The peer answers with what it has in addition, and requests what it lacks.
    pub(super) fn send_digest(&mut self, node: NodeId, random: &mut dyn Rng) {
        let mut catalogs: Vec<(ServiceName, Version)> =
            self.branches.all().map(|(branch, catalog)| (branch.service.clone(), catalog.version)).collect();
        if catalogs.len() > limits::LINES_TOLD_MAX {
            // Send a different subset each time.
            let first = random.random_range(0..catalogs.len());
            catalogs.rotate_left(first);
            catalogs.truncate(limits::LINES_TOLD_MAX);
        }
        self.send(node, Message::Digest { catalogs, buckets: Some(Box::new(self.claims.buckets())) });
    }
}
