//! The report of a rebase.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::Serialize;
use sustain_proto::SnapshotId;

use crate::gc::decision::{Decision, Goal};
use crate::gc::draft::Planned;
use crate::state::catalog::view::{Snapshot, State};

/// The result of a rebase.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RebaseReport {
    /// The new base.
    pub base: SnapshotId,
    /// The base of the generation that ended; `None` if no new generation was needed. In format 2 it remains while
    /// retained snapshots need it.
    pub generation_dropped: Option<SnapshotId>,
    /// The dropped snapshots.
    pub dropped: Vec<SnapshotId>,
    /// The former and new ids of the rewritten snapshots, including the promoted one.
    pub kept: Vec<(SnapshotId, SnapshotId)>,
    /// The current ids of the kept snapshots that do not descend from the base. They must be replicated too.
    #[serde(skip)]
    pub held: Vec<SnapshotId>,
    /// The number of packs removed.
    pub packs_freed: usize,
    /// The size of the removed files, in bytes.
    pub bytes_freed: u64,
    /// The number of packs that are removed once their readers finish. A preview ignores readers and counts these
    /// packs as freed.
    pub packs_held: usize,
    /// The size of those packs, in bytes.
    pub bytes_held: u64,
    /// The number of packs that other nodes rely on, which are removed once those nodes have the replacements. A
    /// preview counts them as freed.
    pub packs_later: usize,
    /// The size of those packs, in bytes.
    pub bytes_later: u64,
    /// The size of the packs written, in bytes.
    pub bytes_rewritten: u64,
}

/// Builds the report, and lists all snapshots whose manifests are removed.
pub(crate) fn report(
    state: &State,
    promoted: &Snapshot,
    goal: Goal,
    decision: &Decision,
    planned: &[Planned],
) -> (RebaseReport, Vec<Arc<Snapshot>>) {
    let kept: Vec<_> = planned.iter().map(|planned| (planned.old, planned.new.id)).collect();
    let mut gone = decision.dropped.clone();
    let replaced = kept.iter().filter(|(old, _)| *old != promoted.id || !decision.keeps_promoted);
    gone.extend(replaced.filter_map(|(old, _)| state.snapshots.get(old).cloned()));
    let renamed: BTreeSet<SnapshotId> = kept.iter().map(|(old, _)| *old).collect();
    let becomes = kept.iter().find(|(old, _)| *old == promoted.id);
    let report = RebaseReport {
        base: becomes.map_or(promoted.generation(), |(_, new)| *new),
        generation_dropped: (goal == Goal::NewGeneration).then(|| promoted.generation()),
        dropped: decision.dropped.iter().map(|s| s.id).filter(|id| !renamed.contains(id)).collect(),
        held: decision.held_as(&kept),
        kept,
        packs_freed: 0,
        bytes_freed: 0,
        packs_held: 0,
        bytes_held: 0,
        packs_later: 0,
        bytes_later: 0,
        bytes_rewritten: 0,
    };
    (report, gone)
}

/// Pairs of former ids and the ids that they now resolve to.
pub(crate) fn renamed(report: &RebaseReport, decision: &Decision) -> Vec<(SnapshotId, SnapshotId)> {
    let now = |id: SnapshotId| report.kept.iter().find(|(old, _)| *old == id).map_or(id, |(_, new)| *new);
    let duplicates = decision.duplicates.iter().map(|(duplicate, first)| (*duplicate, now(*first)));
    let dropped = duplicates.filter(|(duplicate, _)| report.dropped.contains(duplicate));
    report.kept.iter().copied().chain(dropped).collect()
}
