//! The record of each run of a service. Nodes merge one another's records, so all converge on the same facts.

use std::collections::BTreeMap;

use sustain_proto::wire::RunRecord;
use sustain_proto::{Held, NodeId, Term, TermOrigin, limits};

/// The value of [`Term::run`].
pub(super) type Run = (NodeId, u64);

/// At most [`limits::RUNS_MAX`] records.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// Each record, with the value of `changes` at its last change.
    records: BTreeMap<Run, (RunRecord, u64)>,
    pub(super) changes: u64,
    /// The number of changes other than the progress of a running VM.
    pub(super) decisions: u64,
}

impl Ledger {
    /// The record of a term's run.
    pub(super) fn get(&self, term: Term) -> RunRecord {
        self.records.get(&term.run()).map_or(RunRecord::new(term), |(record, _)| *record)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &RunRecord> {
        self.records.values().map(|(record, _)| record)
    }

    /// The records that changed after the given number of changes.
    pub(super) fn since(&self, changes: u64) -> Vec<RunRecord> {
        self.records.values().filter(|(_, at)| *at > changes).map(|(record, _)| *record).collect()
    }

    /// Merges facts into the record of their run.
    pub(crate) fn add(&mut self, facts: RunRecord) {
        let run = facts.term.run();
        let before = self.records.get(&run).map(|(record, _)| *record);
        let after = before.map_or(facts, |before| before.join(facts));
        if before == Some(after) {
            return;
        }
        self.records.insert(run, (after, self.changes + 1));
        if self.records.len() > limits::RUNS_MAX && self.evict() == Some(run) {
            return;
        }
        let decided = |record| RunRecord { traffic_seq: 0, observed_seq: None, durable_seq: 0, ..record };
        self.changes += 1;
        self.decisions += u64::from(before.map(decided) != Some(decided(after)));
    }

    /// Drops the oldest record. Unresolved conflicts stay while they take up less than half of the ledger.
    fn evict(&mut self) -> Option<Run> {
        let is_open = |record: &RunRecord| record.retained_seq > record.settled_seq;
        let keeps_open = self.all().filter(|record| is_open(record)).count() < limits::RUNS_MAX / 2;
        let run = self.all().min_by_key(|record| (keeps_open && is_open(record), record.term))?.term.run();
        self.records.remove(&run).map(|_| run)
    }

    pub(crate) fn note_term(&mut self, term: Term, origin: Option<TermOrigin>) {
        let origin = origin.filter(|origin| origin.parent.run() != term.run());
        self.add(RunRecord { origin, ..RunRecord::new(term) });
    }

    /// Snapshot `seq` of the branch of a term is durable. An earlier run may have taken it.
    pub(crate) fn note_durable(&mut self, term: Term, seq: u64) {
        let owner = self.path(Held { term, seq }).take_while(|step| step.seq == seq).last();
        self.add(RunRecord { durable_seq: seq, ..RunRecord::new(owner.map_or(term, |owner| owner.term)) });
    }

    /// The run of `loser` ends in favour of `winner`, and so does what it inherited since their fork.
    pub(crate) fn note_defeat(&mut self, loser: Term, winner: Term) {
        let retained_seq = self.get(loser).traffic_seq;
        self.add(RunRecord { retained_seq, ..RunRecord::new(loser) });
        for segment in self.beyond(live(loser), live(winner)) {
            self.add(RunRecord { defeat: Some((segment.end_seq, winner)), ..segment.record });
        }
    }

    /// Whether the run of a term has ended by a verdict.
    pub(crate) fn has_ended(&self, term: Term) -> bool {
        self.is_defeated(live(term))
    }

    pub(super) fn is_defeated(&self, tip: Held) -> bool {
        self.get(tip.term).defeat.is_some_and(|(seq, _)| seq >= tip.seq)
    }

    /// Whether a branch was merged, resolved or declared lost, or does not run on any node.
    pub(super) fn is_abandoned(&self, tip: Held) -> bool {
        let record = self.get(tip.term);
        record.settled_seq.max(record.failed_seq) >= tip.seq
    }

    /// The latest term of the run that has replaced the run of `term` by verdicts, or of that run itself.
    pub(super) fn winner(&self, term: Term) -> Term {
        let next = |term: &Term| self.get(*term).defeat.filter(|_| self.has_ended(*term)).map(|(_, to)| to);
        let last = std::iter::successors(Some(term), next).take(limits::RUNS_MAX).last();
        self.get(last.unwrap_or(term)).term
    }
}

/// The state of a running VM, which is newer than any of its snapshots.
pub(super) const fn live(term: Term) -> Held {
    Held { term, seq: u64::MAX }
}
