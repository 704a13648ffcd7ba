//! Finds the branches with writes that the running service lacks. Every node derives them from the same records.

use sustain_proto::wire::{RunRecord, SnapshotSummary};
use sustain_proto::{Held, SnapshotId, Term};

use super::ancestry::position;
use super::ledger::live;
use crate::Machine;

/// A branch that needs the operator's decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Divergence {
    /// Where the branch ends.
    pub tip: Held,
    /// Its newest snapshot in this node's store.
    pub snapshot: Option<SnapshotId>,
    /// The service was restored from an older snapshot. Otherwise two primaries have served clients.
    pub is_rollback: bool,
}

impl Machine {
    /// Records the branches in this node's store that the only primary does not continue.
    pub(super) fn note_retained(&mut self, now_ms: u64) {
        let Some(running) = self.live_primary(now_ms).map(live) else { return };
        for at in 0..self.branches.tips.len() {
            let (ledger, tip) = (&self.branches.ledger, position(&self.branches.tips[at]));
            let is_new = ledger.get(tip.term).retained_seq < tip.seq && !ledger.contains(running, tip);
            if is_new && ledger.are_related(tip, running) && self.rival(now_ms).is_none() {
                self.branches.ledger.add(RunRecord { retained_seq: tip.seq, ..RunRecord::new(tip.term) });
            }
        }
    }

    /// The conflicts and rollbacks of the branch that runs in this term, oldest first.
    pub fn divergences(&self, running: Term) -> Vec<Divergence> {
        let Some(settings) = self.branches.settings else { return Vec::new() };
        if !self.config.changes && !self.has_log() {
            return Vec::new();
        }
        let ledger = &self.branches.ledger;
        let ends = ledger.ends(live(running));
        let diverges = |record: &RunRecord| {
            let tip = Held {
                term: record.term,
                seq: record.retained_seq.max(record.durable_seq).max(record.failed_seq),
            };
            let covered_seq = ends.get(&tip.term.run()).copied().unwrap_or(0).max(record.settled_seq);
            // The helper merges what is retained, and reports its own failures.
            if tip.seq <= covered_seq || (settings.has_helper && record.retained_seq >= tip.seq) {
                return None;
            }
            // A run whose successors are no longer on record may be an ancestor.
            let is_outside = record.retained_seq > covered_seq || ledger.are_related(tip, live(running));
            let traffic = ledger.traffic(tip, live(running));
            let has_failed = record.failed_seq > covered_seq;
            // A takeover replays the log beyond its snapshot, so a later snapshot alone shows no loss.
            let is_abandoned = ledger.has_abandoned_log(tip.term, live(running));
            let has_returned = record.retained_seq > covered_seq && (is_abandoned || traffic.is_observed);
            if self.has_log() && !has_returned {
                return None;
            }
            (is_outside && (has_failed || ledger.has_own_traffic(tip, live(running)))).then(|| Divergence {
                tip,
                snapshot: self.stored_part(tip, running).map(|stored| stored.id),
                is_rollback: has_failed || (traffic.is_durable && !is_abandoned && !ledger.is_defeated(tip)),
            })
        };
        let all: Vec<Divergence> = ledger.all().filter_map(diverges).collect();
        // A settled or merging successor speaks for its ancestors too.
        let is_continued = |one: &Divergence| {
            let retained = ledger.all().map(|record| Held { term: record.term, seq: record.retained_seq });
            let mut later = all.iter().map(|other| other.tip).chain(retained.filter(|_| settings.has_helper));
            later.any(|tip| tip.seq > one.tip.seq && ledger.contains(tip, one.tip))
        };
        let mut found: Vec<Divergence> = all.iter().filter(|one| !is_continued(one)).copied().collect();
        found.sort_by_key(|one| one.tip);
        found
    }

    /// The newest snapshot in this node's store that leads to `tip` and that the running branch lacks.
    pub(super) fn stored_part(&self, tip: Held, running: Term) -> Option<SnapshotSummary> {
        let ledger = &self.branches.ledger;
        let on_branch = self.known.iter().filter(|one| one.whole && ledger.contains(tip, position(one)));
        on_branch
            .max_by_key(|one| one.seq)
            .filter(|one| !ledger.contains(live(running), position(one)))
            .copied()
    }

    /// The branch that ends at `tip` was merged, resolved or declared lost.
    pub fn settle(&mut self, tip: Held) {
        let Some(running) = self.state.leading_term().or(self.following()) else {
            return;
        };
        let ledger = &mut self.branches.ledger;
        if ledger.get(tip.term).settled_seq < tip.seq {
            for segment in ledger.beyond(tip, live(running)) {
                ledger.add(RunRecord { settled_seq: segment.end_seq, ..segment.record });
            }
        }
    }

    /// Whether `snapctl resolve` has every node pin this snapshot.
    pub fn is_pinned(&self, snapshot: Held) -> bool {
        self.branches.ledger.get(snapshot.term).pinned_seq == snapshot.seq
    }

    /// Whether the branch that ends at `tip` can be dropped without the operator: it is known to have had no traffic.
    pub fn is_idle_branch(&self, tip: Held, running: Term) -> bool {
        let ledger = &self.branches.ledger;
        !ledger.contains(live(running), tip)
            && ledger.get(tip.term).failed_seq == 0
            && ledger.are_related(tip, live(running))
            && !ledger.has_own_traffic(tip, live(running))
            && !(self.has_log() && ledger.may_hide_logged_traffic(tip, live(running)))
    }

    /// Whether the branch of `tip` includes the snapshot `state`, also across a renewed term.
    pub fn includes(&self, tip: Held, state: Held) -> bool {
        self.branches.ledger.contains(tip, state)
    }
}
