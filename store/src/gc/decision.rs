//! Logic: decides which of a service's snapshots a rebase or a collection drops, keeps or rewrites.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::limits::HELD_MAX;
use sustain_proto::{Held, SnapshotId};

use super::holds::{Ancestry, KeepRules, Reason, holds};
use super::named_pins::Identity;
use crate::state::catalog::view::{Snapshot, State};

/// The generation that the remaining snapshots end up in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Goal {
    /// A new generation, whose base is the promoted snapshot.
    NewGeneration,
    /// The promoted snapshot's current generation. Snapshots already in it are unchanged.
    ItsGeneration,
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
}

impl Decision {
    /// Drops the promoted snapshot's ancestors and anything else that has no reason to stay. Newer snapshots are
    /// kept, as are heads that no lineage shows to be ancestors.
    pub(crate) fn decide(state: &State, promoted: &Snapshot, goal: Goal, rules: KeepRules<'_>) -> Self {
        let all = state.of_service(&promoted.manifest.service);
        let mut reasons = holds(&all, promoted, rules);
        let duplicates = duplicates(&all, promoted, goal);
        duplicates.iter().for_each(|(duplicate, _)| drop(reasons.remove(duplicate)));
        let target = (goal == Goal::ItsGeneration).then(|| promoted.generation());
        let others = all.iter().filter(|snapshot| snapshot.id != promoted.id);
        let (kept, unheld): (Vec<_>, Vec<_>) =
            others.cloned().partition(|snapshot| reasons.contains_key(&snapshot.id));
        let mut decision = Self { dropped: Vec::new(), rewritten: Vec::new(), duplicates, reasons };
        let is_elsewhere = |snapshot: &Arc<Snapshot>| target.is_none_or(|to| snapshot.generation() != to);
        decision.rewritten = kept.into_iter().filter(is_elsewhere).collect();
        decision.dropped = unheld;
        // A rewritten snapshot no longer needs its old base.
        decision.keep_bases(state, &all, promoted, target);
        decision.drop_incomplete(state, promoted, target);
        decision
    }

    /// Keeps every base that has a delta which is neither dropped nor rewritten.
    fn keep_bases(
        &mut self,
        state: &State,
        all: &[Arc<Snapshot>],
        promoted: &Snapshot,
        target: Option<SnapshotId>,
    ) {
        let ancestry = Ancestry::of(all, state.lineage(&promoted.manifest.service));
        let rewritten: BTreeSet<SnapshotId> = self.rewritten.iter().map(|snapshot| snapshot.id).collect();
        let dropped: BTreeSet<SnapshotId> = self.dropped.iter().map(|snapshot| snapshot.id).collect();
        let is_kept = |s: &Snapshot| {
            // A snapshot with missing files may still be repaired.
            let is_broken = !state.is_complete(s);
            let drops_incomplete = is_broken && drops_incomplete(&ancestry, s, promoted, target);
            !rewritten.contains(&s.id) && !dropped.contains(&s.id) && !drops_incomplete && s.id != promoted.id
        };
        let of_service = state.all_of_service(&promoted.manifest.service);
        let needed = of_service.iter().filter(|s| is_kept(s)).map(|s| s.generation());
        let needed: BTreeSet<SnapshotId> = needed.chain(target).collect();
        self.dropped.retain(|snapshot| !needed.contains(&snapshot.id));
        for base in needed.into_iter().filter(|base| dropped.contains(base)) {
            self.reasons.insert(base, BTreeSet::from([Reason::Needed]));
        }
    }

    /// Drops snapshots with missing packs: they cannot be rewritten and do not outlive their base.
    fn drop_incomplete(&mut self, state: &State, promoted: &Snapshot, target: Option<SnapshotId>) {
        let all = state.all_of_service(&promoted.manifest.service);
        let ancestry = Ancestry::of(&all, state.lineage(&promoted.manifest.service));
        let is_dropped =
            |s: &&Arc<Snapshot>| !state.is_complete(s) && drops_incomplete(&ancestry, s, promoted, target);
        self.dropped.extend(all.iter().filter(is_dropped).cloned());
    }

    /// The new ids of the kept snapshots that do not descend from the base.
    pub(crate) fn held_as(&self, kept: &[(SnapshotId, SnapshotId)]) -> Vec<SnapshotId> {
        let held = self.rewritten.iter().rev().filter(|snapshot| !self.follows(snapshot));
        held.filter_map(|s| kept.iter().find(|(old, _)| *old == s.id)).map(|(_, new)| *new).collect()
    }

    fn follows(&self, snapshot: &Snapshot) -> bool {
        self.reasons.get(&snapshot.id).is_some_and(|why| why.contains(&Reason::Newer))
    }

    /// The kept snapshots that do not descend from the base, newest first, as the new base's manifest records them.
    pub(crate) fn held(&self) -> Vec<Held> {
        let held = self.rewritten.iter().rev().filter(|snapshot| !self.follows(snapshot));
        held.map(|s| Held { term: s.manifest.term, seq: s.manifest.seq }).take(HELD_MAX).collect()
    }
}

/// Whether an unreadable snapshot is dropped, either with its generation or as an ancestor.
fn drops_incomplete(
    ancestry: &Ancestry,
    s: &Snapshot,
    promoted: &Snapshot,
    target: Option<SnapshotId>,
) -> bool {
    let ends_with_it = target.is_none() && s.generation() == promoted.generation();
    ends_with_it || ancestry.precedes(s, promoted)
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
