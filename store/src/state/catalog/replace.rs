//! Atomically replaces old snapshots with new ones, and removes the files that are no longer needed.

use std::collections::BTreeSet;
use std::sync::Arc;

use sustain_base::error_chain;
use sustain_proto::{PackRef, SnapshotId};

use super::Catalog;
use super::closing::{Closing, plan};
use super::commit::Commit;
use super::paging::Named;
use super::processes::OtherProcesses;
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
    let state = catalog.cached_state();
    let unneeded = plan(catalog, &state, (&new, old), &[])?.unneeded;
    let is_lost = |old: &Arc<Snapshot>| !catalog.lost.of_service(&state, &old.manifest.service).is_empty();
    let is_in_doubt = old.first().is_some_and(is_lost) || state.has_unknown_page();
    drop(state);
    changes.add.packs.extend(new_packs.iter().map(|pack| (pack.id, pack.bytes)));
    let (unneeded, mut freed) = dispose(catalog, unneeded, is_in_doubt, &mut changes);
    commit.apply(&changes, new)?;
    let forgotten = remove_manifests(commit, old, &mut freed);
    commit.remove_packs(&unneeded, &mut freed);
    forget(commit, forgotten);
    commit.close_unpinned_pages(&mut freed);
    commit.count_held_by_pages(old, &mut freed);
    commit.clean_quarantine();
    Ok(freed)
}

/// Adds the fate of unneeded packs to `changes`, and returns those whose files are to be removed.
fn dispose(
    catalog: &Catalog,
    unneeded: Vec<PackRef>,
    is_in_doubt: bool,
    changes: &mut Changes,
) -> (Vec<PackRef>, Freed) {
    let (state, mut freed) = (catalog.cached_state(), Freed::default());
    let mut removed = Vec::new();
    for pack in unneeded {
        let order = if is_in_doubt {
            // A lost manifest or page may list it.
            IN_DOUBT
        } else if catalog.expected.has_pack(&pack.id) {
            // It is treated as received for a snapshot that is still to be imported.
            freed.packs_later += 1;
            freed.bytes_later += pack.bytes;
            state.next_received()
        } else {
            changes.remove.packs.insert(pack.id, pack.bytes);
            removed.push(pack);
            continue;
        };
        changes.add.received.insert(pack.id, order);
        if !state.packs.has_row(&pack) {
            changes.add.packs.insert(pack.id, pack.bytes);
        }
    }
    (removed, freed)
}

/// The packs that only the old snapshots list. The pages of the new ones must be readable.
pub(crate) fn freed(
    catalog: &Catalog,
    state: &State,
    new: &[Arc<Snapshot>],
    old: &[Arc<Snapshot>],
) -> Result<Vec<PackRef>, Fault> {
    let named = Named::after(state, new, old);
    let pages: Vec<PackRef> = state.packs.open_pages().filter(|page| !named.has(&page.id)).collect();
    Ok(plan(catalog, state, (new, old), &pages)?.unneeded)
}

impl Commit<'_> {
    /// Closes the pages that no snapshot lists and no process has pinned, and removes the packs that only they list.
    ///
    /// If a node has the store open, this is left to its next commit, because only it knows which packs it expects.
    pub(super) fn close_pages(&mut self) {
        let catalog = self.catalog;
        if catalog.cached_state().lingering().next().is_none() {
            return;
        }
        let others = OtherProcesses::probe(catalog.disk.as_ref(), &catalog.layout);
        if others.is_ok_and(|others| !others.have_node()) {
            self.close_unpinned_pages(&mut Freed::default());
        }
    }

    /// A failure is only logged, because the next commit tries again.
    fn close_unpinned_pages(&mut self, freed: &mut Freed) {
        let catalog = self.catalog;
        let mut pages: Vec<PackRef> = catalog.cached_state().lingering().collect();
        pages.retain(|page| !self.is_pinned(&page.id));
        if pages.is_empty() {
            return;
        }
        let mut close = || {
            let state = catalog.cached_state();
            let Closing { unneeded, mut changes, turnover } = plan(catalog, &state, (&[], &[]), &pages)?;
            let is_in_doubt = catalog.lost.has_manifest(&state) || state.has_unknown_page();
            drop(state);
            let (unneeded, later) = dispose(catalog, unneeded, is_in_doubt, &mut changes);
            self.record(&changes, Vec::new(), turnover.as_ref())?;
            freed.packs_later += later.packs_later;
            freed.bytes_later += later.bytes_later;
            self.remove_packs(&unneeded, freed);
            Ok::<_, Fault>(())
        };
        if let Err(error) = close() {
            tracing::warn!(error = error_chain(&error), "cannot free the packs of dropped pages yet");
        }
    }

    /// Counts the packs that the pinned pages of dropped snapshots keep.
    fn count_held_by_pages(&self, old: &[Arc<Snapshot>], freed: &mut Freed) {
        let state = self.catalog.cached_state();
        let is_old = |page: &PackRef| old.iter().any(|snapshot| snapshot.manifest.pages().contains(page));
        let pages: Vec<PackRef> = state.lingering().filter(is_old).collect();
        let held = plan(self.catalog, &state, (&[], &[]), &pages).unwrap_or_default().unneeded;
        freed.packs_held += held.len();
        freed.bytes_held += held.iter().map(|pack| pack.bytes).sum::<u64>();
    }

    /// Removes the files of dropped packs. Failures are only logged, because recovery removes what remains.
    fn remove_packs(&mut self, packs: &[PackRef], freed: &mut Freed) {
        for pack in packs {
            match self.remove_unpaged(pack.id) {
                Ok(true) => {
                    freed.packs += 1;
                    freed.bytes += pack.bytes;
                }
                Ok(false) => {
                    freed.packs_held += 1;
                    freed.bytes_held += pack.bytes;
                }
                Err(error) => tracing::warn!(pack = %pack.id, %error, "cannot remove a dropped pack yet"),
            }
        }
    }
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

/// Removes the manifests of dropped snapshots. Failures are only logged, because the next open removes what remains.
fn remove_manifests(commit: &Commit<'_>, old: &[Arc<Snapshot>], freed: &mut Freed) -> Contents {
    let catalog = commit.catalog;
    let mut forgotten = Contents::default();
    for snapshot in old {
        let path = catalog.layout.manifest(&snapshot.id);
        match catalog.disk.remove(&path) {
            Ok(()) => {
                freed.bytes += snapshot.encoded.len() as u64;
                forgotten.gone.insert(snapshot.id, ());
            }
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot remove a dropped manifest yet")
            }
        }
    }
    forgotten
}

/// Removes the entries of the removed manifests and the dangling aliases from the journal.
fn forget(commit: &mut Commit<'_>, mut forgotten: Contents) {
    let catalog = commit.catalog;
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
}

/// The aliases that no longer resolve to a snapshot.
fn dangling_aliases(state: &State) -> BTreeSet<SnapshotId> {
    let indirect = state.aliases.iter().filter(|(_, to)| !state.snapshots.contains_key(to));
    indirect.map(|(id, _)| *id).filter(|id| state.follow(*id).is_none()).collect()
}
