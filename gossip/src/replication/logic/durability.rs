//! Logic: durability tracking on the primary. It counts the replicas' reports, computes how many losses each snapshot
//! survives, and permits replicas to drop parts that it no longer relies on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_mesh::placement::holdings::Fragment;
use sustain_proto::{Held, NodeId, ServiceName, SnapshotId};

use super::Replicator;
use super::branch::Branch;
use super::catalog::{Catalog, Entry, Requirement};
use super::event::Action;
use super::message::{Message, Report};
use super::progress::Receipt;
use super::report::shared_delay_ms;
use super::site::{OffSite, Site};

/// After this time a durable entry counts as spread, even if some nodes have not reported it.
const SPREAD_MS: u64 = 30_000;
/// The interval between checks for spread entries, and the shorter one while a superseded entry is unavailable.
const CHECK_MS: u64 = 5_000;
const STALLED_CHECK_MS: u64 = 1_000;
/// The interval after abandoning an entry, since the next one may be unavailable too.
const ABANDONED_CHECK_MS: u64 = 250;

/// The primary's record of what each replica has synced of one branch.
#[derive(Debug, Clone, Default)]
pub(super) struct DurabilityTracker {
    /// Whether this node still publishes the branch, rather than being its former primary.
    is_live: bool,
    reports: BTreeMap<NodeId, Receipt>,
    /// Nodes that failed an audit. Their reports do not count.
    doubted: BTreeSet<NodeId>,
    /// For a node whose newest report could not be confirmed, the earlier report that is still relied on.
    relied_on: BTreeMap<NodeId, Receipt>,
    levels: BTreeMap<u64, Option<usize>>,
    pub(super) off_site: Arc<OffSite>,
    /// The entries that are not durable at any level, because they must survive the loss of the site and do not.
    confined: BTreeSet<u64>,
    published_ms: BTreeMap<u64, u64>,
    /// While the newest snapshot is not durable: the newest that is, and when the next one was published.
    lag: Option<(Option<Held>, u64)>,
    /// Entries up to this number were reported durable.
    promised_to: u64,
    spread_to: u64,
    is_stale: bool,
    /// Snapshots that the store has replaced. They stay listed until their replacements are durable.
    pub(super) superseded: BTreeSet<SnapshotId>,
    /// Snapshots that no node could supply. Another branch may still list them, but this one does not do so again.
    pub(super) abandoned: BTreeSet<SnapshotId>,
    /// The lowest number that any node had acknowledged at the last check.
    stalled_at: Option<u64>,
    /// That number when an entry was last abandoned, until the reports show the effect.
    abandoned_at: Option<u64>,
    /// Whether levels have changed since superseded entries were last checked.
    pub(super) levels_changed: bool,
    /// The times of the next checks for spread and for unavailable entries. New snapshots do not postpone them, or
    /// frequent ones would do so forever.
    check_ms: u64,
    stall_check_ms: u64,
}

/// The losses that an entry survives according to these reports.
fn level_of<'a>(requirement: Requirement, reports: impl Iterator<Item = &'a Receipt>) -> Option<usize> {
    let (mut all, mut whole) = (0, 0);
    let mut is_held = [false; Fragment::MAX as usize + 1];
    for Receipt { report, .. } in reports.filter(|receipt| receipt.meets(requirement)) {
        all += 1;
        match report.index {
            _ if report.is_whole => whole += 1,
            Some(index) => is_held[usize::from(index)] = true,
            None => {}
        }
    }
    match requirement.needed {
        1 => level(1, all, 0),
        needed => level(needed, whole, is_held.iter().filter(|is_held| **is_held).count()),
    }
}

/// Whether an entry survives the loss of the site according to these reports.
fn is_off_site<'a>(
    site: &Site,
    requirement: Requirement,
    reports: impl Iterator<Item = &'a Receipt>,
) -> bool {
    level_of(requirement, reports.filter(|receipt| !site.contains(&receipt.report.node))).is_some()
}

impl DurabilityTracker {
    /// A tracker for a branch that this node published earlier. Any of its entries may have been reported durable.
    pub(super) fn of(catalog: &Catalog) -> Self {
        let (promised_to, spread_to) = (catalog.version.number, catalog.spread_to);
        Self { promised_to, spread_to, is_stale: true, ..Self::default() }
    }

    /// Starts or continues publishing the branch. Entries up to `already` may have been reported durable before.
    pub(super) fn begin(&mut self, now_ms: u64, already: u64, catalog: &Catalog) {
        if !self.is_live {
            self.promised_to = self.promised_to.max(already);
            (self.check_ms, self.stall_check_ms) = (now_ms + CHECK_MS, now_ms + CHECK_MS);
        }
        self.is_live = true;
        self.is_stale = true;
        self.spread_to = self.spread_to.max(catalog.spread_to);
        let published_ms = |entry: &Entry| self.published_ms.get(&entry.added).copied().unwrap_or(now_ms);
        self.published_ms = catalog.entries.iter().map(|entry| (entry.added, published_ms(entry))).collect();
    }

    /// The time of the next check.
    pub(super) fn check_ms(&self) -> u64 {
        self.check_ms.min(self.stall_check_ms)
    }

    pub(super) fn is_live(&self) -> bool {
        self.is_live
    }

    pub(super) fn spread_to(&self) -> u64 {
        self.spread_to
    }

    /// Marks the entries up to `to` as reported durable.
    #[cfg(test)]
    pub(super) fn promise(&mut self, to: u64) {
        self.promised_to = to;
    }

    /// The lowest number that these nodes have acknowledged, if all have reported. Also returns whether it is stable:
    /// unchanged since the last check, or reported since an entry was abandoned.
    pub(super) fn stalled_at(&mut self, nodes: impl Iterator<Item = NodeId>) -> Option<(u64, bool)> {
        let seen: Option<BTreeSet<u64>> =
            nodes.map(|node| Some(self.reports.get(&node)?.report.to)).collect();
        let now = seen.and_then(|seen| seen.first().copied());
        let before = std::mem::replace(&mut self.stalled_at, now);
        let is_reported_since = |now| self.abandoned_at.is_some_and(|at| at < now);
        now.map(|now| (now, before == Some(now) || is_reported_since(now)))
    }

    /// Records the number after which an entry was abandoned, or clears it.
    pub(super) fn set_abandoned_at(&mut self, to: Option<u64>) {
        self.abandoned_at = to;
    }

    /// Whether the entry after `to` was abandoned and the reports do not reflect that yet.
    pub(super) fn has_just_abandoned(&self, to: u64) -> bool {
        self.abandoned_at == Some(to)
    }

    /// Whether an entry was ever reported durable.
    pub(super) fn was_promised(&self, added: u64) -> bool {
        added <= self.promised_to
    }

    /// Whether an entry is durable according to the current reports.
    pub(super) fn is_durable(&self, added: u64, tolerance: u8) -> bool {
        self.levels.get(&added).is_some_and(|level| *level >= Some(usize::from(tolerance)))
            && !self.confined.contains(&added)
    }

    /// Makes the next update count the reports again.
    pub(super) fn invalidate(&mut self) {
        self.is_stale = true;
    }

    /// Counts the reports. Returns the entries whose level, or whose survival of the site's loss, has changed.
    fn count(&mut self, catalog: &Catalog, site: &Site) -> Vec<(SnapshotId, Option<usize>)> {
        let (mut levels, mut off_site, mut confined) = (BTreeMap::new(), OffSite::default(), BTreeSet::new());
        let (is_required, mut changed) = (site.is_required(&catalog.service), Vec::new());
        for (entry, requirement) in catalog.requirements() {
            let level = level_of(requirement, self.counted());
            let survives = level.is_some() && is_off_site(site, requirement, self.counted());
            let is_confined = is_required && !survives;
            levels.insert(entry.added, level);
            if survives {
                off_site.ids.insert(entry.id);
                off_site.newest = off_site.newest.max((!entry.is_staged()).then(|| entry.held()));
            }
            if is_confined {
                confined.insert(entry.added);
            } else if level >= Some(usize::from(catalog.tolerance)) {
                self.promised_to = self.promised_to.max(entry.added);
            }
            if self.levels.get(&entry.added) != Some(&level)
                || self.off_site.ids.contains(&entry.id) != survives
                || self.confined.contains(&entry.added) != is_confined
            {
                changed.push((entry.id, level));
            }
        }
        self.levels_changed |= self.levels != levels || self.confined != confined;
        (self.levels, self.off_site, self.confined) = (levels, Arc::new(off_site), confined);
        changed
    }

    /// Whether the replicas together cannot rebuild an entry, according to their reports.
    pub(super) fn is_unrecoverable(&self, added: u64) -> bool {
        self.levels.get(&added).is_none_or(Option::is_none)
    }

    pub(super) fn len(&self) -> usize {
        self.reports.len()
    }

    /// Each node's newest report, including those that do not count.
    pub(super) fn reports(&self) -> BTreeMap<NodeId, Report> {
        self.reports.iter().map(|(node, receipt)| (*node, receipt.report.clone())).collect()
    }

    /// The same, in full.
    pub(super) fn receipts(&self) -> impl Iterator<Item = &Receipt> {
        self.reports.values()
    }

    /// While the newest snapshot is not durable: the newest that is, and when the next one was published.
    pub(super) fn lag(&self) -> Option<(Option<Held>, u64)> {
        self.lag
    }

    fn update_lag(&mut self, now_ms: u64, catalog: &Catalog) {
        let durable = catalog.snapshots().filter(|entry| self.is_durable(entry.added, catalog.tolerance));
        let durable = durable.map(Entry::held).max();
        let pending = catalog.snapshots().filter(|entry| Some(entry.held()) > durable);
        let since_ms =
            pending.map(|entry| self.published_ms.get(&entry.added).copied().unwrap_or(now_ms)).min();
        // The first pending snapshot may no longer be listed.
        let earlier_ms =
            self.lag.filter(|(before, _)| *before == durable).map_or(now_ms, |(_, since_ms)| since_ms);
        self.lag = since_ms.map(|since_ms| (durable, since_ms.min(earlier_ms)));
    }

    /// The nodes whose storage limit keeps them from holding their share.
    pub(super) fn capped(&self) -> Vec<NodeId> {
        self.reports.iter().filter(|(_, receipt)| receipt.report.is_capped).map(|(node, _)| *node).collect()
    }

    /// Discards a dead member's report until it reports again.
    pub(super) fn dead(&mut self, node: &NodeId) {
        self.is_stale |= self.reports.remove(node).is_some();
        self.relied_on.remove(node);
    }

    /// Sets the nodes whose reports do not count.
    pub(super) fn doubt(&mut self, doubted: &BTreeSet<NodeId>) {
        self.is_stale |= self.doubted != *doubted;
        self.doubted.clone_from(doubted);
    }

    /// The reports that count.
    fn counted(&self) -> impl Iterator<Item = &Receipt> {
        self.reports.values().filter(|receipt| !self.doubted.contains(&receipt.report.node))
    }

    /// Whether the report `relied_on` can be released: every entry that was reported durable stays durable without
    /// it, or all nodes have reported and it makes no difference.
    fn may_release(
        &self,
        catalog: &Catalog,
        site: &Site,
        relied_on: &Receipt,
        have_all_reported: bool,
    ) -> bool {
        let tolerance = Some(usize::from(catalog.tolerance));
        let others = || self.counted().filter(|other| other.report.node != relied_on.report.node);
        let mut promised = catalog.requirements().filter(|(entry, _)| entry.added <= self.promised_to);
        promised.all(|(_, requirement)| {
            let level = level_of(requirement, self.counted());
            let keeps_level = level >= tolerance
                || (have_all_reported && level >= level_of(requirement, others().chain([relied_on])));
            keeps_level
                && (!site.is_required(&catalog.service)
                    || is_off_site(site, requirement, self.counted())
                    || (have_all_reported && !is_off_site(site, requirement, others().chain([relied_on]))))
        })
    }
}

/// Whether `new` acknowledges every listed part that `old` does.
fn is_superset(catalog: &Catalog, new: &Receipt, old: &Receipt) -> bool {
    let is_kept = |entry: &Entry| !old.also.contains(entry.added) || new.has(entry.added);
    old.report.is_whole == new.report.is_whole
        && (old.report.index == new.report.index || new.report.is_whole)
        && old.report.to <= new.report.to
        && (old.also.is_empty() || catalog.entries.iter().all(is_kept))
}

impl Replicator {
    /// Replaces a node's report, and confirms it unless the previous one is still relied on.
    pub(super) fn on_report(&mut self, from: NodeId, mut receipt: Receipt) {
        let Report { node, term, life, number, .. } = receipt.report;
        let branch = Branch { service: receipt.report.service.clone(), term };
        let Some(catalog) = self.branches.get(&branch).cloned() else { return };
        let Some(tracker) = self.trackers.get_mut(&branch) else { return };
        if node != from || from == self.me || !self.membership.is_alive(&from) {
            return;
        }
        receipt.report.to = receipt.report.to.min(catalog.version.number);
        receipt.also.remove(catalog.version.number + 1, u64::MAX);
        let known = tracker.reports.get(&from).map(|known| (known.report.life, known.report.number));
        if let Some((last, _)) = known.filter(|known| *known > (life, number)) {
            if last > life {
                self.on_stale_incarnation(from, &branch, last);
            }
            return;
        }
        let before = tracker.reports.insert(from, receipt.clone());
        tracker.is_stale |=
            before.as_ref().is_none_or(|old| old.report != receipt.report || old.also != receipt.also);
        let relied_on = match tracker.relied_on.get(&from).cloned().or(before) {
            // A new incarnation may have lost its data, so the old report cannot be relied on.
            Some(old) if old.report.life == life => old,
            _ => receipt.clone(),
        };
        let has_reported = |node: NodeId| node == self.me || tracker.reports.contains_key(&node);
        let have_all_reported = || self.membership.all_alive().all(has_reported);
        if !is_superset(&catalog, &receipt, &relied_on)
            && !tracker.may_release(&catalog, &self.site, &relied_on, have_all_reported())
        {
            tracker.relied_on.insert(from, relied_on);
            return self.update_levels();
        }
        tracker.relied_on.remove(&from);
        // Lower the published levels before allowing the node to drop anything.
        self.update_levels();
        let spread_to = self.spread_to(&branch);
        let Branch { service, term } = branch;
        self.send(from, Message::Counted { service, term, life, number, spread_to });
    }

    /// Handles a report from an incarnation older than the last known one: the node was reinstalled and its clock is
    /// behind. Its earlier data may be gone, so its report is discarded, and it is sent its old claim to supersede.
    fn on_stale_incarnation(&mut self, node: NodeId, branch: &Branch, life: u64) {
        if let Some(tracker) = self.trackers.get_mut(branch) {
            tracker.dead(&node);
        }
        self.update_levels();
        // If that claim has not arrived here yet, the node's next report triggers this again.
        let claim = self.claims.signed(&node).filter(|claim| claim.body.life >= life);
        if let Some(claim) = claim {
            self.send(node, Message::SignedClaims { claims: vec![claim], differing: 0 });
        }
    }

    /// Emits the level of each snapshot whose level has changed. If several of this node's branches list a snapshot,
    /// the greatest term decides.
    pub(super) fn update_levels(&mut self) {
        let stale = self.trackers.iter().filter(|(_, tracker)| tracker.is_stale);
        let services: BTreeSet<ServiceName> = stale.map(|(branch, _)| branch.service.clone()).collect();
        let mut seen: BTreeSet<SnapshotId> = BTreeSet::new();
        for (branch, tracker) in
            self.trackers.iter_mut().rev().filter(|(branch, _)| services.contains(&branch.service))
        {
            let Some(catalog) = self.branches.get(branch) else { continue };
            let others = catalog.entries.iter().map(|entry| entry.id);
            if !tracker.is_stale {
                seen.extend(others);
                continue;
            }
            tracker.is_stale = false;
            for (id, level) in tracker.count(catalog, &self.site) {
                if !seen.contains(&id) {
                    self.out.push(Action::Level { service: branch.service.clone(), id, level });
                }
            }
            tracker.update_lag(self.now_ms, catalog);
            // If every node has a complete copy, mark the entries as spread at once. With erasure coding, that only
            // lets the encoders drop their packs, which can wait.
            let newest = catalog.entries.iter().map(|entry| entry.added).max().unwrap_or(0);
            let has_all = |node| {
                node == self.me
                    || tracker.reports.get(&node).is_some_and(|receipt| receipt.report.to >= newest)
            };
            if newest > tracker.spread_to {
                let is_due = self.membership.all_alive().all(has_all) && !catalog.is_cut();
                tracker.check_ms = tracker.check_ms.min(self.now_ms + if is_due { 0 } else { CHECK_MS });
            }
            seen.extend(others);
        }
    }

    /// Runs the periodic checks for unavailable and for spread entries, if they are due.
    pub(super) fn run_durability_checks(&mut self) {
        let due = self.trackers.iter().filter(|(_, tracker)| self.now_ms >= tracker.stall_check_ms);
        let due: Vec<Branch> = due.map(|(branch, _)| branch.clone()).collect();
        for branch in due {
            let is_stuck = self.abandon_superseded(&branch);
            let Some(tracker) = self.trackers.get_mut(&branch) else { continue };
            tracker.stall_check_ms = self.now_ms
                + match is_stuck {
                    true if tracker.abandoned_at.is_some() => ABANDONED_CHECK_MS,
                    true => STALLED_CHECK_MS,
                    false => shared_delay_ms(self.now_ms, CHECK_MS),
                };
        }
        for (branch, tracker) in &mut self.trackers {
            let Some(catalog) = self.branches.get(branch).filter(|_| self.now_ms >= tracker.check_ms) else {
                continue;
            };
            let alive: Vec<NodeId> = self.membership.all_alive().filter(|node| *node != self.me).collect();
            let is_spread = |added: u64| {
                let has = |node: &NodeId| tracker.reports.get(node).is_some_and(|receipt| receipt.has(added));
                let is_old =
                    tracker.published_ms.get(&added).is_none_or(|at_ms| at_ms + SPREAD_MS <= self.now_ms);
                tracker.is_durable(added, catalog.tolerance) && (is_old || alive.iter().all(has))
            };
            let spread =
                catalog.entries.iter().map(|entry| entry.added).take_while(|added| is_spread(*added));
            let spread_to = spread.last().unwrap_or(0).max(tracker.spread_to);
            let is_done = catalog.entries.last().is_none_or(|last| last.added <= spread_to);
            tracker.check_ms = if is_done { u64::MAX } else { self.now_ms + CHECK_MS };
            if spread_to > tracker.spread_to {
                tracker.spread_to = spread_to;
                // A former primary whose snapshots this branch continues waits for this, and may hold nothing else of
                // the branch. In a small cluster every node is told. Number 0 confirms no report.
                let is_small = !catalog.is_cut();
                let inherited = catalog.entries.iter().filter(|entry| entry.added <= spread_to);
                let by: BTreeSet<NodeId> = inherited.map(|entry| entry.term.node).collect();
                let reports = tracker.reports.values().map(|receipt| &receipt.report);
                for report in reports.filter(|report| is_small || by.contains(&report.node)) {
                    let Branch { service, term } = branch.clone();
                    let counted = Message::Counted { service, term, life: report.life, number: 0, spread_to };
                    self.out.push(Action::Send { to: report.node, message: counted });
                }
                self.uploads.forget_sent(|pack| {
                    let mut mentions = self.listing.mentions(pack);
                    !mentions.any(|(mention, pack)| mention.branch == *branch && pack.added <= spread_to)
                });
            }
        }
    }

    /// Handles a newer catalog of a branch that this node is publishing, left by an incarnation whose state was lost.
    /// Publishes a catalog that supersedes it and keeps its entries. Returns whether it did so.
    pub(super) fn supersede_own_catalog(&mut self, catalog: &Catalog) -> bool {
        let branch = catalog.line();
        if catalog.server != self.me {
            return false;
        }
        let now =
            self.branches.get(&branch).filter(|now| now.version.number < catalog.version.number).cloned();
        let is_live = self.trackers.get(&branch).is_some_and(DurabilityTracker::is_live);
        let Some(now) = now.filter(|_| is_live) else { return false };
        self.publish_merged(&now, catalog);
        true
    }
}

/// The number of node losses that a pack survives, given `whole` complete copies and `fragments` other nodes with
/// distinct fragments, of which any `needed` rebuild it. `None` if it cannot be rebuilt now.
///
/// The worst case loses all complete copies first, then fragments until `needed - 1` remain.
#[must_use]
pub fn level(needed: usize, whole: usize, fragments: usize) -> Option<usize> {
    let by_whole = whole.checked_sub(1);
    let by_fragments = if fragments >= needed { (whole + fragments).checked_sub(needed) } else { None };
    by_whole.max(by_fragments)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tries every set of losses.
    fn level_by_brute_force(needed: usize, whole: usize, fragments: usize) -> Option<usize> {
        let nodes = whole + fragments;
        let survives = |lost: u32| {
            let left = |from: usize, to: usize| (from..to).filter(|node| lost >> node & 1 == 0).count();
            left(0, whole) > 0 || left(whole, nodes) >= needed
        };
        let all = |losses: usize| {
            (0..1_u32 << nodes).filter(|lost| lost.count_ones() as usize == losses).all(survives)
        };
        (0..nodes).take_while(|losses| all(*losses)).last()
    }

    #[test]
    fn level_matches_brute_force() {
        for needed in 1..5 {
            for whole in 0..5 {
                for fragments in 0..7 {
                    let expected = level_by_brute_force(needed, whole, fragments);
                    assert_eq!(level(needed, whole, fragments), expected, "{needed} {whole} {fragments}");
                }
            }
        }
    }
}
