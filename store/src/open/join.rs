//! The fast path for opening a store that other processes have open. It reads their state and repairs nothing. On any
//! inconsistency, the caller falls back to recovery.

use std::collections::BTreeMap;
use std::sync::Arc;

use sustain_proto::SnapshotId;

use crate::error::{DiskContext, Fault};
use crate::limits;
use crate::state::catalog::manifest_file::read_manifest;
use crate::state::catalog::view::{Snapshot, State};
use crate::state::journal::{Journal, Updates};
use crate::sys::disk::Disk;
use crate::sys::layout::Layout;

/// Builds the visible state from the journal and the manifests without holding a lock. Returns `None` if the state is
/// incomplete or changes too quickly.
pub(crate) fn join(disk: &dyn Disk, layout: &Layout, journal: &mut Journal) -> Result<Option<State>, Fault> {
    let mut known: BTreeMap<SnapshotId, Arc<Snapshot>> = BTreeMap::new();
    for _ in 0..limits::JOIN_TRIES {
        let all_readable = read_manifests(disk, layout, &mut known)?;
        if matches!(journal.follow()?, Updates::None) {
            let contents = journal.contents();
            let mut state = State::default();
            state.reset_to(contents, &known);
            let packs = state.snapshots.values().flat_map(|snapshot| &snapshot.manifest.packs);
            let packs_here = packs.clone().all(|pack| state.packs.get(&pack.id) == Some(&pack.bytes));
            let mut bases = state.snapshots.values().filter_map(|snapshot| snapshot.manifest.base());
            let bases_here = bases.all(|base| state.snapshots.contains_key(&base));
            let all_here = packs_here && bases_here && state.snapshots.len() == contents.snapshots.len();
            let is_complete = all_readable && all_here;
            return Ok(is_complete.then_some(state));
        }
        journal.clear_updates();
    }
    Ok(None)
}

/// Reads the manifests that are not yet known, and returns whether all were readable.
fn read_manifests(
    disk: &dyn Disk,
    layout: &Layout,
    known: &mut BTreeMap<SnapshotId, Arc<Snapshot>>,
) -> Result<bool, Fault> {
    let dir = layout.manifests();
    let mut all_readable = true;
    for entry in disk.list(&dir).during("list", &dir)? {
        let Some(id) = Layout::parse_manifest(&entry.name).filter(|id| !known.contains_key(id)) else {
            continue;
        };
        match read_manifest(disk, &dir.join(&entry.name), id) {
            Ok((manifest, encoded)) => {
                known.insert(id, Arc::new(Snapshot { id, manifest, encoded, level: None }));
            }
            // If it was just dropped, the journal has an update and the caller retries.
            Err(Fault::Damaged { .. }) => all_readable = false,
            Err(fault) => return Err(fault),
        }
    }
    Ok(all_readable)
}
