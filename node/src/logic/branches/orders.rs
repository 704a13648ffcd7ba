//! Takeovers that need an operator, and the operator's order to take over.

use std::collections::BTreeMap;

use sustain_proto::NodeId;
use sustain_proto::wire::{Ballot, SnapshotSummary};

use crate::logic::{Machine, Obstacle, State};

impl Machine {
    /// Makes this node win its next election that no live primary vetoes, or withdraws that order.
    pub(crate) fn order_takeover(&mut self, now_ms: u64, is_ordered: bool) {
        self.branches.is_ordered = is_ordered;
        if !is_ordered {
            return;
        }
        self.penalty_until_ms = 0;
        self.fetch_failures.clear();
        if let State::Candidate { patient_until_ms } = &mut self.state {
            *patient_until_ms = now_ms;
        }
    }

    /// The newest stored descendant of `chosen`, which earlier elections may have skipped because it failed.
    pub(crate) fn newest_descendant(
        &self,
        known: &[SnapshotSummary],
        chosen: SnapshotSummary,
    ) -> SnapshotSummary {
        let descends = |one: &&SnapshotSummary| {
            one.whole
                && one.seq > chosen.seq
                && self.lineage.contains(&one.term, one.seq, &chosen.term, chosen.seq)
        };
        known.iter().filter(descends).max_by_key(|one| (one.seq, one.term)).copied().unwrap_or(chosen)
    }

    /// Whether a node has a later snapshot that continues this one.
    pub(crate) fn has_descendant(&self, now_ms: u64, snapshot: SnapshotSummary) -> bool {
        let tips = self.views(now_ms).flat_map(|(_, view)| &view.tips);
        let known: Vec<SnapshotSummary> = tips.chain(&self.branches.tips).copied().collect();
        self.newest_descendant(&known, snapshot).seq > snapshot.seq
    }

    /// Whether these voters are too few to take over by themselves, because the others may be serving clients.
    pub(crate) fn needs_operator(&self, ballots: &BTreeMap<NodeId, Ballot>) -> bool {
        let is_manual = self.branches.settings.is_some_and(|settings| settings.minority_needs_operator);
        let Some(last) = self.greatest.filter(|_| is_manual && !self.config.quorum) else { return false };
        // A primary that was on this side all along cannot become a second one.
        let was_here = self.branches.claimed.is_some_and(|claimed| claimed.run() == last.run())
            || (self.stopped_term == Some(last) && ballots.contains_key(&last.node));
        2 * (ballots.len() + 1) < self.config.peers.len() + 1 && !was_here
    }

    /// Whether there is no primary until an operator orders a takeover or more nodes return.
    pub(crate) const fn awaits_operator(&self) -> bool {
        !self.config.quorum && matches!(self.obstacle, Some(Obstacle::TooFewAnswer { for_ever: true, .. }))
    }

    /// Asks a peer for its view at the next tick.
    pub(crate) fn ask_soon(&mut self, node: NodeId) {
        self.branches.views.ask_soon(node);
    }
}
