//! Requests replication of the primary's snapshots, decides when one is durable, and records that in the store.

use std::collections::BTreeSet;

use sustain_base::error_chain;
use sustain_failover::{Machine, implied_durable};
use sustain_gossip::{BranchView, Retain};
use sustain_proto::wire::{Heartbeat, SnapshotSummary};
use sustain_proto::{Lineage, NodeId, SnapshotId, Term, TermOrigin};

use super::Context;
use super::merge::Merger;
use crate::events::Happening;
use crate::replica::follow::follow_rebase;

/// Snapshots remembered as already announced durable: more than a service retains.
const ANNOUNCED_MAX: usize = 1_024;

/// A durable snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Durable {
    /// The term of the primary that reports it.
    pub(crate) term: Term,
    pub(crate) snapshot: SnapshotId,
    pub(crate) seq: u64,
    pub(crate) level: u32,
}

/// The consequence of a new replication level, which the state machine must learn.
pub(crate) struct LevelChange {
    pub(crate) durable: Durable,
    /// The primary's current term, if the snapshot meets the tolerance and belongs to the running VM. Otherwise only
    /// the level of the newest durable snapshot has changed.
    pub(crate) confirmed_in: Option<Term>,
}

pub(crate) struct Durability {
    /// The standbys that the configuration names.
    configured: Vec<NodeId>,
    /// All standbys, which store complete replicas.
    standbys: Vec<NodeId>,
    /// The configured tolerance, which is an upper bound if the service follows the members.
    tolerance: u32,
    /// The newest durable snapshot, as the primary last reported.
    newest: Option<Durable>,
    announced: BTreeSet<SnapshotId>,
    /// The number, id and level of a snapshot that has enough replicas, until enough peers back this primary and a
    /// checkpoint log has committed it.
    deferred: Option<(u64, SnapshotId, u32)>,
}

fn may_report(cx: &Context, machine: &Machine) -> bool {
    let now_ms = cx.now_ms();
    machine.may_report_durable(now_ms, cx.tolerance as usize + 1)
        && !cx.sites.lacks(cx.cluster.node_id(), |node| machine.is_backed_by(now_ms, node))
}

/// Whether this primary's snapshots must reach another site, and no node there is reachable.
pub(crate) fn is_cut_off(cx: &Context, machine: &Machine) -> bool {
    cx.sites.lacks(cx.cluster.node_id(), |node| machine.reaches(node))
}

/// The number of the primary's newest durable snapshot, or 0, if newer ones can follow it now. Otherwise snapshots must
/// not wait for replication.
pub(crate) fn awaited_durable_seq(cx: &Context, machine: &Machine) -> Option<u64> {
    machine.state().reign()?;
    let full = machine.views(cx.now_ms()).filter(|(_, view)| view.readiness.is_full);
    let full: BTreeSet<NodeId> = full.map(|(node, _)| node).collect();
    let has_peers = machine.reachable_stores().saturating_sub(full.len()) > cx.tolerance as usize
        && cx.sites.has_room(cx.cluster.node_id(), |node| machine.reaches(node), &full);
    let durable = machine.watermark().filter(|_| has_peers && may_report(cx, machine))?.durable;
    Some(durable.map_or(0, |(_, seq)| seq))
}

impl Durability {
    pub(crate) fn new(configured: Vec<NodeId>, tolerance: u32) -> Self {
        Self {
            standbys: configured.clone(),
            configured,
            tolerance,
            newest: None,
            announced: BTreeSet::new(),
            deferred: None,
        }
    }

    pub(crate) fn reconfigure(&mut self, configured: Vec<NodeId>, tolerance: u32) {
        (self.configured, self.tolerance) = (configured, tolerance);
    }

    pub(crate) fn is_configured(&self, peer: &NodeId) -> bool {
        self.configured.contains(peer)
    }

    /// Sets the effective tolerance and standbys, and returns whether they have changed. `reachable` is the number of
    /// reachable peers if the service follows the members.
    pub(crate) fn adapt(
        &mut self,
        cx: &mut Context,
        reachable: Option<usize>,
        standbys: Vec<NodeId>,
    ) -> bool {
        let most = reachable.and_then(|peers| u32::try_from(peers.saturating_sub(1)).ok());
        let tolerance = self.tolerance.min(most.unwrap_or(u32::MAX));
        let has_changed = (cx.tolerance, &self.standbys) != (tolerance, &standbys);
        (cx.tolerance, self.standbys) = (tolerance, standbys);
        has_changed
    }

    /// Asks the cluster to replicate the branch of which this node is the primary.
    pub(crate) fn replicate(&self, cx: &Context, machine: &Machine, merger: &Merger) {
        if let Some(leadership) = machine.state().kept_reign() {
            self.replicate_branch(cx, merger, leadership.term, leadership.origin);
        }
    }

    /// Replicates the branch of a snapshot that was just taken, even if its leadership has ended since.
    pub(crate) fn replicate_snapshot(
        &self,
        cx: &Context,
        machine: &Machine,
        merger: &Merger,
        id: SnapshotId,
    ) {
        match cx.store.manifest(id) {
            Ok((manifest, _)) => self.replicate_branch(cx, merger, manifest.term, manifest.origin),
            Err(_) => self.replicate(cx, machine, merger),
        }
    }

    /// Updates the catalog of a term that has ended. When the winner's newer base arrives, the store rewrites the last
    /// snapshot of the losing branch and drops the packs that the catalog lists, so no peer could fetch it.
    pub(crate) fn republish(&self, cx: &Context, machine: &Machine, merger: &Merger, last: SnapshotSummary) {
        if machine.state().reign().is_none_or(|leadership| leadership.term.run() != last.term.run()) {
            self.replicate_branch(cx, merger, last.term, last.origin);
        }
    }

    fn replicate_branch(&self, cx: &Context, merger: &Merger, term: Term, origin: Option<TermOrigin>) {
        cx.cluster.retain_periodic(Retain {
            service: cx.service.clone(),
            term,
            origin,
            tolerance: cx.tolerance,
            warm: self.standbys.clone(),
            merged: merger.merged(term).cloned().unwrap_or_default(),
        });
    }

    /// A snapshot that this node published now survives `level` node losses.
    pub(crate) fn assess(
        &mut self,
        cx: &Context,
        machine: &Machine,
        snapshot: SnapshotId,
        level: Option<u32>,
    ) -> Option<LevelChange> {
        let (manifest, _) = cx.store.manifest(snapshot).ok()?;
        let current = machine.state().reign()?.term;
        let (seq, survives) = (manifest.seq, level.unwrap_or(0));
        let durable = Durable { term: manifest.term, snapshot, seq, level: survives };
        let is_newest = machine.watermark().and_then(|mark| mark.durable) == Some((snapshot, seq));
        self.deferred.take_if(|(_, deferred, _)| *deferred == snapshot);
        // A snapshot that was reported durable stays so at a lower level. One from an earlier run on this node says
        // nothing about the current leadership.
        let is_enough = level >= Some(cx.tolerance) && cx.cluster.site_copies(&cx.service).permits(&snapshot);
        if !is_enough || current.run() != manifest.term.run() {
            return is_newest.then_some(LevelChange { durable, confirmed_in: None });
        }
        let is_ready = may_report(cx, machine) && cx.log.covers(seq);
        if !is_newest && !is_ready {
            self.deferred = self.deferred.max(Some((seq, snapshot, survives)));
            return None;
        }
        if self.announced.len() > ANNOUNCED_MAX {
            self.announced.clear();
        }
        if self.announced.insert(snapshot) {
            let copies = survives as usize + 1;
            cx.events.add(Happening::Durable { service: cx.service.clone(), snapshot, seq, copies });
        }
        Some(LevelChange { durable, confirmed_in: Some(current) })
    }

    /// Returns the deferred snapshot and its level for another assessment, once enough peers back this primary.
    pub(crate) fn take_deferred(&mut self, cx: &Context, machine: &Machine) -> Option<(SnapshotId, u32)> {
        let deferred = self.deferred.take_if(|(seq, ..)| {
            machine.state().reign().is_none() || (may_report(cx, machine) && cx.log.covers(*seq))
        });
        deferred.map(|(_, snapshot, level)| (snapshot, level))
    }

    /// Records a confirmed snapshot of this primary, unless a later one is already durable.
    pub(crate) fn advance(&mut self, cx: &mut Context, machine: &Machine, durable: Durable) {
        if !self.newest.is_some_and(|known| known.term == durable.term && known.seq > durable.seq) {
            self.newest = Some(durable);
            self.mark(cx, machine);
        }
    }

    /// Records the durable snapshot that the followed primary reports.
    pub(crate) fn heartbeat(&mut self, cx: &mut Context, machine: &Machine, heartbeat: &Heartbeat) {
        let Some((snapshot, seq)) = heartbeat.durable else { return };
        let is_leading = machine.state().reign().is_some();
        let is_known = self.newest.is_some_and(|known| known.snapshot == snapshot);
        if is_leading || is_known || machine.following() != Some(heartbeat.term) {
            return;
        }
        self.newest = Some(Durable { term: heartbeat.term, snapshot, seq, level: heartbeat.level });
        self.mark(cx, machine);
    }

    /// Marks the newest durable snapshot and its replicated ancestors in the store. Also needed after each listing: a
    /// snapshot may arrive after the primary has reported it.
    pub(crate) fn mark(&self, cx: &mut Context, machine: &Machine) {
        let Some(durable) = self.newest else { return };
        let is_own = machine.state().leading_term().is_some_and(|own| own.run() == durable.term.run());
        let Some(unmarked) = Unmarked::of(&cx.held, machine.lineage(), durable, is_own) else { return };
        for summary in cx.held.iter_mut().filter(|summary| summary.id == durable.snapshot) {
            summary.durable = true;
        }
        let (cluster, store, service) = (cx.cluster.clone(), cx.store.clone(), cx.service.clone());
        let (tasks, tolerance) = (cx.tasks.clone(), cx.tolerance);
        cx.tasks.spawn(async move {
            let branches =
                if unmarked.ancestors.is_empty() { Vec::new() } else { cluster.lines(&service).await };
            let levels = unmarked.levels(&branches, tolerance);
            if levels.is_empty() {
                return;
            }
            tasks.spawn_blocking(move || {
                // A snapshot that has been dropped since needs no mark.
                if let Err(error) = store.mark_all_durable(&levels) {
                    tracing::debug!(%service, error = %error_chain(&error), "cannot mark snapshots durable");
                }
                // Pruning a durable snapshot of an older generation may have waited for this mark.
                follow_rebase(&store, &service);
            });
        });
    }
}

/// A durable snapshot and its ancestors, as far as the store has not marked them.
#[derive(Debug)]
struct Unmarked {
    named: Option<SnapshotId>,
    level: u32,
    ancestors: Vec<SnapshotId>,
}

impl Unmarked {
    /// `None` if there are none. `is_own` says that this node is the primary that reports the snapshot.
    fn of(held: &[SnapshotSummary], lineage: &Lineage, durable: Durable, is_own: bool) -> Option<Self> {
        let Durable { term, snapshot, seq, level } = durable;
        let mut ancestors = implied_durable(held, lineage, &term, (snapshot, seq));
        ancestors.retain(|id| *id != snapshot);
        // The primary has its snapshot even if the listing does not show it, and a rebase needs the mark.
        let is_due = held.iter().find(|summary| summary.id == snapshot).map_or(is_own, |it| !it.durable);
        (is_due || !ancestors.is_empty()).then(|| Self {
            named: is_due.then_some(snapshot),
            level,
            ancestors,
        })
    }

    /// The marks to set. Replicas may have skipped an ancestor, so it needs its primary's word that it has spread.
    fn levels(self, branches: &[BranchView], tolerance: u32) -> Vec<(SnapshotId, u32)> {
        let is_spread = |id: &SnapshotId| branches.iter().any(|branch| branch.spread.contains(id));
        let ancestors =
            self.ancestors.into_iter().filter(is_spread).map(|id| (id, self.level.min(tolerance)));
        ancestors.chain(self.named.map(|id| (id, self.level))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERM: Term = Term { counter: 1, node: NodeId::from_bytes([1; 32]), nonce: 0 };

    fn id(seq: u8) -> SnapshotId {
        SnapshotId::from_bytes([seq; 32])
    }

    /// The marks for a store with unmarked snapshots of these numbers, when number 3 is durable at level 2.
    fn marks(held: &[u8], spread: &[u8], is_own: bool) -> Vec<(SnapshotId, u32)> {
        let summary = |seq: &u8| SnapshotSummary {
            id: id(*seq),
            term: TERM,
            origin: None,
            seq: u64::from(*seq),
            durable: false,
            whole: true,
        };
        let held: Vec<SnapshotSummary> = held.iter().map(summary).collect();
        let (snapshots, replaced, merged) = Default::default();
        let spread = spread.iter().copied().map(id).collect();
        let branch = BranchView { term: TERM, server: TERM.node, snapshots, spread, replaced, merged };
        let durable = Durable { term: TERM, snapshot: id(3), seq: 3, level: 2 };
        let unmarked = Unmarked::of(&held, &Lineage::default(), durable, is_own);
        unmarked.map(|unmarked| unmarked.levels(&[branch], 1)).unwrap_or_default()
    }

    /// Regression: a pin that the replicas had skipped was marked along with its durable descendant.
    #[test]
    fn an_ancestor_is_marked_only_once_it_has_spread() {
        for is_own in [false, true] {
            assert_eq!(marks(&[1, 2, 3, 4], &[1], is_own), [(id(1), 1), (id(3), 2)]);
            assert_eq!(marks(&[1, 2, 3, 4], &[1, 2, 3, 4], is_own), [(id(1), 1), (id(2), 1), (id(3), 2)]);
        }
    }

    #[test]
    fn only_the_primary_marks_a_snapshot_that_is_not_listed() {
        assert_eq!(marks(&[], &[], true), [(id(3), 2)]);
        assert_eq!(marks(&[], &[], false), []);
    }
}
