//! The record of each run of a service. Nodes merge one another's records, so all converge on the same facts.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::wire::RunRecord;
use sustain_proto::{Held, NodeId, Term, TermOrigin, limits};

/// The value of [`Term::run`].
pub(super) type Run = (NodeId, u64);

/// The `traffic_seq` of a run that a takeover has left without recovering its log, on an operator's order. No snapshot
/// is known to cover its output.
pub(super) const LOG_ABANDONED: u64 = u64::MAX;

/// The `observed_seq` of a run whose log a takeover has recovered, with all that its clients were told.
pub(super) const LOG_RECOVERED: Option<u64> = Some(u64::MAX);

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
        let decided = |record: RunRecord| {
            let verdicts = RunRecord { traffic_seq: 0, observed_seq: None, durable_seq: 0, ..record };
            (verdicts, record.traffic_seq == LOG_ABANDONED, record.observed_seq == LOG_RECOVERED)
        };
        self.changes += 1;
        self.decisions += u64::from(before.map(decided) != Some(decided(after)));
    }

    /// The oldest claim that has left nothing, and that its node has repeated from the same snapshot. A stale node
    /// makes one every few seconds while it waits, and they would crowd out the runs that have data.
    fn repeated_claim(&self) -> Option<Term> {
        let parents: BTreeSet<Run> =
            self.all().filter_map(|record| Some(record.origin?.parent.run())).collect();
        let mut records: Vec<&RunRecord> = self.all().collect();
        records.sort_by_key(|record| (record.term.node, record.origin, record.term));
        let is_empty = |record: &RunRecord| {
            let last_seq = record.traffic_seq.max(record.durable_seq).max(record.retained_seq);
            last_seq.max(record.failed_seq) == 0 && !parents.contains(&record.term.run())
        };
        let repeated = records
            .windows(2)
            .filter(|pair| pair[0].term.node == pair[1].term.node && pair[0].origin == pair[1].origin);
        repeated.filter(|pair| is_empty(pair[0])).map(|pair| pair[0].term).min()
    }

    /// Drops a repeated claim, or else the oldest record. Unresolved conflicts stay while they take up less than half
    /// of the ledger.
    fn evict(&mut self) -> Option<Run> {
        let is_open = |record: &RunRecord| record.retained_seq > record.settled_seq;
        let keeps_open = self.all().filter(|record| is_open(record)).count() < limits::RUNS_MAX / 2;
        let oldest = self.all().min_by_key(|record| (keeps_open && is_open(record), record.term))?.term;
        let run = self.repeated_claim().unwrap_or(oldest).run();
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
        let traffic_seq = self.get(loser).traffic_seq;
        let retained_seq = if traffic_seq == LOG_ABANDONED { 0 } else { traffic_seq };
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
