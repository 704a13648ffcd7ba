//! Logic: lays out a service's branches as rows, newest first. The running line is a trunk, and every other branch
//! hangs on the part of it from which it forked.

use serde::Serialize;
use sustain_proto::Term;
use sustain_proto::wire::RunRecord;

use crate::service::Conflict;
use crate::service::service_health::ServiceHealth;

/// The most runs of the trunk that are shown, and the most other branches.
const ROWS_MAX: usize = 6;

/// A run, the name of its node, and the number of its last known snapshot.
type Run = (RunRecord, String, u64);

/// What became of some snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Outcome {
    /// They are the newest of the trunk.
    Current,
    /// A later run of the trunk was restored from them.
    Continued,
    /// They wait for `snapctl resolve`.
    Conflict,
    /// They were merged, resolved or declared lost.
    Settled,
    /// The trunk has all that their clients were told: they had no traffic, or a takeover has replayed their log.
    Superseded,
    /// The trunk does not include them, and may lack some of their writes.
    Unmerged,
}

/// Consecutive snapshots of one run. There are none yet if `last_seq` is `after_seq`.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Row {
    node: String,
    term: u64,
    after_seq: u64,
    last_seq: u64,
    outcome: Outcome,
}

fn begin_seq(record: &RunRecord) -> u64 {
    record.origin.map_or(0, |origin| origin.seq)
}

/// The run of a term and its ancestors, as far as they are on record. Peers supply records, so there may be a cycle.
fn ancestry(runs: &[Run], term: Term) -> impl Iterator<Item = &Run> {
    let find = move |term: Term| runs.iter().find(|(record, ..)| record.term.run() == term.run());
    std::iter::successors(find(term), move |(record, ..)| find(record.origin?.parent)).take(runs.len())
}

/// Whether a conflict includes snapshots of `run` after `after_seq`. It may end in a later run beside the trunk.
fn leads_to(runs: &[Run], run: &Run, after_seq: u64, conflict: &Conflict, trunk: &[&Run]) -> bool {
    let has_end = |(_, node, last_seq): &Run, after_seq| {
        conflict.node == *node && after_seq < conflict.seq && conflict.seq <= *last_seq
    };
    let ends = runs.iter().filter(|end| has_end(end, begin_seq(&end.0)) && !trunk.contains(end));
    let mut origins =
        ends.flat_map(|end| ancestry(runs, end.0.term)).filter_map(|(record, ..)| record.origin);
    has_end(run, after_seq)
        || origins.any(|origin| origin.parent.run() == run.0.term.run() && origin.seq > after_seq)
}

pub(crate) fn of(service_health: &ServiceHealth) -> Vec<Row> {
    rows(&service_health.runs, service_health.established, &service_health.conflicts)
}

fn rows(runs: &[Run], running: Option<Term>, conflicts: &[Conflict]) -> Vec<Row> {
    let newest = running.or_else(|| runs.iter().map(|(record, ..)| record.term).max());
    let trunk: Vec<&Run> = newest.into_iter().flat_map(|term| ancestry(runs, term)).collect();
    let place = |run: &Run| trunk.iter().position(|other| other.0.term == run.0.term);
    let end_seq = |at: usize| {
        if at == 0 { trunk[0].2.max(begin_seq(&trunk[0].0)) } else { begin_seq(&trunk[at - 1].0) }
    };
    let row = |(record, node, _): &Run, after_seq, last_seq, outcome| Row {
        node: node.clone(),
        term: record.term.counter,
        after_seq,
        last_seq,
        outcome,
    };
    let side = |run @ (record, _, last_seq): &Run| {
        let after_seq = place(run).map_or(begin_seq(record), end_seq);
        if *last_seq <= after_seq {
            return None;
        }
        let outcome = if record.settled_seq >= *last_seq {
            Outcome::Settled
        } else if conflicts.iter().any(|conflict| leads_to(runs, run, after_seq, conflict, &trunk)) {
            Outcome::Conflict
        } else if record.traffic_seq <= after_seq && record.observed_seq >= Some(*last_seq) {
            Outcome::Superseded
        } else {
            Outcome::Unmerged
        };
        let fork = ancestry(runs, record.term).find_map(place).unwrap_or(trunk.len());
        Some((fork, row(run, after_seq, *last_seq, outcome)))
    };
    let mut all: Vec<(usize, Row)> = runs.iter().filter_map(side).collect();
    // A conflict is shown however old it is.
    all.retain(|(fork, row)| *fork < ROWS_MAX || row.outcome == Outcome::Conflict);
    all.sort_by_key(|(fork, row)| (row.outcome != Outcome::Conflict, *fork));
    all.truncate(ROWS_MAX);
    all.extend(trunk.iter().enumerate().take(ROWS_MAX).map(|(at, run)| {
        let outcome = if at == 0 { Outcome::Current } else { Outcome::Continued };
        (at, row(run, begin_seq(&run.0), end_seq(at), outcome))
    }));
    all.sort_by_key(|(fork, _)| *fork);
    all.into_iter().map(|(_, row)| row).collect()
}

#[cfg(test)]
mod tests {
    use sustain_proto::{NodeId, TermOrigin};

    use super::*;
    use crate::service::ConflictKind;

    fn term(counter: u64) -> Term {
        Term { counter, node: NodeId::from_bytes([1; 32]), nonce: counter }
    }

    fn run(counter: u64, origin: Option<(u64, u64)>, last_seq: u64) -> Run {
        let origin = origin.map(|(parent, seq)| TermOrigin { parent: term(parent), seq });
        (RunRecord { origin, ..RunRecord::new(term(counter)) }, format!("n{counter}"), last_seq)
    }

    fn layout(runs: &[Run], running: u64, conflicts: &[Conflict]) -> Vec<(u64, u64, u64, Outcome)> {
        let rows = rows(runs, Some(term(running)), conflicts);
        rows.into_iter().map(|row| (row.term, row.after_seq, row.last_seq, row.outcome)).collect()
    }

    #[test]
    fn what_a_primary_wrote_after_the_fork_is_a_branch_of_its_own() {
        let runs = [run(1, None, 14), run(2, Some((1, 10)), 0), run(3, Some((1, 10)), 30)];
        let conflict =
            Conflict { kind: ConflictKind::Conflict, node: "n1".to_owned(), seq: 14, snapshot: None };
        let expected =
            [(3, 10, 30, Outcome::Current), (1, 10, 14, Outcome::Conflict), (1, 0, 10, Outcome::Continued)];
        assert_eq!(layout(&runs, 3, &[conflict]), expected);
        // The first primary has won instead.
        assert_eq!(layout(&runs, 1, &[]), [(3, 10, 30, Outcome::Unmerged), (1, 0, 14, Outcome::Current)]);
    }

    #[test]
    fn a_branch_is_unmerged_only_if_the_trunk_may_lack_its_writes() {
        for (traffic_seq, observed_seq, expected) in [
            (0, Some(u64::MAX), Outcome::Superseded),
            (10, Some(14), Outcome::Superseded),
            (10, Some(13), Outcome::Unmerged),
            (11, Some(14), Outcome::Unmerged),
        ] {
            let mut runs = [run(1, None, 14), run(2, Some((1, 10)), 30)];
            runs[0].0 = RunRecord { traffic_seq, observed_seq, ..runs[0].0 };
            assert_eq!(layout(&runs, 2, &[])[1], (1, 10, 14, expected));
        }
    }

    #[test]
    fn a_conflict_includes_the_runs_since_its_fork() {
        let runs = [run(1, None, 14), run(2, Some((1, 14)), 15), run(3, Some((1, 10)), 30)];
        let conflict =
            Conflict { kind: ConflictKind::Conflict, node: "n2".to_owned(), seq: 15, snapshot: None };
        let expected = [(1, 10, 14, Outcome::Conflict), (2, 14, 15, Outcome::Conflict)];
        assert_eq!(layout(&runs, 3, &[conflict])[1..3], expected);
    }

    #[test]
    fn long_and_cyclic_histories_give_few_rows() {
        let long: Vec<Run> = (1..190).map(|at| run(at, Some((at - 1, at * 10)), at * 10 + 15)).collect();
        assert_eq!(layout(&long, 189, &[]).len(), 2 * ROWS_MAX - 1);
        let cycle = [run(1, Some((2, 5)), 9), run(2, Some((1, u64::MAX)), 0)];
        assert!(layout(&cycle, 1, &[]).len() <= 2 * ROWS_MAX);
    }
}
