//! Decides which older generations a format 2 rebase leaves as they are.
//!
//! Rewriting a retained snapshot against each new base costs its whole distance from that base, every time. Leaving it
//! in its generation costs nothing, but keeps the generation's base visible and its packs in use.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::{KeyId, SnapshotId, needed_keys};

use crate::error::ReadError;
use crate::read::diff::differing;
use crate::read::loaded::{Absent, LoadedSnapshot};
use crate::read::view::View;
use crate::state::catalog::view::{Snapshot, State};

/// Returns the generations of those snapshots that are not worth rewriting against a format 2 base, whose
/// contents are those of `target`. The newest are rewritten, as long as they differ by at most `chunks` in all.
///
/// Snapshots that need any other key than `key` are rewritten too, unless their data is on other nodes, or one of them
/// differs by more than `rekeyed_chunks`.
pub(crate) fn staying(
    state: &State,
    (target, key): (&View, Option<KeyId>),
    snapshots: &[Arc<Snapshot>],
    chunks: u64,
    rekeyed_chunks: Option<u64>,
) -> BTreeSet<SnapshotId> {
    let mut generations: BTreeMap<SnapshotId, Vec<&Arc<Snapshot>>> = BTreeMap::new();
    snapshots
        .iter()
        .for_each(|snapshot| generations.entry(snapshot.generation()).or_default().push(snapshot));
    let (mut stays, mut left) = (BTreeSet::new(), Some(chunks));
    for generation in snapshots.iter().rev().map(|snapshot| snapshot.generation()) {
        let Some(members) = generations.remove(&generation) else { continue };
        let needs_other_key =
            |member: &Snapshot| key.is_some_and(|key| needed_keys(&member.manifest) != [key]);
        let fits = |member: &Arc<Snapshot>| match (rekeyed_chunks, &member.manifest.v2) {
            (Some(budget), Some(_)) => matches!(spend(state, target, member, budget), Ok(Some(_))),
            _ => true,
        };
        if members.iter().all(|member| needs_other_key(member) && state.is_complete(member) && fits(member)) {
            continue;
        }
        // A damaged snapshot stays too, and may be repaired later.
        let spend = |left, member: &&Arc<Snapshot>| spend(state, target, member, left).ok().flatten();
        left = left.and_then(|left| members.iter().try_fold(left, spend));
        if left.is_none() {
            stays.insert(generation);
        }
    }
    stays
}

/// Subtracts the cost of rewriting a snapshot from a budget; `None` if it does not suffice.
fn spend(
    state: &State,
    target: &View,
    snapshot: &Arc<Snapshot>,
    budget: u64,
) -> Result<Option<u64>, ReadError> {
    // Merely loading a large delta or a format 1 snapshot would cost too much.
    let is_small = snapshot.manifest.v2.as_ref().is_some_and(|v2| v2.tree.is_some() || v2.chunks <= budget);
    if !is_small || target.tree().is_none() || !state.is_complete(snapshot) {
        return Ok(None);
    }
    let view = LoadedSnapshot::of(&target.catalog, state, snapshot, Absent::Damage)?.view;
    let mut left = budget.checked_sub(1);
    for region in &view.regions {
        let Some(budget) = left else { break };
        let ranges = differing([&view, target], &region.name, budget)?;
        left = budget.checked_sub(ranges.iter().map(|range| range.end - range.start).sum());
    }
    Ok(left)
}
