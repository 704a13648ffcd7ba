//! Takeovers that need an operator, and the operator's order to take over.

use std::collections::BTreeMap;

use sustain_proto::wire::{Ballot, SnapshotSummary};
use sustain_proto::{NodeId, Term};

use crate::{Machine, Obstacle, State};

/// How long an order waits for an election that this node can win. Other nodes' failing takeovers delay that.
const ORDER_MS: u64 = 60_000;

/// What an operator allows a takeover to give up.
#[derive(Debug, Clone, Copy, Default)]
pub struct OrderOptions {
    /// The VM boots from the snapshot's disk, without its memory.
    pub cold_boot: bool,
    /// A synchronous service may lose committed entries of its log.
    pub accepts_loss: bool,
}

/// An operator's order to take over on this node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Order {
    options: OrderOptions,
    until_ms: u64,
    /// This node wins its next election that no live primary vetoes.
    wins_election: bool,
    /// The term that this node has claimed for the order.
    term: Option<Term>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OrderOutcome {
    TookOver,
    /// Another takeover has succeeded first.
    Overtaken,
    Failed,
}

impl Machine {
    /// Makes this node win its next election that no live primary vetoes.
    pub fn order_takeover(&mut self, now_ms: u64, options: OrderOptions) {
        self.branches.order =
            Some(Order { options, until_ms: now_ms + ORDER_MS, wins_election: true, term: None });
        self.repeat_order(now_ms);
    }

    /// Applies the order, if there is one, to a new election that begins at once.
    pub(crate) fn repeat_order(&mut self, now_ms: u64) {
        let Some(order) = &mut self.branches.order else { return };
        order.wins_election = true;
        order.term = None;
        self.penalty_until_ms = 0;
        self.fetch_failures.clear();
        if let State::Candidate { patient_until_ms } = &mut self.state {
            *patient_until_ms = now_ms;
        }
    }

    /// Applies the order, if there is one, to the term that this node is about to claim.
    pub(crate) const fn transfer_order(&mut self) {
        if let Some(order) = &mut self.branches.order {
            order.wins_election = false;
            order.term = None;
        }
    }

    /// Records that this node has claimed `term`, which serves the order unless an earlier term does.
    pub(crate) fn assign_order(&mut self, term: Term) {
        if let Some(order) = &mut self.branches.order {
            order.term.get_or_insert(term);
        }
    }

    /// Whether an order makes this node win its next election.
    pub(crate) fn is_ordered(&self) -> bool {
        self.branches.order.is_some_and(|order| order.wins_election)
    }

    /// Whether an order waits for this node to claim a term.
    pub fn has_waiting_order(&self) -> bool {
        self.branches.order.is_some_and(|order| order.term.is_none())
    }

    /// What an operator allows the takeover in `term` to give up.
    pub fn order_options(&self, term: Term) -> OrderOptions {
        match self.branches.order {
            Some(order) if order.term == Some(term) => order.options,
            _ => OrderOptions::default(),
        }
    }

    /// Ends the order if its takeover has succeeded or failed. `is_awaited` tells whether the operator still waits.
    pub fn conclude_order(&mut self, now_ms: u64, is_awaited: bool) -> Option<OrderOutcome> {
        let order = self.branches.order?;
        let outcome = match (order.term, self.state.leading_term()) {
            (Some(_), _) if self.primary_term().is_some() => OrderOutcome::TookOver,
            (Some(ordered), Some(leading)) if ordered.run() == leading.run() => return None,
            _ if self.has_primary(now_ms) => OrderOutcome::Overtaken,
            (None, _) if now_ms < order.until_ms && is_awaited => return None,
            _ => OrderOutcome::Failed,
        };
        self.branches.order = None;
        Some(outcome)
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
    pub fn has_descendant(&self, now_ms: u64, snapshot: SnapshotSummary) -> bool {
        let tips = self.views(now_ms).flat_map(|(_, view)| &view.tips);
        let known: Vec<SnapshotSummary> = tips.chain(&self.branches.tips).copied().collect();
        self.newest_descendant(&known, snapshot).seq > snapshot.seq
    }

    /// Whether these voters must not take over by themselves, because the others may be serving clients.
    pub(crate) fn needs_operator(&self, ballots: &BTreeMap<NodeId, Ballot>) -> bool {
        let is_manual = self.branches.settings.is_some_and(|settings| settings.minority_needs_operator);
        let Some(last) = self.greatest else { return false };
        // A primary that was on this side all along cannot become a second one.
        let was_here = self.branches.claimed.is_some_and(|claimed| claimed.run() == last.run())
            || (self.stopped_term == Some(last) && ballots.contains_key(&last.node));
        if was_here || self.needs_majority() {
            return false;
        }
        let incompatible = &self.branches.incompatible;
        if incompatible.is_empty() {
            return is_manual && 2 * (ballots.len() + 1) < self.config.peers.len() + 1;
        }
        // Those members are known to run, so their side has the primary, or takes over if it may.
        incompatible.contains(&last.node) || !is_manual || !self.is_majority(ballots.len())
    }

    /// Whether there is no primary until an operator orders a takeover or more nodes return.
    pub fn awaits_operator(&self) -> bool {
        match self.obstacle {
            Some(Obstacle::TooFewAnswer { for_ever, .. }) => for_ever && !self.needs_majority(),
            Some(Obstacle::PrimaryAway(_)) => true,
            _ => false,
        }
    }

    /// Asks a peer for its view at the next tick.
    pub fn ask_soon(&mut self, node: NodeId) {
        self.branches.views.ask_soon(node);
    }
}
