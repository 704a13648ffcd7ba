//! Drops snapshots on request: replicas that other nodes now hold, purged services, and snapshots whose
//! manifests are lost.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use serde::Serialize;
use sustain_proto::{KeyId, NodeId, ServiceName, SnapshotId};

use super::named_pins::{NamedPins, unpin_all_but};
use super::rebase::error::RebaseError;
use crate::error::Fault;
use crate::state::catalog::Catalog;
use crate::state::catalog::gate::Work;
use crate::state::catalog::manifest_file::read_manifest;
use crate::state::catalog::replace::replace;
use crate::state::catalog::view::{Snapshot, State};
use crate::state::journal::contents::Changes;
use crate::sys::layout::Layout;

/// The result of pruning snapshots.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct LetGo {
    /// The dropped snapshots.
    pub dropped: BTreeSet<SnapshotId>,
    /// The size of the removed files, in bytes.
    pub bytes_freed: u64,
}

/// Implements [`Store::let_go`](crate::Store::let_go).
pub(crate) fn let_go(
    catalog: &Catalog,
    service: &ServiceName,
    snapshots: &BTreeSet<SnapshotId>,
    own: NodeId,
) -> Result<LetGo, RebaseError> {
    let busy = || RebaseError::Busy { service: service.clone() };
    let _rebase = catalog.gates.take(Work::Rebase, service).ok_or_else(busy)?;
    let _change = catalog.gates.take(Work::Change, service).ok_or_else(busy)?;
    let pins = NamedPins::read(catalog.disk.as_ref(), &catalog.layout)?;
    let mut commit = catalog.begin_commit()?;
    let in_use = catalog.expected.snapshots_in_use();
    let prunable = prunable(&catalog.cached_state(), service, |snapshot: &Snapshot| {
        let is_only_here = snapshot.manifest.term.node == own && snapshot.level.is_none();
        let is_needed = is_only_here || in_use.contains(&snapshot.id);
        snapshots.contains(&snapshot.id) && !is_needed && pins.of(snapshot).is_empty()
    });
    if prunable.is_empty() {
        return Ok(LetGo::default());
    }
    let freed = replace(&mut commit, Vec::new(), &[], &prunable, &[])?;
    Ok(LetGo { dropped: prunable.iter().map(|snapshot| snapshot.id).collect(), bytes_freed: freed.bytes })
}

/// Implements [`Store::purge`](crate::Store::purge).
pub(crate) fn purge(
    catalog: &Catalog,
    service: &ServiceName,
    keys: &BTreeSet<KeyId>,
) -> Result<LetGo, RebaseError> {
    let busy = || RebaseError::Busy { service: service.clone() };
    let _rebase = catalog.gates.take(Work::Rebase, service).ok_or_else(busy)?;
    let _change = catalog.gates.take(Work::Change, service).ok_or_else(busy)?;
    let mut commit = catalog.begin_commit()?;
    let all = catalog.cached_state().all_of_service(service);
    let (purged, kept): (Vec<_>, Vec<_>) = all.into_iter().partition(|it| keys.contains(&it.manifest.key));
    unpin_all_but(catalog, service, &kept)?;
    if purged.is_empty() {
        return Ok(LetGo::default());
    }
    let freed = replace(&mut commit, Vec::new(), &[], &purged, &[])?;
    Ok(LetGo { dropped: purged.iter().map(|snapshot| snapshot.id).collect(), bytes_freed: freed.bytes })
}

/// The snapshots that may be dropped, except for the bases of those that remain.
fn prunable(
    state: &State,
    service: &ServiceName,
    may_prune: impl Fn(&Snapshot) -> bool,
) -> Vec<Arc<Snapshot>> {
    let all = state.all_of_service(service);
    let (mut prunable, kept): (Vec<_>, Vec<_>) = all.into_iter().partition(|snapshot| may_prune(snapshot));
    let needed: BTreeSet<SnapshotId> = kept.iter().map(|snapshot| snapshot.generation()).collect();
    prunable.retain(|snapshot| !needed.contains(&snapshot.id));
    prunable
}

/// Implements [`Store::forget_lost`](crate::Store::forget_lost).
pub(crate) fn forget_lost(catalog: &Catalog, dry_run: bool) -> Result<BTreeSet<SnapshotId>, Fault> {
    let mut commit = catalog.begin_commit()?;
    let state = catalog.cached_state().clone();
    let is_lost = |id: &SnapshotId| {
        let path = catalog.layout.manifest(id);
        !state.snapshots.contains_key(id) && read_manifest(catalog.disk.as_ref(), &path, *id).is_err()
    };
    let dir = catalog.layout.manifests();
    let bad = catalog.lost.bad_files.iter().filter(|bad| bad.path.parent() == Some(&dir));
    let lost: BTreeSet<SnapshotId> =
        bad.filter_map(|bad| Layout::manifest_of(&bad.path)).filter(is_lost).collect();
    let needs_lost = |s: &&Arc<Snapshot>| s.manifest.base().is_some_and(|base| lost.contains(&base));
    let deltas: Vec<Arc<Snapshot>> = state.snapshots.values().filter(needs_lost).cloned().collect();
    let all = lost.iter().copied().chain(deltas.iter().map(|delta| delta.id)).collect();
    if dry_run || lost.is_empty() {
        return Ok(all);
    }
    let mut changes = Changes::default();
    changes.remove.snapshots = lost.iter().map(|id| (*id, None)).collect();
    changes.add.gone = lost.iter().map(|id| (*id, ())).collect();
    commit.apply(&changes, Vec::new())?;
    replace(&mut commit, Vec::new(), &[], &deltas, &[])?;
    for path in lost.iter().map(|id| catalog.layout.manifest(id)) {
        match catalog.disk.remove(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(
                    path = %path.display(), %error,
                    "cannot remove a damaged manifest until the store is next opened"
                );
            }
            _ => {}
        }
    }
    Ok(all)
}
