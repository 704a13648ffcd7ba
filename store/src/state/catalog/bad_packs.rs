//! Quarantining damaged packs, and reporting the snapshots that need them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sustain_base::error_chain;
use sustain_proto::{PackId, PackRef, ServiceName, SnapshotId};

use super::Catalog;
use super::commit::Commit;
use super::paging::lose;
use super::view::{Snapshot, State};
use crate::error::{Fault, ReadError};
use crate::state::journal::contents::Changes;
use crate::state::packs::quarantine;
use crate::sys::layout::Layout;

/// A pack that snapshots list but that is missing or damaged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BadPack {
    /// The pack.
    pub id: PackId,
    /// The reason.
    pub reason: String,
    /// Whether its remains are in the quarantine directory `aside`, from where they can still be read.
    pub set_aside: bool,
    /// The snapshots that need it, in no particular order. Their data in other packs is still readable.
    pub snapshots: Vec<SnapshotId>,
    /// The owner of the snapshots.
    pub services: BTreeSet<ServiceName>,
}

/// Implements [`Store::set_aside_if_damaged`](crate::Store::set_aside_if_damaged).
pub(crate) fn set_aside_if_damaged(catalog: &Catalog, id: PackId) -> Result<bool, Fault> {
    let is_lacking = |state: &State| state.lacks(&id);
    if quarantine::damage(&catalog.pack_store, &id)?.is_none() {
        return Ok(is_lacking(&catalog.state()));
    }
    let mut commit = catalog.begin_commit()?;
    // A good copy may have replaced it before the lock was taken.
    let Some(reason) = quarantine::damage(&catalog.pack_store, &id)? else {
        return Ok(is_lacking(&catalog.cached_state()));
    };
    quarantine::add(&catalog.pack_store, &id, &reason)?;
    // A rebase that has staged the pack must see that it is gone.
    catalog.shown.lock().remove(&id);
    let known = catalog.cached_state().packs.bytes(&id);
    if let Some(bytes) = known {
        let mut changes = Changes::default();
        lose(catalog, &catalog.cached_state(), PackRef { id, bytes }, &mut changes)?;
        commit.apply(&changes, Vec::new())?;
        tracing::warn!(pack = %id, reason, "quarantined a damaged pack");
    }
    commit.clean_quarantine();
    Ok(known.is_some() || is_lacking(&catalog.cached_state()))
}

/// Implements [`Store::reinstate`](crate::Store::reinstate).
pub(crate) fn reinstate(catalog: &Catalog, id: PackId) -> Result<(), Fault> {
    let mut commit = catalog.begin_commit()?;
    let state = catalog.cached_state();
    let listed = state.incomplete().flat_map(|snapshot| absent(&state, snapshot)).find(|pack| pack.id == id);
    drop(state);
    let Some(pack) = listed else { return Ok(()) };
    quarantine::take_out(&catalog.pack_store, &id)?;
    let mut changes = Changes::default();
    changes.add.packs.insert(id, pack.bytes);
    commit.apply(&changes, Vec::new())
}

/// The pack whose damage has made a read fail, if that was the cause.
#[must_use]
pub fn damaged_pack(error: &ReadError) -> Option<PackId> {
    match error {
        ReadError::Fault(fault) => unreadable_pack(fault),
        _ => None,
    }
}

fn unreadable_pack(fault: &Fault) -> Option<PackId> {
    match fault {
        Fault::Damaged { path, .. } | Fault::Disk { path, .. } if fault.is_unreadable() => {
            Layout::pack_of(path)
        }
        _ => None,
    }
}

/// Quarantines the pack that a failed read found damaged, so that no push relies on it.
pub(crate) fn quarantine_found(catalog: &Catalog, fault: &Fault) {
    let Some(id) = unreadable_pack(fault) else { return };
    if let Err(error) = set_aside_if_damaged(catalog, id) {
        tracing::warn!(pack = %id, error = error_chain(&error), "cannot quarantine a damaged pack");
    }
}

/// Implements [`Store::bad_packs`](crate::Store::bad_packs).
pub(crate) fn bad_packs(catalog: &Catalog) -> Vec<BadPack> {
    let (disk, layout) = (catalog.disk.as_ref(), &catalog.layout);
    let state = catalog.state();
    let mut bad: BTreeMap<PackId, BadPack> = BTreeMap::new();
    let mut quarantined = None;
    for snapshot in state.incomplete() {
        let mut packs = if state.is_remote(snapshot) {
            // Its other absent packs were never here.
            let quarantined =
                quarantined.get_or_insert_with(|| quarantine::list(disk, layout).unwrap_or_default());
            quarantined
                .iter()
                .copied()
                .filter(|pack| state.lacks(pack) && names(&state, snapshot, pack))
                .collect()
        } else {
            absent(&state, snapshot).map(|pack| pack.id).collect::<Vec<_>>()
        };
        packs.sort_unstable();
        packs.dedup();
        for id in packs {
            let found = bad.entry(id).or_insert_with(|| {
                let reason = quarantine::reason(disk, layout, &id);
                BadPack {
                    id,
                    set_aside: reason.is_some(),
                    reason: reason.unwrap_or_else(|| "the file is missing".to_owned()),
                    snapshots: Vec::new(),
                    services: BTreeSet::new(),
                }
            });
            found.snapshots.push(snapshot.id);
            found.services.insert(snapshot.manifest.service.clone());
        }
    }
    // A delta also needs the packs of its base.
    for found in bad.values_mut() {
        let bases: BTreeSet<SnapshotId> = found.snapshots.iter().copied().collect();
        let deltas = state.snapshots.values().filter(|snapshot| {
            !bases.contains(&snapshot.id)
                && snapshot.manifest.base().is_some_and(|base| bases.contains(&base))
        });
        found.snapshots.extend(deltas.map(|snapshot| snapshot.id));
    }
    bad.into_values().collect()
}

/// Whether a snapshot's own list has an absent pack.
fn names(state: &State, snapshot: &Snapshot, pack: &PackId) -> bool {
    let awaits = |page: &PackRef| state.packs.paging.absent.contains_key(&(*pack, page.id));
    snapshot.manifest.packs.iter().any(|listed| listed.id == *pack)
        || snapshot.manifest.pages().iter().any(awaits)
}

/// The absent packs of a visible snapshot's own list, pages first. A pack may be repeated. Reads no page.
pub(crate) fn absent<'a>(state: &'a State, snapshot: &'a Snapshot) -> impl Iterator<Item = PackRef> + 'a {
    let (packs, manifest) = (&state.packs, &snapshot.manifest);
    let direct = manifest.pages().iter().chain(manifest.direct_packs());
    let pages: BTreeSet<PackId> =
        manifest.pages().iter().map(|page| page.id).filter(|id| !packs.is_whole(id)).collect();
    let count = if pages.is_empty() { 0 } else { usize::MAX };
    let paged = packs.paging.absent.iter().take(count).filter(move |((_, page), _)| pages.contains(page));
    let paged = paged.map(|((id, _), bytes)| PackRef { id: *id, bytes: *bytes });
    direct.filter(|pack| !packs.rows.contains_key(&pack.id)).copied().chain(paged)
}

impl Commit<'_> {
    /// Removes quarantined packs that have been replaced or that no snapshot lists any more.
    pub(crate) fn clean_quarantine(&self) {
        let (disk, layout) = (self.catalog.disk.as_ref(), &self.catalog.layout);
        let Ok(quarantined) = quarantine::list(disk, layout) else { return };
        if quarantined.is_empty() {
            return;
        }
        let state = self.catalog.cached_state();
        let is_unlisted = |id: &PackId| !state.lists(id) && !state.has_unknown_page();
        let is_unneeded =
            |id: &&PackId| !state.lacks(id) && (state.packs.contains_key(id) || is_unlisted(id));
        for id in quarantined.iter().filter(is_unneeded) {
            quarantine::remove(disk, layout, id);
        }
    }
}
