//! Two live primaries decide which of them continues.
//!
//! ```text
//!   lesser term                                     greater term
//!   holds its output ───── report ────────────────▶ compares both branches; steps down if it loses
//!   steps down if it loses, ◀──── verdict ─────────
//!   or takes a greater term
//! ```
//! A primary steps down only on traffic figures of its own that are exact. The reporter therefore ignores a verdict
//! once it has resumed after a timeout. With a report open it decides nothing, so three primaries cannot all lose.

use std::collections::BTreeMap;

use sustain_proto::wire::BranchReport;
use sustain_proto::{NodeId, Term, TermOrigin};

use super::ledger::live;
use crate::machine::Heard;
use crate::{Effect, Machine, State};

#[derive(Debug, Default)]
pub(super) struct Arbitration {
    /// The last heartbeat of each node.
    heartbeats: BTreeMap<NodeId, Heard>,
    /// The number of this node's last report.
    attempt: u64,
    /// The term for which that report is open, and its deadline.
    open: Option<(Term, u64)>,
    /// The last report of each node that was decided here.
    decided: BTreeMap<NodeId, (Term, u64)>,
    /// No report or renewal starts before then.
    retry_ms: u64,
    hold_until_ms: u64,
}

impl Arbitration {
    pub(super) const fn holds_output(&self, now_ms: u64) -> bool {
        self.open.is_some() || now_ms < self.hold_until_ms
    }
}

impl Machine {
    pub(crate) fn note_heartbeat(&mut self, now_ms: u64, term: Term) {
        let before = self.branches.arbitration.heartbeats.insert(term.node, Heard { term, at_ms: now_ms });
        if before.is_none_or(|before| before.term != term) {
            self.branches.views.ask_soon(term.node);
        }
    }

    /// This process was frozen for long enough to have been replaced: it listens before it answers a client.
    pub(super) const fn hold_after_stall(&mut self, now_ms: u64) {
        self.branches.arbitration.hold_until_ms = now_ms + self.config.timing.claim_ms;
    }

    /// The primaries whose heartbeats arrive.
    fn heard_primaries(&self, now_ms: u64) -> impl Iterator<Item = Term> {
        let heard = self.branches.arbitration.heartbeats.values();
        let heard =
            heard.filter(move |heard| now_ms.saturating_sub(heard.at_ms) <= self.config.timing.fresh_ms);
        heard.map(|heard| heard.term).filter(|term| !self.branches.ledger.has_ended(*term))
    }

    /// A live primary besides the one that this node follows or is, as heard here or by a peer.
    pub fn rival(&self, now_ms: u64) -> Option<Term> {
        let own = self.live_primary(now_ms)?;
        let reported = self.views(now_ms).filter_map(|(_, view)| view.primary);
        let mut all = self.heard_primaries(now_ms).chain(reported);
        all.find(|term| term.node != own.node && !self.branches.ledger.has_ended(*term))
    }

    /// Whether this standby follows the sender of a heartbeat or claim. It stays with its primary while that is alive.
    pub(crate) fn accepts_primary(&self, now_ms: u64, term: Term) -> bool {
        let ledger = &self.branches.ledger;
        let Some(heard) = self.heard.filter(|_| self.live_primary(now_ms).is_some()) else {
            return !ledger.has_ended(term);
        };
        if term.node == heard.term.node {
            return term >= heard.term;
        }
        // This node stopped vetoing elections at that age, so it accepts their outcome.
        let is_late =
            now_ms.saturating_sub(heard.at_ms) > self.adaptive_timeout_ms(self.config.timing.fresh_ms);
        is_late && term > heard.term && !ledger.has_ended(term)
    }

    pub(super) fn arbitrate(&mut self, now_ms: u64) {
        let timeout_ms = self.config.timing.claim_ms;
        let arbitration = &mut self.branches.arbitration;
        arbitration.heartbeats.retain(|node, _| self.config.peers.contains(node));
        arbitration.open.take_if(|(_, deadline_ms)| now_ms >= *deadline_ms);
        let is_due = now_ms >= arbitration.retry_ms && self.arbitrates() && !self.is_switching();
        let Some(own) = self.state.leading_term().filter(|_| is_due) else {
            return;
        };
        // A rival that cannot hear this node has no current view here, and causes no hold.
        let answers = |term: &Term| {
            self.views(now_ms).any(|(node, view)| (node, view.primary) == (term.node, Some(*term)))
        };
        let Some(rival) = self.heard_primaries(now_ms).filter(|term| *term > own).filter(answers).max()
        else {
            return self.renew(now_ms, own);
        };
        let arbitration = &mut self.branches.arbitration;
        arbitration.attempt += 1;
        arbitration.open = Some((own, now_ms + timeout_ms));
        arbitration.retry_ms = now_ms + 2 * timeout_ms;
        let report = BranchReport {
            term: own,
            attempt: arbitration.attempt,
            has_majority: self.has_majority(now_ms, own),
            priority: self.config.priority,
            runs: self.runs(),
        };
        self.effects.push(Effect::Report { to: rival.node, report });
    }

    /// Decides on a rival's report, and returns the winner. The caller holds the VM's output meanwhile.
    pub fn decide(&mut self, now_ms: u64, report: BranchReport) -> Option<Term> {
        let BranchReport { term: rival, attempt, has_majority, priority, runs } = report;
        self.learn_runs(runs);
        let (arbitration, ledger) = (&self.branches.arbitration, &self.branches.ledger);
        let is_current = arbitration.decided.get(&rival.node).is_none_or(|last| *last < (rival, attempt))
            && self.heard_primaries(now_ms).any(|term| term == rival);
        let is_free = self.arbitrates() && arbitration.open.is_none() && !self.is_switching();
        if !is_current || !is_free {
            return None;
        }
        let own = self.state.leading_term()?;
        let rank = |term: Term, other: Term, has_majority: bool, priority: u32| {
            let traffic = ledger.traffic(live(term), live(other));
            (traffic.exists, has_majority, traffic, priority, term.node)
        };
        let ours = rank(own, rival, self.has_majority(now_ms, own), self.config.priority);
        let winner = if ours > rank(rival, own, has_majority, priority) { own } else { rival };
        self.branches.arbitration.decided.insert(rival.node, (rival, attempt));
        if winner == rival {
            self.step_down(now_ms, rival, "the other primary's branch continues");
        }
        Some(winner)
    }

    pub(crate) fn verdict(&mut self, now_ms: u64, attempt: u64, winner: Option<Term>) {
        let arbitration = &mut self.branches.arbitration;
        let Some((own, _)) = arbitration.open.take_if(|_| attempt == arbitration.attempt) else { return };
        arbitration.retry_ms = now_ms + self.config.timing.heartbeat_ms;
        let still_runs = self.state.reign().is_some_and(|leadership| leadership.term.run() == own.run());
        if let Some(winner) = winner.filter(|winner| winner.node != own.node && still_runs) {
            self.step_down(now_ms, winner, "the other primary's branch continues");
        }
    }

    /// The only remaining primary takes a term above all others, because replication prefers the greatest term.
    fn renew(&mut self, now_ms: u64, own: Term) {
        let Some(greatest) = self.greatest.filter(|greatest| *greatest > own) else { return };
        let is_free = matches!(self.state, State::Server(_)) && !self.branches.conditions.is_busy;
        if is_free && self.rival(now_ms).is_none() && self.releases_output(now_ms) {
            self.branches.arbitration.retry_ms = now_ms + self.config.timing.claim_ms;
            self.effects.push(Effect::Renew(Term { counter: greatest.counter.saturating_add(1), ..own }));
        }
    }

    pub(crate) fn renewed(&mut self, now_ms: u64, term: Term, origin: Option<TermOrigin>) {
        self.learn_term(term, origin);
        let (State::Server(leadership) | State::Merging(leadership)) = &mut self.state else { return };
        if leadership.term.run() != term.run() {
            return;
        }
        (leadership.term, leadership.origin) = (term, origin);
        if let (State::Server(leadership), Some(mark)) = (self.state.clone(), &mut self.watermark) {
            (mark.term, mark.origin) = (term, origin);
            self.send_heartbeat(now_ms, &leadership);
        }
    }
}
