//! Where two branches fork, and what each has served since.

use std::collections::BTreeMap;

use sustain_proto::wire::{RunRecord, SnapshotSummary};
use sustain_proto::{Held, limits};

use super::ledger::{LOG_RECOVERED, Ledger, Run};

/// Traffic that ends this soon after the fork is what asynchronous replication had in flight when the primary was cut
/// off: one snapshot in transfer, one being taken, and the next.
const IN_FLIGHT_SNAPSHOTS: u64 = 3;

/// The traffic that a branch has served since a fork. Greater values have more to lose.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Traffic {
    /// The traffic exceeds what was in flight at the fork.
    pub(super) is_sustained: bool,
    /// A snapshot after the fork was reported durable.
    pub(super) is_durable: bool,
    /// Output was observed.
    pub(super) is_observed: bool,
    /// Output was observed or cannot be ruled out.
    pub(super) exists: bool,
}

/// The part of one run that lies on a branch: the snapshots after `start_seq`, up to `end_seq`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Segment {
    pub(super) record: RunRecord,
    start_seq: u64,
    pub(super) end_seq: u64,
    /// The other branch forks from this run.
    has_fork: bool,
}

pub(super) const fn position(summary: &SnapshotSummary) -> Held {
    Held { term: summary.term, seq: summary.seq }
}

impl Ledger {
    /// The last state that each run contributes to `tip`, newest first. The bound also ends a cycle.
    pub(super) fn path(&self, tip: Held) -> impl Iterator<Item = Held> {
        let parent = |step: &Held| {
            let origin = self.get(step.term).origin?;
            Some(Held { term: origin.parent, seq: origin.seq.min(step.seq) })
        };
        std::iter::successors(Some(tip), parent).take(limits::RUNS_MAX + 1)
    }

    /// The path by run.
    pub(super) fn ends(&self, tip: Held) -> BTreeMap<Run, u64> {
        self.path(tip).map(|step| (step.term.run(), step.seq)).collect()
    }

    /// Whether `state` is `tip` or an ancestor of it.
    pub(super) fn contains(&self, tip: Held, state: Held) -> bool {
        self.path(tip).any(|step| step.term.run() == state.term.run() && step.seq >= state.seq)
    }

    /// Whether the fork of two branches is on record.
    pub(super) fn are_related(&self, one: Held, other: Held) -> bool {
        let ends = self.ends(other);
        self.path(one).any(|step| ends.contains_key(&step.term.run()))
    }

    /// The segments that lead to `tip` and that `other` lacks, newest first.
    pub(super) fn beyond(&self, tip: Held, other: Held) -> Vec<Segment> {
        let (ends, mut segments) = (self.ends(other), Vec::new());
        for step in self.path(tip) {
            let (record, fork) = (self.get(step.term), ends.get(&step.term.run()).copied());
            let start_seq = fork.or(record.origin.map(|origin| origin.seq)).unwrap_or(0);
            if start_seq < step.seq {
                segments.push(Segment { record, start_seq, end_seq: step.seq, has_fork: fork.is_some() });
            }
            if fork.is_some() {
                break;
            }
        }
        segments
    }

    /// The traffic that the branch of `tip` has served since its fork from `other`.
    pub(super) fn traffic(&self, tip: Held, other: Held) -> Traffic {
        let (mut traffic, mut is_durable) = (Traffic::default(), false);
        for Segment { record, start_seq, end_seq, has_fork } in self.beyond(tip, other) {
            // A durable snapshot makes its ancestors durable.
            is_durable |= record.durable_seq > start_seq;
            let served = record.traffic_seq.min(end_seq).saturating_sub(start_seq);
            let unobserved = match record.observed_seq {
                // Only a later term can have recovered the log, and with it the traffic that no record shows.
                LOG_RECOVERED if other.term < record.term => end_seq.saturating_sub(start_seq),
                Some(_) if end_seq == u64::MAX => 0,
                observed_seq => end_seq.saturating_sub(observed_seq.unwrap_or(0).max(start_seq)),
            };
            if served > 0 || unobserved > 0 {
                traffic.exists = true;
                traffic.is_observed |= served > 0;
                traffic.is_durable |= is_durable;
                traffic.is_sustained |=
                    served.max(unobserved) > IN_FLIGHT_SNAPSHOTS || (served > 0 && !has_fork);
            }
        }
        traffic
    }

    /// Whether the branch of `tip` has served traffic that `running` lacks. A side branch without traffic of its own
    /// shares the fate of the branch that it left, so it counts as idle once `snapctl resolve` has pinned that one.
    pub(super) fn has_own_traffic(&self, tip: Held, running: Held) -> bool {
        let pinned = self.all().filter(|record| record.pinned_seq > 0);
        let mut pinned = pinned.map(|record| Held { term: record.term, seq: record.pinned_seq });
        let covers = |other: Held| {
            self.are_related(tip, other) && !self.contains(tip, other) && !self.traffic(tip, other).exists
        };
        (self.traffic(tip, running).exists || self.has_abandoned_log(tip.term, running))
            && !pinned.any(covers)
    }

    /// Whether the stored branch `tip` has more to lose than `other`, and no decision against it is on record.
    pub(super) fn outranks(&self, tip: Held, other: Held) -> bool {
        !self.contains(other, tip)
            && !self.is_defeated(tip)
            && !self.is_abandoned(tip)
            && !self.has_abandoned_log(tip.term, other)
            && self.are_related(tip, other)
            && self.traffic(tip, other) > self.traffic(other, tip)
    }

    /// The complete snapshots that no other one continues, greatest term first.
    pub(super) fn tips(&self, snapshots: &[SnapshotSummary]) -> Vec<SnapshotSummary> {
        let mut newest: BTreeMap<Run, SnapshotSummary> = BTreeMap::new();
        for summary in snapshots.iter().filter(|summary| summary.whole) {
            let known = newest.entry(summary.term.run()).or_insert(*summary);
            *known = std::cmp::max_by_key(*known, *summary, |one| one.seq);
        }
        let is_continued = |one: &SnapshotSummary| {
            newest.values().any(|other| other.seq > one.seq && self.contains(position(other), position(one)))
        };
        let mut tips: Vec<SnapshotSummary> =
            newest.values().filter(|one| !is_continued(one)).copied().collect();
        tips.sort_by_key(|tip| std::cmp::Reverse(tip.term));
        tips
    }
}
