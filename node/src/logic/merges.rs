//! Which state of another server a server merges next, and what it has merged (P24).
//!
//! ```text
//!   a head of another line ─▶ quiet for a while ─▶ joined into the running service ─▶ a snapshot of that is durable
//!                                     ▲                          │ failed                                    = merged
//!                                     └──────────────────────────┘
//! ```
//! Until the end everybody keeps the other head, so that whatever dies on the way, the next server begins again.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{Forks, Held, Lineage, SnapshotId, Stored, Term};

/// How long a head must have been the last of its line. A server that meets another one ends with a last snapshot.
const QUIET_MS: u64 = 2_000;

/// The same where it is not known what was merged before: it may have been this very one, and what clients have deleted
/// since then would come back. Others are asked meanwhile. A guess: a short cut may end by then.
const UNSURE_MS: u64 = 20_000;

/// First and longest pause after a merge that failed.
const RETRY_MS: (u64, u64) = (5_000, 300_000);

/// A snapshot that nothing continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// By what a rebase keeps of it.
    pub held: Held,
    /// When it was taken, in milliseconds since 1970.
    pub time_ms: u64,
}

impl Head {
    /// Notes that this one is merged into the state `into`. A store may tell too late: while a head is being joined its
    /// line can grow, and the head is dropped for that. Returns whether it is news.
    pub fn note_merge(&self, into: Held, forks: &mut Forks) -> bool {
        let as_stored = |held: Held, id, parents| {
            let Held { term, seq } = held;
            let summary = SnapshotSummary { id, term, origin: None, seq, durable: false, whole: true };
            Stored { summary, time_ms: self.time_ms, parents }
        };
        // Only the merged one's id matters, and its time.
        let merged = as_stored(self.held, self.snapshot, Vec::new());
        let next = as_stored(into, SnapshotId::from_bytes([0; 32]), vec![self.snapshot; 2]);
        forks.learn(&[merged, next], &Lineage::default())
    }
}

/// The heads among these snapshots. Those up to one in `merged` were merged into others.
#[must_use]
pub fn heads(stored: &[Stored], merged: &BTreeSet<Held>, learnt: &Lineage) -> Vec<Head> {
    let mut lineage = learnt.clone();
    stored.iter().for_each(|one| lineage.learn_term(one.summary.term, one.summary.origin));
    let parents: BTreeSet<SnapshotId> = stored.iter().flat_map(|one| one.parents.iter().copied()).collect();
    let others = stored.iter().map(Stored::held);
    let newer: BTreeSet<Held> = others.chain(merged.iter().copied()).collect();
    let is_continued = |one: &Stored| {
        let held = one.held();
        let goes_on = |newer: &Held| lineage.contains(&newer.term, newer.seq, &held.term, held.seq);
        parents.contains(&one.summary.id)
            || merged.contains(&held)
            || newer.iter().any(|newer| *newer != held && goes_on(newer))
    };
    let heads = stored.iter().filter(|one| one.summary.whole && !is_continued(one));
    heads.map(|one| Head { snapshot: one.summary.id, held: one.held(), time_ms: one.time_ms }).collect()
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Idle,
    /// It is being joined.
    Joining(SnapshotId),
    /// It is in the running service, and so in its snapshots from this number on.
    Joined(Head, u64),
}

/// The merges of one server.
#[derive(Debug, Default)]
pub struct Merges {
    /// Since when each head is known.
    seen: BTreeMap<SnapshotId, u64>,
    stage: Stage,
    merged: BTreeSet<Held>,
    /// How often each head could not be joined, and when it is tried again: others are not kept waiting.
    failed: BTreeMap<SnapshotId, (u32, u64)>,
    is_unsure: bool,
}

impl Merges {
    /// Whether something was merged into this server's state of which it is not known what it was
    /// ([`Forks::is_unsure`]).
    pub const fn note_unsure(&mut self, is_unsure: bool) {
        self.is_unsure = is_unsure;
    }

    /// Whether no merge is in progress.
    pub(crate) const fn is_idle(&self) -> bool {
        matches!(self.stage, Stage::Idle)
    }

    /// All heads whose work is in a durable snapshot of this server's.
    #[must_use]
    pub const fn merged(&self) -> &BTreeSet<Held> {
        &self.merged
    }

    /// Whether one of these heads, which are all there are now, is neither in the running service nor what it goes on
    /// from.
    #[must_use]
    pub fn lacks_any(&self, own: Term, lineage: &Lineage, heads: &[Head]) -> bool {
        self.lacking(own, lineage, heads).next().is_some()
    }

    /// Those of them that the server of the term `own` neither has joined nor goes on from.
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

    /// Whether this server, of the term `own`, neither goes on from a state nor has merged it.
    fn lacks(&self, held: Held, own: Term, lineage: &Lineage) -> bool {
        let has = |of: Term, up_to: u64| lineage.contains(&of, up_to, &held.term, held.seq);
        !has(own, u64::MAX) && !self.merged.iter().any(|merged| has(merged.term, merged.seq))
    }

    /// These are all heads of the service now. Returns the one to be joined now: that of the greatest term which this
    /// server, of the term `own`, neither goes on from nor has merged.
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

    /// A head is in the running service, and in its snapshots from this number on.
    pub fn joined(&mut self, head: Head, seq: u64) {
        self.stage = Stage::Joined(head, seq);
        self.failed.remove(&head.snapshot);
    }

    /// A head could not be joined: it is tried again later.
    pub fn failed(&mut self, now_ms: u64) {
        if let Stage::Joining(head) = std::mem::take(&mut self.stage) {
            let (failures, retry_ms) = self.failed.entry(head).or_default();
            let pause_ms = RETRY_MS.0.saturating_mul(1 << (*failures).min(16)).min(RETRY_MS.1);
            *failures = failures.saturating_add(1);
            *retry_ms = now_ms.saturating_add(pause_ms);
        }
    }

    /// A head is given up instead of being joined. Its own merge, if there is one, must have been ended;
    /// [`joined`](Self::joined) is next.
    ///
    /// # Errors
    /// Says why it can't be now.
    pub fn give_up(&mut self, own: Term, lineage: &Lineage, head: &Head) -> Result<(), &'static str> {
        match &self.stage {
            _ if !self.lacks(head.held, own, lineage) => return Err("the running service has what it has"),
            Stage::Joining(other) if *other != head.snapshot => {
                return Err("another one is being merged now");
            }
            Stage::Joined(done, _) if done.snapshot == head.snapshot => return Err("it is given up already"),
            Stage::Joined(..) => return Err("another one was just merged, and that is not durable yet"),
            Stage::Idle | Stage::Joining(_) => {}
        }
        self.stage = Stage::Joining(head.snapshot);
        Ok(())
    }

    /// A snapshot of this server's is durable. Returns the head that is merged by that.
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

    /// The first server, which went on to number 7, and the one that took over from its number 5.
    fn split() -> (Term, Term, Lineage) {
        let (first, second) = (term(1, 1), term(2, 2));
        let mut lineage = Lineage::default();
        lineage.learn_term(first, None);
        lineage.learn_term(second, Some(TermOrigin { parent: first, seq: 5 }));
        (first, second, lineage)
    }

    #[test]
    fn what_nothing_continues_is_a_head() {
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
        // The snapshot that says so is gone. What a user has deleted since must not come back by another merge.
        assert_eq!(found(&[], &[7]), [head(second, 8)], "a server has said that it is merged");
        assert_eq!(found(&[], &[6]), [head(first, 7), head(second, 8)], "it went on after that");
    }

    #[test]
    fn a_head_is_merged_when_it_is_quiet_and_what_it_became_is_durable() {
        let (first, own, lineage) = split();
        let mut merges = Merges::default();
        assert_eq!(merges.next(0, own, &lineage, &[head(first, 6)]), None);
        assert_eq!(merges.next(1_900, own, &lineage, &[head(first, 7)]), None, "its line has grown");
        let all = [head(own, 9), head(first, 7)];
        assert!(merges.lacks_any(own, &lineage, &all) && !merges.lacks_any(own, &lineage, &all[..1]));
        assert_eq!(merges.next(3_900, own, &lineage, &all), Some(head(first, 7)));
        assert_eq!(merges.next(9_900, own, &lineage, &all), None, "it is being joined");
        assert!(merges.lacks_any(own, &lineage, &all), "it is not in the running service yet");
        merges.joined(head(first, 7), 12);
        assert!(!merges.lacks_any(own, &lineage, &all));
        assert_eq!(merges.durable(11), None, "that snapshot was begun before");
        assert!(merges.merged().is_empty());
        assert_eq!(merges.durable(13), Some(head(first, 7)));
        assert_eq!(merges.merged(), &BTreeSet::from([Held { term: first, seq: 7 }]));
        assert!(!merges.lacks_any(own, &lineage, &all));
        // It may be held for a while.
        assert_eq!(merges.next(19_900, own, &lineage, &all), None);
        // The same server was alive after all, and comes with more.
        assert_eq!(merges.next(29_900, own, &lineage, &[head(first, 8)]), None);
        assert_eq!(merges.next(39_900, own, &lineage, &[head(first, 8)]), Some(head(first, 8)));
    }

    #[test]
    fn a_head_that_is_given_up_is_merged_by_the_next_durable_snapshot() {
        let (first, own, lineage) = split();
        let (mut merges, lost) = (Merges::default(), head(first, 7));
        assert!(merges.give_up(own, &lineage, &head(first, 5)).is_err(), "this server goes on from it");
        assert_eq!(merges.give_up(own, &lineage, &lost), Ok(()));
        assert!(merges.give_up(own, &lineage, &head(first, 8)).is_err(), "one after the other");
        merges.joined(lost, 9);
        assert!(merges.give_up(own, &lineage, &head(first, 8)).is_err(), "the first is not durable yet");
        assert_eq!(merges.durable(9), Some(lost));
        assert!(merges.give_up(own, &lineage, &lost).is_err(), "it is given up already");
        // Its server was alive after all, and comes with more.
        assert!(merges.lacks_any(own, &lineage, &[head(first, 8)]));
    }

    #[test]
    fn what_this_server_goes_on_from_is_not_merged() {
        let (first, own, lineage) = split();
        let mut merges = Merges::default();
        for now_ms in [0, 10_000] {
            assert_eq!(merges.next(now_ms, own, &lineage, &[head(first, 5)]), None);
        }
    }

    #[test]
    fn one_that_fails_is_tried_again_at_growing_intervals() {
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

    /// A snapshot that no VM can live with, of a greater term than the others.
    #[test]
    fn one_that_can_not_be_joined_does_not_keep_the_others_waiting() {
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
