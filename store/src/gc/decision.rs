//! Logic: decides which of a service's snapshots a rebase or a collection drops, keeps or rewrites.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::limits::HELD_MAX;
use sustain_proto::{Held, KeyId, SnapshotId};

use super::holds::{Ancestry, KeepRules, Reason, holds};
use super::named_pins::Identity;
use super::retention::Rule;
use crate::limits;
use crate::read::loaded::{is_usable, usable};
use crate::state::catalog::view::{Snapshot, State};

/// The generation that the remaining snapshots end up in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Goal {
    /// A new generation, whose base is the promoted snapshot.
    NewGeneration,
    /// The promoted snapshot's current generation. Snapshots already in it are unchanged.
    ItsGeneration,
}

/// The work that a format 2 rebase avoids. By default it avoids none, as in format 1.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sparing {
    /// The generations whose older snapshots and heads are not rewritten.
    pub(crate) generations: BTreeSet<SnapshotId>,
    /// The key of the new base. A large base under it that descends from the promoted snapshot is not rewritten, nor
    /// are its deltas.
    pub(crate) key: Option<KeyId>,
    /// Whether to drop the descendants of the promoted snapshot that a later durable one has superseded.
    pub(crate) thins: bool,
    /// Whether to drop nothing.
    pub(crate) keeps_all: bool,
}

/// The snapshots to drop and the snapshots to rewrite under new ids.
#[derive(Debug)]
pub(crate) struct Decision {
    pub(crate) dropped: Vec<Arc<Snapshot>>,
    /// Oldest first, excluding the promoted snapshot.
    pub(crate) rewritten: Vec<Arc<Snapshot>>,
    /// Snapshots dropped as duplicates, each with the copy that remains.
    pub(crate) duplicates: Vec<(SnapshotId, SnapshotId)>,
    /// The reasons to keep each remaining snapshot.
    pub(crate) reasons: BTreeMap<SnapshotId, BTreeSet<Reason>>,
    /// The kept snapshots of other generations that do not descend from the promoted one, oldest first.
    held: Vec<Arc<Snapshot>>,
    /// Whether the promoted snapshot remains beside its new form, because it is the base of deltas that stay.
    pub(crate) keeps_promoted: bool,
}

impl Decision {
    /// Drops the promoted snapshot's ancestors and anything else that has no reason to stay. Newer snapshots are
    /// kept, as are heads that no lineage shows to be ancestors.
    pub(crate) fn decide(
        state: &State,
        promoted: &Snapshot,
        goal: Goal,
        rules: KeepRules<'_>,
        sparing: &Sparing,
    ) -> Self {
        let all = usable(state, &promoted.manifest.service);
        let mut reasons = holds(&all, promoted, rules);
        let duplicates = if sparing.keeps_all { Vec::new() } else { duplicates(&all, promoted, goal) };
        duplicates.iter().for_each(|(duplicate, _)| drop(reasons.remove(duplicate)));
        let follows =
            |reasons: &Reasons, id| reasons.get(&id).is_some_and(|why| why.contains(&Reason::Newer));
        let is_large_follower = |base: &Arc<Snapshot>| {
            let is_large =
                base.manifest.v2.as_ref().is_some_and(|v2| v2.chunks > limits::REWRITTEN_CHUNKS_MAX);
            base.manifest.base().is_none()
                && is_large
                && sparing.key == Some(base.manifest.key)
                && follows(&reasons, base.id)
        };
        let later: BTreeSet<SnapshotId> =
            all.iter().filter(|s| is_large_follower(s)).map(|base| base.id).collect();
        let target = (goal == Goal::ItsGeneration).then(|| promoted.generation());
        if sparing.thins && target.is_none() {
            thin(&all, &Ancestry::of(&all, rules.branches), &mut reasons);
        }
        let others = all.iter().filter(|snapshot| snapshot.id != promoted.id).cloned();
        let (mut kept, dropped): (Vec<_>, Vec<_>) = others.partition(|s| reasons.contains_key(&s.id));
        kept.retain(|snapshot| target.is_none_or(|to| snapshot.generation() != to));
        let held = kept.iter().filter(|snapshot| !follows(&reasons, snapshot.id)).cloned().collect();
        kept.retain(|snapshot| {
            let staying = if follows(&reasons, snapshot.id) { &later } else { &sparing.generations };
            !staying.contains(&snapshot.generation())
        });
        let mut decision =
            Self { dropped, rewritten: kept, duplicates, reasons, held, keeps_promoted: false };
        let known = state.all_of_service(&promoted.manifest.service);
        let ends = target.is_none() && !sparing.generations.contains(&promoted.generation());
        let lost = match all.len() == known.len() || sparing.keeps_all {
            true => Vec::new(),
            false => decision.sort_damaged(state, &known, promoted, rules, ends),
        };
        decision.keep_bases(&known, lost, promoted, target);
        decision
    }

    /// Returns the snapshots with missing packs that are given up: ancestors, and those whose generation `ends`. They
    /// cannot be rewritten. Pinned ones and heads that follow the promoted snapshot stay in their generations until
    /// their repair, and in format 2 so do other heads and retained ones.
    fn sort_damaged(
        &mut self,
        state: &State,
        known: &[Arc<Snapshot>],
        promoted: &Snapshot,
        rules: KeepRules<'_>,
        ends: bool,
    ) -> Vec<Arc<Snapshot>> {
        let ancestry = Ancestry::of(known, rules.branches);
        let mut reasons = holds(known, promoted, rules);
        let is_wanted = |snapshot: &Snapshot, why: &Reason| match why {
            Reason::Pinned { .. } => true,
            _ if snapshot.manifest.v2.is_none() => false,
            Reason::Retained { rule } => *rule != Rule::KeepAll,
            why => *why == Reason::Head,
        };
        let mut lost = Vec::new();
        for snapshot in known.iter().filter(|snapshot| !is_usable(state, snapshot)) {
            let why = reasons.remove(&snapshot.id).unwrap_or_default();
            let has_twin = self.held.iter().any(|other| Identity::of(other) == Identity::of(snapshot));
            let is_pinned = why.iter().any(|why| matches!(why, Reason::Pinned { .. }));
            let follows = why.contains(&Reason::Newer);
            let may_wait = !has_twin && (is_pinned || !follows);
            let has_newest_data = follows && why.contains(&Reason::Head);
            if has_newest_data || (may_wait && why.iter().any(|why| is_wanted(snapshot, why))) {
                self.reasons.insert(snapshot.id, why);
                self.held.extend((!follows).then(|| snapshot.clone()));
            } else if (ends && snapshot.generation() == promoted.generation())
                || ancestry.precedes(snapshot, promoted)
            {
                lost.push(snapshot.clone());
            }
        }
        self.held.sort_by_key(|snapshot| (snapshot.manifest.term, snapshot.manifest.seq));
        lost
    }

    /// Drops the `lost` snapshots, and keeps unchanged every base that has a delta which is neither dropped nor
    /// rewritten. That includes deltas with missing files, which may still be repaired.
    fn keep_bases(
        &mut self,
        known: &[Arc<Snapshot>],
        lost: Vec<Arc<Snapshot>>,
        promoted: &Snapshot,
        target: Option<SnapshotId>,
    ) {
        self.dropped.extend(lost);
        let leaving = self.rewritten.iter().chain(&self.dropped).map(|snapshot| snapshot.id);
        let leaving: BTreeSet<SnapshotId> = leaving.chain([promoted.id]).collect();
        let needed = known.iter().filter(|s| !leaving.contains(&s.id)).map(|s| s.generation());
        let needed: BTreeSet<SnapshotId> = needed.chain(target).collect();
        self.keeps_promoted = needed.contains(&promoted.id);
        for base in self.dropped.iter().filter(|snapshot| needed.contains(&snapshot.id)) {
            self.reasons.insert(base.id, BTreeSet::from([Reason::Needed]));
        }
        self.dropped.retain(|snapshot| !needed.contains(&snapshot.id));
        self.rewritten.retain(|snapshot| !needed.contains(&snapshot.id));
    }

    /// Whether a kept snapshot descends from the promoted one.
    pub(crate) fn follows(&self, snapshot: &Snapshot) -> bool {
        self.reasons.get(&snapshot.id).is_some_and(|why| why.contains(&Reason::Newer))
    }

    /// The current ids of the kept snapshots that do not descend from the base, given those that have changed.
    pub(crate) fn held_as(&self, kept: &[(SnapshotId, SnapshotId)]) -> Vec<SnapshotId> {
        let now = |s: &Arc<Snapshot>| kept.iter().find(|(old, _)| *old == s.id).map_or(s.id, |(_, new)| *new);
        self.held.iter().rev().map(now).collect()
    }

    /// The kept snapshots that do not descend from the base, newest first, as the new base's manifest records them.
    pub(crate) fn held(&self) -> Vec<Held> {
        let held = self.held.iter().rev();
        held.map(|s| Held { term: s.manifest.term, seq: s.manifest.seq }).take(HELD_MAX).collect()
    }
}

type Reasons = BTreeMap<SnapshotId, BTreeSet<Reason>>;

/// Gives up the snapshots that are kept only for being newer than the base, if they precede a durable one that stays.
fn thin(all: &[Arc<Snapshot>], ancestry: &Ancestry, reasons: &mut Reasons) {
    let is_durable =
        |s: &&Arc<Snapshot>| reasons.get(&s.id).is_some_and(|why| why.contains(&Reason::NewestDurable));
    let durable: Vec<_> = all.iter().filter(is_durable).collect();
    for snapshot in all.iter().filter(|s| durable.iter().any(|durable| ancestry.precedes(s, durable))) {
        if reasons.get(&snapshot.id).is_some_and(|why| why.iter().eq([&Reason::Newer])) {
            reasons.remove(&snapshot.id);
        }
    }
}

/// Pairs each duplicate snapshot with the copy to keep, which is the promoted snapshot or else the newest form.
fn duplicates(all: &[Arc<Snapshot>], promoted: &Snapshot, goal: Goal) -> Vec<(SnapshotId, SnapshotId)> {
    let mut kept = BTreeMap::from([(Identity::of(promoted), promoted.id)]);
    let is_home = |s: &&Arc<Snapshot>| s.generation() == promoted.generation();
    let (home, others): (Vec<_>, Vec<_>) = all.iter().rev().partition(is_home);
    let mut duplicates = Vec::new();
    for snapshot in home.into_iter().chain(others) {
        let first = *kept.entry(Identity::of(snapshot)).or_insert(snapshot.id);
        // The base of the target generation is never a duplicate.
        let is_target = goal == Goal::ItsGeneration && snapshot.id == promoted.generation();
        if first != snapshot.id && !is_target {
            duplicates.push((snapshot.id, first));
        }
    }
    duplicates
}
