//! Recovery, which makes the files, the journal and the in-memory state agree again after any interruption.
//!
//! A journal that has lost entries must not cost data. A restorable manifest is therefore removed only if the journal
//! says one of the following: its snapshot was dropped; it belongs to an uncommitted rebase or import whose old
//! snapshots, if any, all still exist; or another snapshot was acknowledged in its place.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use sustain_proto::{Manifest, PackId, SnapshotId};

use super::OpenReport;
use crate::error::{BadFile, DiskContext, Fault};
use crate::state::catalog::manifest_file::read_manifest;
use crate::state::catalog::processes::{OtherPins, OtherProcesses};
use crate::state::catalog::view::{IN_DOUBT, Snapshot, State};
use crate::state::journal::contents::{Changes, Contents};
use crate::state::journal::{Condition, Journal};
use crate::state::packs::file::list_packs;
use crate::state::packs::quarantine;
use crate::sys::disk::Disk;
use crate::sys::layout::Layout;

/// Removes the temporary files of dead processes.
pub(crate) fn sweep_temporaries(
    disk: &dyn Disk,
    layout: &Layout,
    others: &OtherProcesses,
) -> Result<usize, Fault> {
    let root = layout.all_temporaries();
    let mut swept = 0;
    for entry in disk.list(&root).during("list", &root)? {
        let path = root.join(&entry.name);
        if !entry.folder {
            disk.remove(&path).during("remove", &path)?;
            swept += 1;
        } else if entry.name != layout.process() && !others.living.contains(&entry.name) {
            swept += sweep_dir(disk, &path, DIR_DEPTH_MAX)?;
        }
    }
    Ok(swept)
}

/// The maximum depth of nested temporary directories to remove. The store creates none, so they come from elsewhere.
const DIR_DEPTH_MAX: u32 = 16;

/// Removes a directory recursively. A directory that is nested too deeply remains, along with its parents.
fn sweep_dir(disk: &dyn Disk, dir: &Path, depth: u32) -> Result<usize, Fault> {
    let mut swept = 0;
    for entry in disk.list(dir).during("list", dir)? {
        let path = dir.join(entry.name);
        if !entry.folder {
            disk.remove(&path).during("remove", &path)?;
            swept += 1;
        } else if depth > 0 {
            swept += sweep_dir(disk, &path, depth - 1)?;
        }
    }
    match disk.remove_folder(dir) {
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
            tracing::warn!(path = %dir.display(), "cannot remove a temporary directory that is not empty");
            Ok(swept)
        }
        outcome => outcome.during("remove", dir).map(|()| swept),
    }
}

/// Reads all manifests, lists all packs, and resolves their differences from the journal.
pub(crate) fn reconcile(
    disk: &Arc<dyn Disk>,
    layout: &Layout,
    journal: &mut Journal,
    (condition, pins): (Condition, &OtherPins),
    report: &mut OpenReport,
) -> Result<State, Fault> {
    let fresh = condition != Condition::Intact;
    let contents = journal.contents().clone();
    let mut manifests = read_manifests(disk.as_ref(), layout, report)?;
    let trusted = match condition {
        Condition::Intact => true,
        // Without a journal, the store is new only if it contains nothing.
        Condition::Fresh
            if manifests.is_empty() && report.bad.is_empty() && has_no_packs(disk.as_ref(), layout)? =>
        {
            true
        }
        Condition::Fresh => {
            report.rebuilt = Some("it is missing".to_owned());
            false
        }
        Condition::Rebuilt(reason) => {
            report.rebuilt = Some(reason);
            false
        }
    };
    let mut changes = Changes::default();
    remove_dropped(disk.as_ref(), layout, &contents, trusted, &mut manifests, &mut changes, report)?;
    for (id, snapshot) in &mut manifests {
        match contents.snapshots.get(id) {
            Some(level) => snapshot.level = *level,
            None => {
                changes.add.snapshots.insert(*id, None);
                report.adopted += usize::from(trusted);
            }
        }
    }
    changes.add.snapshots.extend(lost(&contents, trusted, &manifests, report));
    let known = contents.snapshots.keys().chain(changes.add.snapshots.keys());
    for id in known.filter(|id| !manifests.contains_key(id)) {
        let path = layout.manifest(id);
        if !report.bad.iter().any(|bad| bad.path == path) {
            report.bad.push(BadFile { path, reason: "the file is missing".to_owned() });
        }
    }
    let mut state = State { aliases: contents.aliases.clone(), ..State::default() };
    state.snapshots = manifests.into_iter().map(|(id, snapshot)| (id, Arc::new(snapshot))).collect();
    settle_packs(disk.as_ref(), layout, (&contents, trusted, pins), &mut state, &mut changes, report)?;
    if fresh || !changes.is_empty() {
        journal.record_recovery(&changes)?;
    }
    Ok(state)
}

/// Whether the store has no packs. If it has lost its journal and manifests but has packs, the manifests may come
/// back.
fn has_no_packs(disk: &dyn Disk, layout: &Layout) -> Result<bool, Fault> {
    Ok(list_packs(disk, layout)?.is_empty()
        && quarantine::list(disk, layout).is_ok_and(|quarantined| quarantined.is_empty()))
}

/// Finds snapshots whose manifests are missing or unreadable and that the journal does not know. The journal lists
/// them from now on, so that their packs and positions are preserved until they come back.
///
/// A lost base is known from its deltas. An unreadable file counts only when the journal is being rebuilt, because an
/// intact journal would already know a real snapshot.
fn lost(
    contents: &Contents,
    trusted: bool,
    manifests: &BTreeMap<SnapshotId, Snapshot>,
    report: &OpenReport,
) -> BTreeMap<SnapshotId, Option<u32>> {
    let bases = manifests.values().filter_map(|snapshot| snapshot.manifest.base());
    let unreadable = report.bad.iter().filter(|_| !trusted).filter_map(|bad| Layout::manifest_of(&bad.path));
    let unknown = |id: &SnapshotId| !manifests.contains_key(id) && !contents.snapshots.contains_key(id);
    bases.chain(unreadable).filter(unknown).map(|id| (id, None)).collect()
}

pub(crate) fn read_manifests(
    disk: &dyn Disk,
    layout: &Layout,
    report: &mut OpenReport,
) -> Result<BTreeMap<SnapshotId, Snapshot>, Fault> {
    let dir = layout.manifests();
    let mut manifests = BTreeMap::new();
    for entry in disk.list(&dir).during("list", &dir)? {
        let Some(id) = Layout::parse_manifest(&entry.name) else {
            continue;
        };
        let path = dir.join(&entry.name);
        let read = || read_manifest(disk, &path, id);
        // Retry once, so that a transient read error does not cost the packs that only this manifest lists.
        let again = |fault| if matches!(fault, Fault::Damaged { .. }) { read() } else { Err(fault) };
        match read().or_else(again) {
            Ok((manifest, encoded)) => {
                manifests.insert(id, Snapshot { id, manifest, encoded, level: None });
            }
            Err(Fault::Damaged { path, reason }) => report.bad.push(BadFile { path, reason }),
            Err(fault) => return Err(fault),
        }
    }
    Ok(manifests)
}

/// Removes the manifests of dropped snapshots and of uncommitted rebases and imports. A delta without its base is
/// kept, because an operator may be restoring both.
fn remove_dropped(
    disk: &dyn Disk,
    layout: &Layout,
    contents: &Contents,
    trusted: bool,
    manifests: &mut BTreeMap<SnapshotId, Snapshot>,
    changes: &mut Changes,
    report: &mut OpenReport,
) -> Result<(), Fault> {
    let mut dropped: Vec<SnapshotId> = contents.gone.keys().copied().collect();
    for (id, replaced) in &contents.intents {
        if !contents.snapshots.contains_key(id) && replaced.iter().all(|old| manifests.contains_key(old)) {
            dropped.push(*id);
        }
    }
    if trusted {
        dropped.extend(superseded(contents, manifests));
    }
    changes.remove.gone = contents.gone.clone();
    changes.remove.intents = contents.intents.clone();
    for id in dropped {
        let path = layout.manifest(&id);
        match disk.remove(&path) {
            Ok(()) => report.swept += 1,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error).during("remove", &path),
        }
        manifests.remove(&id);
        report.bad.retain(|bad| bad.path != path);
    }
    // Sync before the journal forgets these removals. This also keeps a power cut from bringing back a manifest that
    // a failed push removed.
    disk.sync_dir(&layout.manifests())
}

/// Finds manifests of failed pushes that were repeated with different contents and acknowledged. Of two snapshots at
/// the same position in a lineage, the acknowledged one wins.
fn superseded<'a>(
    contents: &'a Contents,
    manifests: &'a BTreeMap<SnapshotId, Snapshot>,
) -> impl Iterator<Item = SnapshotId> + 'a {
    let place = |manifest: &Manifest| (manifest.service.clone(), manifest.term, manifest.seq);
    let is_known = |id: &SnapshotId| contents.snapshots.contains_key(id);
    let known = manifests.values().filter(move |snapshot| is_known(&snapshot.id));
    let known: BTreeMap<_, _> =
        known.map(|snapshot| (place(&snapshot.manifest), snapshot.manifest.identity())).collect();
    let unknown = manifests.values().filter(move |snapshot| !is_known(&snapshot.id));
    let is_superseded = move |snapshot: &&Snapshot| {
        let content = snapshot.manifest.identity();
        known.get(&place(&snapshot.manifest)).is_some_and(|known| *known != content)
    };
    unknown.filter(is_superseded).map(|snapshot| snapshot.id)
}

/// Compares the packs on disk with the manifests, and removes those that nothing needs.
fn settle_packs(
    disk: &dyn Disk,
    layout: &Layout,
    (contents, trusted, pins): (&Contents, bool, &OtherPins),
    state: &mut State,
    changes: &mut Changes,
    report: &mut OpenReport,
) -> Result<(), Fault> {
    // An unreadable manifest may list any pack, so none is known to be unneeded.
    let may_sweep = trusted && report.bad.is_empty();
    let received = &contents.received;
    let snapshots = state.snapshots.values();
    let listed: BTreeMap<PackId, u64> =
        snapshots.flat_map(|s| s.manifest.packs.iter().map(|pack| (pack.id, pack.bytes))).collect();
    let mut present = BTreeSet::new();
    for (id, bytes) in list_packs(disk, layout)? {
        present.insert(id);
        match listed.get(&id) {
            Some(expected) if *expected == bytes => {
                state.packs.insert(id, bytes);
            }
            Some(expected) => report.bad.push(BadFile {
                path: layout.pack(&id),
                reason: format!("it has {bytes} bytes instead of {expected}"),
            }),
            // A pack that only a lost manifest may list is kept in doubt, for as long as that may come back. Without
            // the journal, the number of lost manifests is unknown, so the pack stays until it is collected.
            None if received.get(&id).is_some_and(|order| *order < IN_DOUBT) || !may_sweep => {
                let order = if trusted { IN_DOUBT } else { 0 };
                state.packs.insert(id, bytes);
                state.received.insert(id, received.get(&id).copied().unwrap_or(order));
            }
            // The pack was dropped, and its last reader will remove it.
            None if pins.has(id.as_bytes()) => {}
            None => {
                let path = layout.pack(&id);
                disk.remove(&path).during("remove", &path)?;
                report.swept += 1;
            }
        }
    }
    clean_quarantine(disk, layout, &listed, may_sweep, state, report)?;
    for id in listed.keys().filter(|id| !present.contains(id)) {
        let (path, reason) = match quarantine::reason(disk, layout, id) {
            Some(reason) => (layout.quarantined_pack(id), format!("it is quarantined: {reason}")),
            None => (layout.pack(id), "the file is missing".to_owned()),
        };
        report.bad.push(BadFile { path, reason });
    }
    changes.add.received = state.received.clone();
    changes.add.received.retain(|id, order| received.get(id) != Some(order));
    changes.remove.received = received.clone();
    changes.remove.received.retain(|id, _| !state.received.contains_key(id));
    changes.add.packs = state.packs.clone();
    changes.add.packs.retain(|id, bytes| contents.packs.get(id) != Some(bytes));
    changes.remove.packs = contents.packs.clone();
    changes.remove.packs.retain(|id, _| !state.packs.contains_key(id));
    Ok(())
}

/// Removes quarantined packs that nothing needs.
fn clean_quarantine(
    disk: &dyn Disk,
    layout: &Layout,
    listed: &BTreeMap<PackId, u64>,
    may_sweep: bool,
    state: &State,
    report: &mut OpenReport,
) -> Result<(), Fault> {
    let quarantined = match quarantine::list(disk, layout) {
        Err(Fault::Damaged { path, reason }) => {
            report.bad.push(BadFile { path, reason });
            return Ok(());
        }
        other => other?,
    };
    for id in quarantined {
        if state.packs.contains_key(&id) || (may_sweep && !listed.contains_key(&id)) {
            quarantine::remove(disk, layout, &id);
            report.swept += 1;
        }
    }
    Ok(())
}
