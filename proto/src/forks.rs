//! Fork and merge history, which tells a merge since when two states of a service have diverged.
//!
//! Changes reach a state in the order of its branch, from clients or from merges. A state therefore includes all
//! changes of another branch up to the last point that it descends from or has merged, and a merge needs the time of
//! that point. Fork and merge points are few. Their snapshots are pruned like any other, so this history is stored
//! separately.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::wire::SnapshotSummary;
use crate::{Held, Lineage, SnapshotId, Term, TermOrigin, bounded, limits};

/// A snapshot in the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stored {
    /// The summary sent to peers.
    pub summary: SnapshotSummary,
    /// Creation time, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Its predecessor, followed by the snapshots that it merged.
    pub parents: Vec<SnapshotId>,
}

impl Stored {
    /// The snapshot's term and sequence number, which a rebase preserves.
    #[must_use]
    pub const fn held(&self) -> Held {
        Held { term: self.summary.term, seq: self.summary.seq }
    }
}

/// Fork and merge points. Each list keeps at most [`limits::FORKS_MAX`] entries, those of the newest terms.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forks {
    /// The origin of each term.
    #[serde(deserialize_with = "bounded::list::<_, _, { limits::FORKS_MAX }>")]
    terms: Vec<(Term, TermOrigin)>,
    /// Creation times of the snapshots that are fork points or were merged.
    #[serde(deserialize_with = "bounded::list::<_, _, { limits::FORKS_MAX }>")]
    times: Vec<(Held, u64)>,
    /// Each merged snapshot, and the snapshot that it was merged into.
    #[serde(deserialize_with = "bounded::list::<_, _, { limits::FORKS_MAX }>")]
    merges: Vec<(Held, Held)>,
    /// Like `merges`, but by the id in the merging snapshot's manifest. An id is resolved when its snapshot arrives.
    #[serde(default, deserialize_with = "bounded::list::<_, _, { limits::FORKS_MAX }>")]
    merged_ids: Vec<(SnapshotId, Held)>,
}

impl Forks {
    /// Returns `learnt` extended with the terms recorded here.
    #[must_use]
    pub fn lineage(&self, learnt: &Lineage) -> Lineage {
        let mut lineage = learnt.clone();
        self.terms.iter().for_each(|(term, origin)| lineage.learn_term(*term, Some(*origin)));
        lineage
    }

    /// Records the forks and merges in `stored` and `lineage`. Returns whether anything changed.
    pub fn learn(&mut self, stored: &[Stored], lineage: &Lineage) -> bool {
        let times: BTreeMap<Held, u64> = stored.iter().map(|one| (one.held(), one.time_ms)).collect();
        let of_stored = stored.iter().filter_map(|one| Some((one.summary.term, one.summary.origin?)));
        let mut new = Self { terms: lineage.records().chain(of_stored).collect(), ..Self::default() };
        let mut points: Vec<Held> = new.terms.iter().map(|(_, origin)| point(origin)).collect();
        let merges =
            stored.iter().flat_map(|one| one.parents.iter().skip(1).map(|merged| (*merged, one.held())));
        new.merged_ids = merges.collect();
        for (id, into) in new.merged_ids.iter().chain(&self.merged_ids) {
            if let Some(merged) = stored.iter().find(|other| other.summary.id == *id) {
                points.push(merged.held());
                new.merges.push((merged.held(), *into));
            }
        }
        new.times = points.into_iter().filter_map(|point| Some((point, *times.get(&point)?))).collect();
        self.join(&new)
    }

    /// Adds another node's history. Returns whether anything changed.
    pub fn join(&mut self, other: &Self) -> bool {
        let joined = Self {
            terms: union(&self.terms, &other.terms),
            times: union(&self.times, &other.times),
            merges: union(&self.merges, &other.merges),
            merged_ids: union(&self.merged_ids, &other.merged_ids),
        };
        let has_changed = joined != *self;
        *self = joined;
        has_changed
    }

    /// Whether `own` includes a merge whose source is not known here. Other nodes may know it.
    #[must_use]
    pub fn is_unsure(&self, lineage: &Lineage, own: Held) -> bool {
        let is_known = |into: &Held| self.merges.iter().any(|(_, known)| known == into);
        let mut unknown = self.merged_ids.iter().filter(|(_, into)| !is_known(into));
        unknown.any(|(_, into)| lineage.contains(&own.term, own.seq, &into.term, into.seq))
    }

    /// The first snapshot that merged `own` without descending from it, if one is known.
    #[must_use]
    pub fn merged_into(&self, lineage: &Lineage, own: Held) -> Option<Held> {
        let has = |of: &Held| lineage.contains(&of.term, of.seq, &own.term, own.seq);
        let merges = self.merges.iter().filter(|(merged, into)| has(merged) && !has(into));
        merges.map(|(_, into)| *into).min_by_key(|into| into.seq)
    }

    /// The time up to which `own` is known to include all changes of `other`, in milliseconds since the Unix epoch.
    /// This is a lower bound.
    #[must_use]
    pub fn since_ms(&self, lineage: &Lineage, own: Held, other: Held) -> Option<u64> {
        let is_in = |point: &Held, of: &Held| lineage.contains(&of.term, of.seq, &point.term, point.seq);
        // Collect `own` and every state merged into it, transitively.
        let mut all = vec![own];
        let mut next = 0;
        while let Some(of) = all.get(next).copied() {
            let merged = self.merges.iter().filter(|(_, into)| is_in(into, &of)).map(|(merged, _)| *merged);
            let new: BTreeSet<Held> = merged.filter(|merged| !all.contains(merged)).collect();
            all.extend(new);
            next += 1;
        }
        let is_known = |point: &Held| is_in(point, &other) && all.iter().any(|of| is_in(point, of));
        let points = self.times.iter().filter(|(point, _)| is_known(point));
        // If two nodes report different times for one point, the earlier one is safe: the merge misses nothing.
        points.max_by_key(|(point, time_ms)| (point.seq, Reverse(*time_ms))).map(|(_, time_ms)| *time_ms)
    }
}

const fn point(origin: &TermOrigin) -> Held {
    Held { term: origin.parent, seq: origin.seq }
}

/// The union of both lists, limited to the greatest [`limits::FORKS_MAX`] entries.
fn union<T: Copy + Ord>(one: &[T], other: &[T]) -> Vec<T> {
    let all: BTreeSet<T> = one.iter().chain(other).copied().collect();
    let excess = all.len().saturating_sub(limits::FORKS_MAX);
    all.into_iter().skip(excess).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeId;

    fn term(counter: u64) -> Term {
        Term { counter, node: NodeId::from_bytes([1; 32]), nonce: 0 }
    }

    fn at(of: u64, seq: u64) -> Held {
        Held { term: term(of), seq }
    }

    /// A snapshot taken `seq` seconds after the epoch.
    fn snapshot(of: u64, parent: Option<(u64, u64)>, seq: u8) -> Stored {
        let origin = parent.map(|(parent, seq)| TermOrigin { parent: term(parent), seq });
        let id = SnapshotId::from_bytes([seq + 100 * u8::try_from(of % 2).unwrap(); 32]);
        let summary =
            SnapshotSummary { id, term: term(of), origin, seq: seq.into(), durable: false, whole: true };
        Stored { summary, time_ms: 1_000 * u64::from(seq), parents: Vec::new() }
    }

    fn lineage(stored: &[Stored]) -> Lineage {
        let mut lineage = Lineage::default();
        stored.iter().for_each(|one| lineage.learn_term(one.summary.term, one.summary.origin));
        lineage
    }

    /// Both sides of a long partition rebase, and their common snapshot is pruned from every store.
    #[test]
    fn fork_time_outlives_its_snapshot() {
        let mut forks = Forks::default();
        let all = [
            snapshot(1, None, 5),
            snapshot(1, None, 6),
            snapshot(2, Some((1, 5)), 6),
            snapshot(3, Some((2, 9)), 10),
        ];
        let none = Lineage::default();
        assert!(forks.learn(&all[..3], &none));
        assert!(!forks.learn(&all[..3], &none), "nothing is new");
        forks.learn(&all[3..], &none);
        let lineage = lineage(&all);
        assert_eq!(forks.since_ms(&lineage, at(3, 70), at(1, 80)), Some(5_000));
        assert_eq!(forks.since_ms(&lineage, at(3, 70), at(1, 4)), None, "the branch ended before the fork");
        assert_eq!(
            forks.since_ms(&lineage, at(3, 70), at(2, 12)),
            Some(5_000),
            "an earlier fork point is known"
        );
    }

    /// A mail arrived here by a merge of branch 1 and was deleted. Branch 3 forked off after branch 1 received it.
    #[test]
    fn merged_changes_count_as_included() {
        let mut forks = Forks::default();
        let mut merge = snapshot(2, Some((1, 5)), 12);
        merge.parents = vec![snapshot(2, None, 11).summary.id, snapshot(1, None, 9).summary.id];
        let third = snapshot(3, Some((1, 8)), 9);
        let all = [snapshot(1, None, 5), snapshot(1, None, 8), snapshot(1, None, 9), merge, third];
        let lineage = lineage(&all);
        forks.learn(&all, &lineage);
        assert_eq!(forks.since_ms(&lineage, at(2, 20), at(3, 20)), Some(8_000));
        assert_eq!(forks.since_ms(&lineage, at(2, 11), at(3, 20)), Some(5_000), "before the merge");
        assert_eq!(
            forks.since_ms(&lineage, at(2, 20), at(1, 15)),
            Some(9_000),
            "the first primary continued"
        );
        assert_eq!(forks.merged_into(&lineage, at(1, 8)), Some(at(2, 12)));
        assert_eq!(forks.merged_into(&lineage, at(1, 5)), None, "the second primary descends from it");
        assert_eq!(forks.merged_into(&lineage, at(1, 10)), None, "after the merge");
    }

    /// Regression: the primary failed right after a merge. Its successor lacked the merged snapshot and merged it
    /// again when it arrived, which resurrected data that clients had deleted.
    #[test]
    fn merge_is_resolved_after_merging_snapshot_was_pruned() {
        let mut merge = snapshot(2, Some((1, 5)), 12);
        let lost = snapshot(1, None, 9);
        merge.parents = vec![snapshot(2, None, 11).summary.id, lost.summary.id];
        let mut forks = Forks::default();
        forks.learn(&[snapshot(1, None, 5), merge.clone()], &Lineage::default());
        let after = snapshot(3, Some((2, 12)), 13);
        let lineage = lineage(&[lost.clone(), merge, after.clone()]);
        assert!(forks.is_unsure(&lineage, at(3, 20)) && !forks.is_unsure(&lineage, at(2, 11)));
        forks.learn(&[lost, after], &Lineage::default());
        assert!(!forks.is_unsure(&lineage, at(3, 20)));
        assert_eq!(forks.since_ms(&lineage, at(3, 20), at(1, 9)), Some(9_000));
    }

    #[test]
    fn oldest_forks_are_evicted() {
        let mut forks = Forks::default();
        for of in 2..1_000 {
            forks
                .learn(&[snapshot(of - 1, None, 5), snapshot(of, Some((of - 1, 5)), 6)], &Lineage::default());
        }
        assert_eq!(forks.times.len(), limits::FORKS_MAX);
        assert_eq!(forks.times.last().unwrap().0, at(998, 5));
    }
}
