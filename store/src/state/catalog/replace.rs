//! Atomically replaces old snapshots with new ones, and removes the files that are no longer needed.

use std::collections::BTreeSet;
use std::sync::Arc;

use sustain_proto::{PackId, PackRef, SnapshotId};

use super::commit::Commit;
use super::view::{IN_DOUBT, Snapshot, State};
use crate::error::Fault;
use crate::limits;
use crate::state::journal::contents::{Changes, Contents};

/// The packs that were removed, and those whose removal is deferred.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Freed {
    pub(crate) packs: usize,
    /// The size of the removed packs and manifests.
    pub(crate) bytes: u64,
    pub(crate) packs_held: usize,
    pub(crate) bytes_held: u64,
    pub(crate) packs_later: usize,
    pub(crate) bytes_later: u64,
}

/// Makes new snapshots visible and drops old ones in one commit, and then removes the files that are no longer
/// needed. Former ids become aliases of their replacements.
pub(crate) fn replace(
    commit: &mut Commit<'_>,
    new: Vec<Arc<Snapshot>>,
    new_packs: &[PackRef],
    old: &[Arc<Snapshot>],
    renamed: &[(SnapshotId, SnapshotId)],
) -> Result<Freed, Fault> {
    let catalog = commit.catalog;
    let mut changes = Changes::default();
    for snapshot in old {
        changes.remove.snapshots.insert(snapshot.id, None);
        changes.add.gone.insert(snapshot.id, ());
    }
    for snapshot in &new {
        changes.add.snapshots.insert(snapshot.id, snapshot.level);
        changes.remove.intents.insert(snapshot.id, Vec::new());
        changes.remove.gone.insert(snapshot.id, ());
    }
    redirect_aliases(&catalog.state(), renamed, &mut changes);
    let mut freed = freed(&catalog.state(), &new, old);
    if old.first().is_some_and(|snapshot| {
        !catalog.lost.of_service(&catalog.cached_state(), &snapshot.manifest.service).is_empty()
    }) {
        // A lost manifest may list them.
        changes.add.received.extend(freed.drain(..).map(|pack| (pack.id, IN_DOUBT)));
    }
    let expected = catalog.expected.packs();
    let order = catalog.cached_state().next_received();
    // Expected packs are treated as received for snapshots that are still to be imported.
    let (later, freed): (Vec<PackRef>, Vec<PackRef>) =
        freed.into_iter().partition(|pack| expected.contains(&pack.id));
    changes.add.received.extend(later.iter().map(|pack| (pack.id, order)));
    changes.add.packs.extend(new_packs.iter().map(|pack| (pack.id, pack.bytes)));
    changes.remove.packs.extend(freed.iter().map(|pack| (pack.id, pack.bytes)));
    commit.apply(&changes, new)?;
    commit.clean_quarantine();
    let bytes_later = later.iter().map(|pack| pack.bytes).sum();
    Ok(Freed { packs_later: later.len(), bytes_later, ..remove_files(commit, old, &freed) })
}

/// The packs that only the old snapshots list.
pub(crate) fn freed(state: &State, new: &[Arc<Snapshot>], old: &[Arc<Snapshot>]) -> Vec<PackRef> {
    let removed: BTreeSet<SnapshotId> = old.iter().map(|snapshot| snapshot.id).collect();
    let kept = state.snapshots.values().filter(|snapshot| !removed.contains(&snapshot.id)).chain(new);
    let mut seen: BTreeSet<PackId> = kept.flat_map(|s| s.manifest.packs.iter().map(|pack| pack.id)).collect();
    let candidates = old.iter().flat_map(|snapshot| &snapshot.manifest.packs);
    candidates.filter(|pack| seen.insert(pack.id) && state.packs.contains_key(&pack.id)).copied().collect()
}

/// Points former ids directly at their replacements, however many rebases there were, and limits their number.
fn redirect_aliases(state: &State, renamed: &[(SnapshotId, SnapshotId)], changes: &mut Changes) {
    for (old, new) in renamed.iter().filter(|(old, new)| old != new) {
        let named = state.snapshots.get(old).map_or(&[][..], |snapshot| snapshot.came_from());
        let by_row = state.aliases.iter().filter(|(_, to)| *to == old).map(|(id, _)| *id);
        let mut former: Vec<SnapshotId> = by_row.chain(named.iter().copied()).collect();
        let surplus = (former.len() + 1).saturating_sub(limits::FORMER_IDS_MAX);
        changes.remove.aliases.extend(former.drain(..surplus).map(|id| (id, *old)));
        changes.add.aliases.extend(former.into_iter().map(|id| (id, *new)));
        changes.add.aliases.insert(*old, *new);
    }
}

/// Removes the files of dropped snapshots. Failures are only logged, because the next open removes what remains.
fn remove_files(commit: &mut Commit<'_>, old: &[Arc<Snapshot>], freed: &[PackRef]) -> Freed {
    let catalog = commit.catalog;
    let mut removed = Freed::default();
    let mut forgotten = Contents::default();
    for snapshot in old {
        let path = catalog.layout.manifest(&snapshot.id);
        match catalog.disk.remove(&path) {
            Ok(()) => {
                removed.bytes += snapshot.encoded.len() as u64;
                forgotten.gone.insert(snapshot.id, ());
            }
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot remove a dropped manifest yet")
            }
        }
    }
    for pack in freed {
        match commit.remove_pack(pack.id) {
            Ok(true) => {
                removed.packs += 1;
                removed.bytes += pack.bytes;
            }
            Ok(false) => {
                removed.packs_held += 1;
                removed.bytes_held += pack.bytes;
            }
            Err(error) => tracing::warn!(pack = %pack.id, %error, "cannot remove a dropped pack yet"),
        }
    }
    let dangling = dangling_aliases(&catalog.state());
    forgotten.aliases = dangling.into_iter().map(|id| (id, id)).collect();
    let outcome = catalog.disk.sync_folder(&catalog.layout.manifests());
    if outcome.is_ok() {
        let changes = Changes { remove: forgotten, ..Changes::default() };
        let applied = commit.apply(&changes, Vec::new());
        if let Err(error) = applied {
            tracing::warn!(%error, "the journal still lists dropped snapshots");
        }
    }
    removed
}

/// The aliases that no longer resolve to a snapshot.
fn dangling_aliases(state: &State) -> BTreeSet<SnapshotId> {
    state.aliases.keys().filter(|id| state.follow(**id).is_none()).copied().collect()
}
