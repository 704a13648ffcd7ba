//! Recovery, which makes the files, the journal and the in-memory state agree again after any interruption.
//!
//! A journal that has lost entries must not cost data. A restorable manifest is therefore removed only if the journal
//! says one of the following: its snapshot was dropped; it belongs to an uncommitted rebase or import whose old
//! snapshots, if any, all still exist; or another snapshot was acknowledged in its place.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use sustain_proto::{Manifest, SnapshotId, StoreFormat};

use super::OpenReport;
use super::packs::Scan;
use crate::error::{BadFile, DiskContext, Fault};
use crate::state::catalog::inventory::Inventory;
use crate::state::catalog::manifest_file::read_manifest;
use crate::state::catalog::processes::{OtherPins, OtherProcesses};
use crate::state::catalog::view::{Snapshot, State};
use crate::state::journal::contents::{Changes, Contents};
use crate::state::journal::{Condition, Journal};
use crate::state::keys::source::{Note, change_note};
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

/// What is known about a store's format before its journal and manifests are read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Formats {
    /// The format in the key note.
    pub(crate) noted: StoreFormat,
    /// The format to give to a store that is new.
    pub(crate) new: StoreFormat,
}

/// Reads all manifests, lists all packs, and resolves their differences from the journal.
pub(crate) fn reconcile(
    disk: &Arc<dyn Disk>,
    layout: &Layout,
    journal: &mut Journal,
    (condition, pins): (Condition, &OtherPins),
    formats: Formats,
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
    // The note, the journal and the manifests each show the format, so losing two of them does not lower it.
    let shown = manifests.values().map(|snapshot| snapshot.manifest.format());
    let format = shown.chain((fresh && trusted).then_some(formats.new)).fold(journal.format(), Ord::max);
    if formats.noted < format {
        change_note(disk, layout, |note| Note { format, ..note })?;
    }
    let is_raised = journal.raise_format(format.max(formats.noted));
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
    let snapshots = manifests.into_iter().map(|(id, snapshot)| (id, Arc::new(snapshot))).collect();
    let scan =
        Scan { disk: disk.as_ref(), layout, contents: &contents, snapshots: &snapshots, trusted, pins };
    let members = scan.settle(&mut changes, report)?;
    if fresh || is_raised || !changes.is_empty() {
        journal.record_recovery(&changes)?;
    }
    let mut state = State::new(Inventory::new(disk, layout));
    state.reset_to(journal.contents(), &snapshots);
    state.packs.set_members(members);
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
