//! Whether an election may restore a snapshot now, and from which branch.

use std::collections::BTreeMap;

use sustain_proto::wire::{Ballot, SnapshotSummary};
use sustain_proto::{NodeId, Term};

use super::ancestry::position;
use super::ledger::live;
use crate::{Machine, Obstacle, newest_of_lineage};

impl Machine {
    /// The term whose branch an election continues: that of the lost primary, unless another has more to lose.
    pub(crate) fn branch_to_restore(&self, known: &[SnapshotSummary], lost: Option<Term>) -> Option<Term> {
        if !self.arbitrates() {
            return lost;
        }
        let ledger = &self.branches.ledger;
        let term = ledger.winner(lost.or_else(|| known.iter().map(|summary| summary.term).max())?);
        let on_branch = known.iter().filter(|one| one.whole && ledger.contains(live(term), position(one)));
        let newest = on_branch.max_by_key(|one| one.seq).copied();
        let mut best = position(&newest.or_else(|| newest_of_lineage(known, &self.lineage, lost))?);
        // The lost term also says where the branch leaves the term of its newest snapshot.
        let mut head = lost.filter(|lost| self.lineage.contains(lost, u64::MAX, &best.term, best.seq));
        for tip in ledger.tips(known).iter().map(position) {
            let continues = tip.seq > best.seq && ledger.contains(tip, best) && !ledger.is_abandoned(tip);
            if continues || ledger.outranks(tip, best) {
                (best, head) = (tip, None);
            }
        }
        head.or(Some(best.term))
    }

    /// The reason that the election must not restore `snapshot` yet, if any.
    pub(crate) fn reason_to_wait(
        &mut self,
        now_ms: u64,
        lost: Option<Term>,
        snapshot: &SnapshotSummary,
        ballots: &BTreeMap<NodeId, Ballot>,
    ) -> Option<&'static str> {
        self.branches.settings?;
        if now_ms.saturating_sub(self.primary_seen_ms) >= self.config.timing.lonely_ms {
            return None;
        }
        let (answered, nodes) = (ballots.len() + 1, self.config.peers.len() + 1);
        let ledger = &self.branches.ledger;
        let is_behind = ledger
            .path(live(lost.unwrap_or(snapshot.term)))
            .any(|step| ledger.get(step.term).durable_seq.min(step.seq) > snapshot.seq);
        let mut silent =
            self.reachable.iter().filter(|peer| !ballots.contains_key(peer) && !self.is_storage_only(peer));
        let is_unsure = !self.is_majority(ballots.len());
        if silent.any(|peer| is_behind || (is_unsure && lost.is_none_or(|lost| lost.node != *peer))) {
            return Some("a reachable node has not answered, and may have a newer snapshot");
        }
        // If the lost primary takes part in the election, a takeover cannot create a second one.
        let lost = lost?;
        let has_stopped = lost.node == self.config.node
            || self.stopped_term == Some(lost)
            || ballots.contains_key(&lost.node);
        let is_wanted = self.branches.conditions.has_waiting_client
            || self.views(now_ms).any(|(_, view)| view.has_waiting_client);
        if 2 * answered >= nodes || has_stopped || is_wanted {
            return None;
        }
        self.obstacle = Some(Obstacle::TooFewAnswer { answered, nodes, for_ever: false });
        Some("fewer than half of the nodes answer, and no client is waiting")
    }

    /// Defers to any node that has a snapshot which this one failed to fetch, and that may restore it.
    pub(crate) fn defer_to_holder(&mut self, now_ms: u64, ballots: &BTreeMap<NodeId, Ballot>) {
        // A drained or crowded node becomes eligible when no other is.
        let may_stand = |ballot: &&Ballot| ballot.eligible || (ballot.able && ballot.failed.is_empty());
        let mut held = ballots.values().filter(may_stand).flat_map(|ballot| &ballot.snapshots);
        if held.any(|summary| summary.whole && self.is_unrestorable(&summary.id)) {
            self.fetch_failures.clear();
            self.penalty_until_ms = now_ms + self.config.timing.penalty_ms;
        }
    }
}
