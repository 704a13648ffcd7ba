//! Schedules the merges of other branches into the primary, and tracks which are complete.
//!
//! ```text
//!   head of another branch ─▶ unchanged for a while ─▶ joined into the running service ─▶ in a durable snapshot
//!                                      ▲                          │ failed                       = merged
//!                                      └──────────────────────────┘
//! ```
//! All nodes retain the other head until the merge is durable, so the next primary can restart it after any failure.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{Forks, Held, Lineage, SnapshotId, Stored, Term};

/// How long a head must remain the last snapshot of its branch. A primary that steps down takes one more snapshot.
const QUIET_MS: u64 = 2_000;

/// The same delay when the earlier merges are unknown. This head may be one of them, and merging it again would
/// resurrect data that clients have since deleted. Other nodes are queried in the meantime. An estimate: a short
/// partition may end by then.
const UNSURE_MS: u64 = 20_000;

/// The initial and the maximum delay after a failed merge.
const RETRY_MS: (u64, u64) = (5_000, 300_000);

/// A snapshot without descendants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// Its term and number, which a rebase preserves.
    pub held: Held,
    /// The time at which it was taken, in Unix milliseconds.
    pub time_ms: u64,
}

impl Head {
    /// Records that this head is merged into `into`, and returns whether that is new. The store may report it too
    /// late: the branch can grow while its head is being joined, and the head is then dropped.
    pub fn note_merge(&self, into: Held, forks: &mut Forks) -> bool {
        let as_stored = |held: Held, id, parents| {
            let Held { term, seq } = held;
            let summary = SnapshotSummary { id, term, origin: None, seq, durable: false, whole: true };
            Stored { summary, time_ms: self.time_ms, parents }
        };
        // Only the ID and time of the merged snapshot matter.
        let merged = as_stored(self.held, self.snapshot, Vec::new());
        let next = as_stored(into, SnapshotId::from_bytes([0; 32]), vec![self.snapshot; 2]);
        forks.learn(&[merged, next], &Lineage::default())
    }
}

/// The heads among `stored`. Snapshots in `merged`, and their ancestors, were merged into other branches.
#[must_use]
pub fn heads(stored: &[Stored], merged: &BTreeSet<Held>, learnt: &Lineage) -> Vec<Head> {
    let mut lineage = learnt.clone();
    stored.iter().for_each(|one| lineage.learn_term(one.summary.term, one.summary.origin));
    let parents: BTreeSet<SnapshotId> = stored.iter().flat_map(|one| one.parents.iter().copied()).collect();
    let others = stored.iter().map(Stored::held);
    let newer: BTreeSet<Held> = others.chain(merged.iter().copied()).collect();
    let is_continued = |one: &Stored| {
        let held = one.held();
        let continues = |newer: &Held| lineage.contains(&newer.term, newer.seq, &held.term, held.seq);
        parents.contains(&one.summary.id)
            || merged.contains(&held)
            || newer.iter().any(|newer| *newer != held && continues(newer))
    };
    let heads = stored.iter().filter(|one| one.summary.whole && !is_continued(one));
    heads.map(|one| Head { snapshot: one.summary.id, held: one.held(), time_ms: one.time_ms }).collect()
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Idle,
    /// The head is being joined.
    Joining(SnapshotId),
    /// The head is in the running service, and thus in its snapshots from this number on.
    Joined(Head, u64),
}

/// The merges of one primary.
#[derive(Debug, Default)]
pub struct Merges {
    /// The time at which each head was first seen.
    seen: BTreeMap<SnapshotId, u64>,
    stage: Stage,
    merged: BTreeSet<Held>,
    /// The failure count and retry time of each head, so that one failing head does not block the others.
    failed: BTreeMap<SnapshotId, (u32, u64)>,
    is_unsure: bool,
}

impl Merges {
    /// Records whether this primary's state includes a merge of an unknown head ([`Forks::is_unsure`]).
    pub const fn note_unsure(&mut self, is_unsure: bool) {
        self.is_unsure = is_unsure;
    }

    /// Whether no merge is in progress.
    pub const fn is_idle(&self) -> bool {
        matches!(self.stage, Stage::Idle)
    }

    /// All heads whose changes are in a durable snapshot of this primary.
    #[must_use]
    pub const fn merged(&self) -> &BTreeSet<Held> {
        &self.merged
    }

    /// Whether any of `heads`, the complete current set, is neither joined into the running service nor an ancestor
    /// of it.
    #[must_use]
    pub fn lacks_any(&self, own: Term, lineage: &Lineage, heads: &[Head]) -> bool {
        self.lacking(own, lineage, heads).next().is_some()
    }

    /// The heads that the primary of term `own` has neither joined nor descends from.
    pub fn lacking<'a>(
        &'a self,
        own: Term,
        lineage: &'a Lineage,
        heads: &'a [Head],
    ) -> impl Iterator<Item = &'a Head> {
        let joined = match &self.stage {
            Stage::Joined(head, _) => Some(head.held),
            _ => None,
        };
        heads.iter().filter(move |head| joined != Some(head.held) && self.lacks(head.held, own, lineage))
    }

    /// Whether the primary of term `own` neither descends from `held` nor has merged it.
    fn lacks(&self, held: Held, own: Term, lineage: &Lineage) -> bool {
        let has = |of: Term, up_to: u64| lineage.contains(&of, up_to, &held.term, held.seq);
        !has(own, u64::MAX) && !self.merged.iter().any(|merged| has(merged.term, merged.seq))
    }

    /// Given all current heads, returns the one to join now: that of the greatest term which the primary of term
    /// `own` neither descends from nor has merged.
    pub fn next(&mut self, now_ms: u64, own: Term, lineage: &Lineage, heads: &[Head]) -> Option<Head> {
        self.seen.retain(|snapshot, _| heads.iter().any(|head| head.snapshot == *snapshot));
        heads.iter().for_each(|head| _ = self.seen.entry(head.snapshot).or_insert(now_ms));
        self.failed.retain(|snapshot, _| heads.iter().any(|head| head.snapshot == *snapshot));
        if !matches!(self.stage, Stage::Idle) {
            return None;
        }
        let quiet_ms = if self.is_unsure { UNSURE_MS } else { QUIET_MS };
        let is_open = |head: &&Head| {
            let is_quiet =
                self.seen.get(&head.snapshot).is_some_and(|since_ms| since_ms + quiet_ms <= now_ms);
            let is_due = self.failed.get(&head.snapshot).is_none_or(|(_, retry_ms)| *retry_ms <= now_ms);
            is_due && is_quiet && self.lacks(head.held, own, lineage)
        };
        let next = heads.iter().filter(is_open).max_by_key(|head| head.held).copied();
        if let Some(next) = next {
            self.stage = Stage::Joining(next.snapshot);
        }
        next
    }

    /// Records that a head is in the running service, and in its snapshots from `seq` on.
    pub fn joined(&mut self, head: Head, seq: u64) {
        self.stage = Stage::Joined(head, seq);
        self.failed.remove(&head.snapshot);
    }

    /// Records that the current join failed, and schedules a retry.
    pub fn failed(&mut self, now_ms: u64) {
        if let Stage::Joining(head) = std::mem::take(&mut self.stage) {
            let (failures, retry_ms) = self.failed.entry(head).or_default();
            let pause_ms = RETRY_MS.0.saturating_mul(1 << (*failures).min(16)).min(RETRY_MS.1);
            *failures = failures.saturating_add(1);
            *retry_ms = now_ms.saturating_add(pause_ms);
        }
    }

    /// Abandons a head instead of joining it. Any merge of that head must have been stopped. Call
    /// [`joined`](Self::joined) next.
    ///
    /// # Errors
    /// The reason that the head cannot be abandoned now.
    pub fn give_up(&mut self, own: Term, lineage: &Lineage, head: &Head) -> Result<(), &'static str> {
        match &self.stage {
            _ if !self.lacks(head.held, own, lineage) => {
                return Err("the running service already includes it");
            }
            Stage::Joining(other) if *other != head.snapshot => {
                return Err("another branch is being merged");
            }
            Stage::Joined(done, _) if done.snapshot == head.snapshot => {
                return Err("it is already abandoned");
            }
            Stage::Joined(..) => return Err("another branch was just merged, and that is not durable yet"),
            Stage::Idle | Stage::Joining(_) => {}
        }
        self.stage = Stage::Joining(head.snapshot);
        Ok(())
    }

    /// Records that snapshot `seq` of this primary is durable. Returns the head whose merge that completes.
    pub fn durable(&mut self, seq: u64) -> Option<Head> {
        let Stage::Joined(head, since) = self.stage else { return None };
        if seq < since {
            return None;
        }
        self.stage = Stage::Idle;
        self.merged.insert(head.held);
        Some(head)
    }
}

#[cfg(test)]
mod tests {
    use sustain_proto::{NodeId, TermOrigin};

    use super::*;

    fn term(counter: u64, node: u8) -> Term {
        Term { counter, node: NodeId::from_bytes([node; 32]), nonce: 0 }
    }

    fn head(term: Term, seq: u8) -> Head {
        Head { snapshot: SnapshotId::from_bytes([seq; 32]), held: Held { term, seq: seq.into() }, time_ms: 0 }
    }

    /// The first primary, which continued to number 7, and a second that took over from its number 5.
    fn split() -> (Term, Term, Lineage) {
        let (first, second) = (term(1, 1), term(2, 2));
        let mut lineage = Lineage::default();
        lineage.learn_term(first, None);
        lineage.learn_term(second, Some(TermOrigin { parent: first, seq: 5 }));
        (first, second, lineage)
    }

    #[test]
    fn a_snapshot_without_descendants_is_a_head() {
        let (first, second, lineage) = split();
        let stored = |term, seq: u8, whole| {
            let Head { snapshot: id, .. } = head(term, seq);
            let summary = SnapshotSummary { id, term, origin: None, seq: seq.into(), durable: false, whole };
            Stored { summary, time_ms: 0, parents: Vec::new() }
        };
        let known = [
            stored(first, 5, true),
            stored(first, 6, true),
            stored(first, 7, true),
            stored(second, 8, true),
            stored(term(1, 9), 3, false),
        ];
        let found = |parents: &[u8], merged: &[u64]| {
            let mut known = known.clone();
            known[3].parents = parents.iter().map(|seq| SnapshotId::from_bytes([*seq; 32])).collect();
            let merged = merged.iter().map(|seq| Held { term: first, seq: *seq }).collect();
            heads(&known, &merged, &lineage)
        };
        assert_eq!(found(&[], &[]), [head(first, 7), head(second, 8)]);
        assert_eq!(found(&[7], &[]), [head(second, 8)], "it was merged into another one");
        // The merging snapshot is gone. A second merge must not resurrect data that a user has deleted since.
        assert_eq!(found(&[], &[7]), [head(second, 8)], "a primary reported it as merged");
        assert_eq!(
            found(&[], &[6]),
            [head(first, 7), head(second, 8)],
            "the branch continued after the merge"
        );
    }

    #[test]
    fn a_stable_head_is_merged_once_the_result_is_durable() {
        let (first, own, lineage) = split();
        let mut merges = Merges::default();
        assert_eq!(merges.next(0, own, &lineage, &[head(first, 6)]), None);
        assert_eq!(merges.next(1_900, own, &lineage, &[head(first, 7)]), None, "its branch has grown");
        let all = [head(own, 9), head(first, 7)];
        assert!(merges.lacks_any(own, &lineage, &all) && !merges.lacks_any(own, &lineage, &all[..1]));
        assert_eq!(merges.next(3_900, own, &lineage, &all), Some(head(first, 7)));
        assert_eq!(merges.next(9_900, own, &lineage, &all), None, "it is being joined");
        assert!(merges.lacks_any(own, &lineage, &all), "it is not in the running service yet");
        merges.joined(head(first, 7), 12);
        assert!(!merges.lacks_any(own, &lineage, &all));
        assert_eq!(merges.durable(11), None, "that snapshot started before the join");
        assert!(merges.merged().is_empty());
        assert_eq!(merges.durable(13), Some(head(first, 7)));
        assert_eq!(merges.merged(), &BTreeSet::from([Held { term: first, seq: 7 }]));
        assert!(!merges.lacks_any(own, &lineage, &all));
        // The merged head may stay in the store for a while.
        assert_eq!(merges.next(19_900, own, &lineage, &all), None);
        // The other primary was still alive, and produced another snapshot.
        assert_eq!(merges.next(29_900, own, &lineage, &[head(first, 8)]), None);
        assert_eq!(merges.next(39_900, own, &lineage, &[head(first, 8)]), Some(head(first, 8)));
    }

    #[test]
    fn an_abandoned_head_counts_as_merged_at_the_next_durable_snapshot() {
        let (first, own, lineage) = split();
        let (mut merges, lost) = (Merges::default(), head(first, 7));
        assert!(merges.give_up(own, &lineage, &head(first, 5)).is_err(), "this primary descends from it");
        assert_eq!(merges.give_up(own, &lineage, &lost), Ok(()));
        assert!(merges.give_up(own, &lineage, &head(first, 8)).is_err(), "one at a time");
        merges.joined(lost, 9);
        assert!(merges.give_up(own, &lineage, &head(first, 8)).is_err(), "the first is not durable yet");
        assert_eq!(merges.durable(9), Some(lost));
        assert!(merges.give_up(own, &lineage, &lost).is_err(), "it is already abandoned");
        // Its primary was still alive, and produced another snapshot.
        assert!(merges.lacks_any(own, &lineage, &[head(first, 8)]));
    }

    #[test]
    fn ancestors_of_the_primary_are_not_merged() {
        let (first, own, lineage) = split();
        let mut merges = Merges::default();
        for now_ms in [0, 10_000] {
            assert_eq!(merges.next(now_ms, own, &lineage, &[head(first, 5)]), None);
        }
    }

    #[test]
    fn failed_merges_are_retried_with_backoff() {
        let (first, own, lineage) = split();
        let heads = [head(first, 7)];
        let mut merges = Merges::default();
        let mut tried_ms = Vec::new();
        for now_ms in (0..3_000_000).step_by(1_000) {
            if merges.next(now_ms, own, &lineage, &heads).is_some() {
                merges.failed(now_ms);
                tried_ms.push(now_ms);
            }
        }
        assert_eq!(tried_ms[..4], [2_000, 7_000, 17_000, 37_000]);
        let last = tried_ms.len() - 1;
        assert_eq!(tried_ms[last] - tried_ms[last - 1], RETRY_MS.1);
    }

    /// The failing snapshot has a greater term than the other head.
    #[test]
    fn a_failing_head_does_not_block_the_others() {
        let (first, own, lineage) = split();
        let bad = term(1, 9);
        let heads = [head(first, 7), head(bad, 3)];
        let mut merges = Merges::default();
        assert_eq!(merges.next(0, own, &lineage, &heads), None);
        assert_eq!(merges.next(3_000, own, &lineage, &heads), Some(head(bad, 3)));
        merges.failed(3_000);
        assert_eq!(merges.next(3_001, own, &lineage, &heads), Some(head(first, 7)));
    }
}
