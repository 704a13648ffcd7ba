//! What has become of the logs of earlier terms. A takeover either recovers a log, so that its branches have nothing
//! that the service lacks, or abandons it on an operator's order, so that whatever returns of it is a conflict.

use std::collections::BTreeSet;
use std::ops::Range;

use sustain_log::Position;
use sustain_proto::wire::RunRecord;
use sustain_proto::{Held, NodeId, Term};

use super::ledger::{LOG_ABANDONED, LOG_RECOVERED, Ledger, Run, live};
use super::views::backs;
use crate::Machine;
use crate::synchronous::{Elected, Purpose};

/// What a node does with the checkpoints of an earlier term that none of its snapshots has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TailFate {
    /// They may have acknowledged writes that the service lacks, and become a snapshot of this term.
    Save(Term),
    /// The service or a snapshot has all of their acknowledged writes, or an operator has given them up.
    Delete,
    /// Nothing is on record.
    Keep,
}

/// The records that decide a [`TailFate`], for use outside the machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogFates {
    own: NodeId,
    abandoned: Vec<Range<Term>>,
    recovered: BTreeSet<Run>,
    /// The runs that `snapctl resolve` has stopped after a last snapshot.
    resolved: BTreeSet<Run>,
    /// The runs of which a node has kept a snapshot outside the running branch.
    retained: BTreeSet<Run>,
}

impl LogFates {
    pub fn has_abandoned(&self) -> bool {
        !self.abandoned.is_empty()
    }

    /// Decides on the tail of this node's log that ends at `last`.
    pub fn of(&self, last: Position) -> TailFate {
        // The primary may have given any number of its term to another state, so the snapshot gets a term of its own.
        // Only its nonce differs, so that it never outranks a later primary.
        let saved = Term { nonce: last.term.nonce.saturating_add(last.index), ..last.term };
        if self.retained.contains(&saved.run()) || self.resolved.contains(&last.term.run()) {
            return TailFate::Delete;
        }
        match self.abandoned.iter().find(|terms| terms.contains(&last.term)) {
            // This node's own takeover has continued this log or a later one.
            Some(terms) if terms.end.node == self.own => TailFate::Keep,
            Some(_) => TailFate::Save(saved),
            None if self.recovered.contains(&last.term.run()) => TailFate::Delete,
            None => TailFate::Keep,
        }
    }
}

impl Ledger {
    /// For each takeover on the way to `running` that has accepted a loss, the terms from that of its snapshot up to
    /// its own. The takeover may never have heard of those in between.
    fn abandoned_terms(&self, running: Held) -> impl Iterator<Item = Range<Term>> {
        let takeovers = self.path(running).skip(1).zip(self.path(running));
        let terms = takeovers.map(|(parent, child)| parent.term..child.term);
        terms.filter(|terms| self.get(terms.start).traffic_seq == LOG_ABANDONED)
    }

    /// Whether the branch of `running` has gone on without the log of `term`.
    pub(super) fn has_abandoned_log(&self, term: Term, running: Held) -> bool {
        self.abandoned_terms(running).any(|terms| terms.contains(&term))
    }

    /// Whether the branch of `tip` has a run whose record covers only the traffic outside a log. Version 0.2.0 wrote
    /// such records for synchronous runs too, and none about the fate of their logs.
    pub(super) fn may_hide_logged_traffic(&self, tip: Held, running: Held) -> bool {
        let segments = self.beyond(tip, running);
        let mut observed = segments.iter().map(|segment| segment.record.observed_seq);
        observed.any(|seq| seq.is_some() && seq != LOG_RECOVERED)
    }
}

impl Machine {
    /// Records what this node's takeover does with the logs before it.
    pub(crate) fn note_log_fates(&mut self, elected: &Elected) {
        let Purpose::Restore(snapshot) = elected.campaign.purpose else { return };
        let ledger = &mut self.branches.ledger;
        if elected.campaign.is_forced {
            ledger.add(RunRecord { traffic_seq: LOG_ABANDONED, ..RunRecord::new(snapshot.term) });
            return;
        }
        // A service that has become asynchronous may have had traffic that neither the log nor the records show.
        if self.branches.settings.is_none_or(|settings| !settings.sees_all_output) {
            return;
        }
        let mut terms = BTreeSet::from([snapshot.term]);
        terms.extend(elected.tail().iter().flatten().map(|entry| entry.position().term));
        // The terms after the end of the log have committed nothing.
        let later = *terms.last().unwrap_or(&snapshot.term)..elected.campaign.term;
        terms.extend(ledger.all().map(|record| record.term).filter(|term| later.contains(term)));
        for term in terms {
            ledger.add(RunRecord { observed_seq: LOG_RECOVERED, ..RunRecord::new(term) });
        }
    }

    /// Records that a run has had traffic while it led a log that has now ended. Otherwise it would count as idle
    /// against the primary that it has replaced.
    pub(crate) fn note_logged_traffic(&mut self, term: Term) {
        let record = self.branches.ledger.get(term);
        let Some(origin) = record.origin else { return };
        if record.durable_seq > origin.seq {
            self.branches.ledger.add(RunRecord { traffic_seq: origin.seq + 1, ..record });
        }
    }

    /// Records that this primary's snapshot `seq` has replaced its log, and covers the log's traffic. A peer that has
    /// missed the whole log may still continue from an earlier snapshot.
    pub(crate) fn note_log_replaced(&mut self, seq: u64) {
        let Some(leadership) = self.state.reign() else { return };
        if !self.config.peers.is_empty() {
            self.branches.ledger.add(RunRecord { traffic_seq: seq, ..RunRecord::new(leadership.term) });
        }
    }

    /// Whether an idle branch of `term` has nothing worth returning to: a takeover has recovered its log, and its node
    /// backs the `running` term. Only that node's records show whether it had traffic after the end of its log.
    pub fn is_covered_by_log(&self, now_ms: u64, term: Term, running: Term) -> bool {
        let is_heard = term.node == self.config.node
            || self.views(now_ms).any(|(node, view)| node == term.node && backs(view, running));
        is_heard && self.branches.ledger.get(term).observed_seq == LOG_RECOVERED
    }

    /// The fates of the logs before that of the primary, once that has completed its takeover.
    pub fn log_fates(&self, now_ms: u64) -> Option<LogFates> {
        if !self.has_primary(now_ms) {
            return None;
        }
        let ledger = &self.branches.ledger;
        let runs = |is_wanted: fn(&RunRecord) -> bool| {
            ledger.all().filter(|record| is_wanted(record)).map(|record| record.term.run()).collect()
        };
        Some(LogFates {
            own: self.config.node,
            abandoned: ledger.abandoned_terms(live(self.live_primary(now_ms)?)).collect(),
            recovered: runs(|record| record.observed_seq == LOG_RECOVERED),
            resolved: runs(|record| record.settled_seq == u64::MAX),
            retained: runs(|record| record.retained_seq > 0),
        })
    }
}

#[cfg(test)]
mod tests {
    use sustain_proto::TermOrigin;

    use super::*;

    fn term(counter: u64) -> Term {
        Term { counter, node: NodeId::from_bytes([1; 32]), nonce: counter }
    }

    fn held(counter: u64, seq: u64) -> Held {
        Held { term: term(counter), seq }
    }

    /// Term 2 has continued snapshot 10 of term 1. Term 3 has recovered its log, and continued its snapshot 20.
    fn restarted_takeover() -> Ledger {
        let mut ledger = Ledger::default();
        ledger.note_term(term(2), Some(TermOrigin { parent: term(1), seq: 10 }));
        ledger.note_term(term(3), Some(TermOrigin { parent: term(2), seq: 20 }));
        ledger.add(RunRecord { observed_seq: LOG_RECOVERED, ..RunRecord::new(term(2)) });
        ledger.add(RunRecord { observed_seq: Some(25), ..RunRecord::new(term(3)) });
        ledger
    }

    /// Regression: after a switch to asynchronous mode, the primary left its writes for the branch that had returned.
    #[test]
    fn a_branch_whose_loss_was_accepted_never_outranks_the_running_one() {
        let mut ledger = restarted_takeover();
        ledger.add(RunRecord { traffic_seq: LOG_ABANDONED, durable_seq: 15, ..RunRecord::new(term(1)) });
        assert!(!ledger.outranks(held(1, 15), live(term(3))));
    }

    #[test]
    fn a_recovered_log_has_traffic_that_a_branch_of_an_earlier_term_lacks() {
        let ledger = restarted_takeover();
        assert!(ledger.has_own_traffic(held(3, 25), live(term(1))));
        assert!(!ledger.has_own_traffic(held(2, 25), live(term(3))));
    }

    #[test]
    fn the_records_of_an_earlier_release_do_not_say_what_has_become_of_a_log() {
        let mut ledger = restarted_takeover();
        ledger.add(RunRecord { observed_seq: Some(15), ..RunRecord::new(term(1)) });
        assert!(ledger.may_hide_logged_traffic(held(1, 15), live(term(3))));
        assert!(!ledger.may_hide_logged_traffic(held(2, 25), live(term(3))));
    }
}
