//! Logic: which of a service's snapshots are kept, and why.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::Serialize;
use sustain_proto::{Lineage, PinName, SnapshotId, Term};

use super::named_pins::NamedPins;
use super::retention::{Dated, Retention, Rule};
use crate::calendar::Calendar;
use crate::state::catalog::view::{KnownBranches, Snapshot};

/// A reason to keep a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case", tag = "why")]
pub enum Reason {
    /// It is the base, or the rebase promotes it to the base.
    Base,
    /// It descends from the base, or from the snapshot that becomes the base.
    Newer,
    /// No snapshot continues it.
    Head,
    /// It is the newest durable snapshot of a branch whose head is not durable.
    NewestDurable,
    /// A retention rule keeps it.
    Retained {
        /// The rule.
        rule: Rule,
    },
    /// It is pinned.
    Pinned {
        /// The pin's name.
        name: PinName,
    },
    /// Other kept snapshots depend on it.
    Needed,
}

/// The rules for keeping snapshots beyond those that are always kept.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeepRules<'a> {
    pub(crate) retention: Retention,
    pub(crate) calendar: &'a Calendar,
    pub(crate) pins: &'a NamedPins,
    /// What is known in addition to what the local snapshots record.
    pub(crate) branches: &'a KnownBranches,
}

/// A snapshot's position in the lineage, which a rebase preserves.
type At = (Term, u64);

fn at(snapshot: &Snapshot) -> At {
    (snapshot.manifest.term, snapshot.manifest.seq)
}

/// The ancestry of a service's snapshots.
#[derive(Debug)]
pub(crate) struct Ancestry {
    lineage: Lineage,
    /// The newest snapshot of each term.
    tips: Vec<At>,
    /// Snapshots that were merged into durable snapshots as second parents.
    merged: BTreeSet<At>,
}

impl Ancestry {
    /// Intermediate snapshots may have been dropped; `known` supplies their terms and merges.
    pub(crate) fn of(all: &[Arc<Snapshot>], known: &KnownBranches) -> Self {
        let mut lineage = known.lineage.clone();
        let mut tips: BTreeMap<Term, u64> = BTreeMap::new();
        for snapshot in all {
            lineage.learn(&snapshot.manifest);
            let (term, seq) = at(snapshot);
            let tip = tips.entry(term).or_insert(seq);
            *tip = seq.max(*tip);
        }
        let merged = known.merged.iter().map(|held| (held.term, held.seq)).collect();
        let mut ancestry = Self { lineage, tips: tips.into_iter().collect(), merged };
        for merge in all.iter().filter(|snapshot| snapshot.manifest.parents.len() > 1) {
            let is_durable = |s: &Arc<Snapshot>| {
                s.level.is_some() && (at(s) == at(merge) || ancestry.is_before(at(merge), at(s)))
            };
            if all.iter().any(is_durable) {
                let parents = all.iter().filter(|s| merge.manifest.parents[1..].contains(&s.id));
                ancestry.merged.extend(parents.map(|s| at(s)));
            }
        }
        ancestry
    }

    fn is_before(&self, older: At, newer: At) -> bool {
        older != newer && self.lineage.contains(&newer.0, newer.1, &older.0, older.1)
    }

    /// Whether one snapshot is a proper ancestor of another.
    pub(crate) fn precedes(&self, older: &Snapshot, newer: &Snapshot) -> bool {
        self.is_before(at(older), at(newer))
    }

    /// The snapshots that nothing continues, judging by each term's newest snapshot and by merges.
    fn heads(&self) -> Vec<At> {
        let is_merged =
            |tip: At| self.merged.iter().any(|merged| tip == *merged || self.is_before(tip, *merged));
        let is_head =
            |tip: &At| !is_merged(*tip) && !self.tips.iter().any(|other| self.is_before(*tip, *other));
        self.tips.iter().copied().filter(is_head).collect()
    }

    /// The heads, and the newest durable snapshot of each branch. A durable snapshot is never dropped in favour of
    /// one that is not durable.
    fn ends(&self, all: &[Arc<Snapshot>]) -> BTreeMap<At, BTreeSet<Reason>> {
        let mut ends: BTreeMap<At, BTreeSet<Reason>> = BTreeMap::new();
        for head in self.heads() {
            ends.entry(head).or_default().insert(Reason::Head);
            let on_branch = |s: &&Arc<Snapshot>| at(s) == head || self.is_before(at(s), head);
            let durable = all.iter().filter(|s| s.level.is_some()).filter(on_branch);
            if let Some(newest) = durable.max_by_key(|s| s.manifest.seq).map(|s| at(s)) {
                ends.entry(newest).or_default().insert(Reason::NewestDurable);
            }
        }
        ends
    }
}

/// Returns the snapshots to keep, each with all its reasons, when `promoted` is or becomes the base. `all` holds the
/// service's restorable snapshots.
pub(crate) fn holds(
    all: &[Arc<Snapshot>],
    promoted: &Snapshot,
    rules: KeepRules<'_>,
) -> BTreeMap<SnapshotId, BTreeSet<Reason>> {
    let ancestry = Ancestry::of(all, rules.branches);
    let ends = ancestry.ends(all);
    let everything = rules.retention == Retention::EVERYTHING;
    let on_branch = |s: &&Arc<Snapshot>| {
        everything
            || at(s) == at(promoted)
            || ancestry.precedes(s, promoted)
            || ancestry.precedes(promoted, s)
    };
    let branch: Vec<Dated> = all
        .iter()
        .filter(on_branch)
        .map(|s| Dated { id: s.id, seq: s.manifest.seq, time_ms: s.manifest.time_ms })
        .collect();
    let retained = rules.retention.keeps(&branch, rules.calendar);
    let mut holds = BTreeMap::new();
    for snapshot in all {
        let mut reasons = ends.get(&at(snapshot)).cloned().unwrap_or_default();
        if snapshot.id == promoted.id {
            reasons.insert(Reason::Base);
        }
        if ancestry.precedes(promoted, snapshot) {
            reasons.insert(Reason::Newer);
        }
        let retained_by = retained.get(&snapshot.id).into_iter().flatten();
        reasons.extend(retained_by.map(|rule| Reason::Retained { rule: *rule }));
        let names = rules.pins.of(snapshot).iter();
        reasons.extend(names.map(|name| Reason::Pinned { name: name.clone() }));
        if !reasons.is_empty() {
            holds.insert(snapshot.id, reasons);
        }
    }
    holds
}
