//! The fast path for opening a store that other processes have open, or a large one that was closed cleanly. It reads
//! the journal and the manifests, and repairs nothing. On any inconsistency, the caller falls back to recovery.

use std::collections::BTreeMap;
use std::sync::Arc;

use sustain_proto::SnapshotId;

use crate::error::{DiskContext, Fault};
use crate::limits;
use crate::state::catalog::inventory::Inventory;
use crate::state::catalog::manifest_file::read_manifest;
use crate::state::catalog::view::{IN_DOUBT, Snapshot, State};
use crate::state::journal::{Journal, Updates};
use crate::sys::disk::Disk;
use crate::sys::layout::Layout;

/// Builds the visible state from the journal and the manifests. Returns `None` if the state is incomplete or changes
/// too quickly. A process that `is_alone` holds the commit lock, and also gets `None` if anything is left to clean up.
pub(crate) fn join(
    disk: &Arc<dyn Disk>,
    layout: &Layout,
    journal: &mut Journal,
    is_alone: bool,
) -> Result<Option<State>, Fault> {
    let mut known: BTreeMap<SnapshotId, Arc<Snapshot>> = BTreeMap::new();
    for _ in 0..limits::JOIN_TRIES {
        let all_readable = read_manifests(disk.as_ref(), layout, &mut known)?;
        if matches!(journal.follow()?, Updates::None) {
            let contents = journal.contents();
            let mut state = State::new(Inventory::new(disk, layout));
            state.reset_to(contents, &known);
            let is_here = |snapshot: &Arc<Snapshot>| state.is_complete(snapshot) || state.is_remote(snapshot);
            let all_here =
                state.snapshots.values().all(is_here) && state.snapshots.len() == contents.snapshots.len();
            let is_tidy = || {
                known.len() == contents.snapshots.len()
                    && contents.gone.is_empty()
                    && contents.intents.is_empty()
                    && state.lingering().next().is_none()
                    && state.received.values().all(|order| *order < IN_DOUBT)
            };
            return Ok((all_readable && all_here && (!is_alone || is_tidy())).then_some(state));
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
