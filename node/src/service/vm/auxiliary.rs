//! Auxiliary VMs for drills and copies. They are restored beside the primary's VM, and their state is never saved.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use sustain_base::error_chain;
use sustain_log::Entry;
use sustain_proto::SnapshotId;
use sustain_store::{NoProgress, SnapshotInUse};
use sustain_vmdriver::{RestoreMode, Vm, remove_left_behind};

use super::boot::boot_if_cut;
use super::messages::Start;
use super::replay::Tail;
use super::restore::Restorer;
use crate::service::commit::Epoch;
use crate::service::types::VmSettings;

/// A complete snapshot. A rebase that arrives does not prune it until the value is dropped, unless an earlier one had
/// already renamed it.
pub(crate) struct Fetched {
    snapshot: SnapshotId,
    pub(crate) bytes_downloaded: u64,
    _in_use: SnapshotInUse,
}

/// Keeps a snapshot that is complete in the settings' store.
pub(crate) fn keep(settings: &VmSettings, snapshot: SnapshotId) -> Fetched {
    Fetched { snapshot, bytes_downloaded: 0, _in_use: settings.store.use_snapshot(snapshot) }
}

/// Fetches a complete snapshot.
pub(crate) async fn fetch(settings: &VmSettings, snapshot: SnapshotId) -> Result<Fetched, String> {
    let in_use = settings.store.use_snapshot(snapshot);
    let bytes_downloaded = match settings.cluster.gather(snapshot, Arc::new(NoProgress)).await {
        Ok(gathered) => gathered.bytes_fetched,
        // A rebase may have renamed it here.
        Err(_) if settings.store.resolve(&snapshot.to_string()).is_ok() => 0,
        Err(error) => return Err(error_chain(&error)),
    };
    Ok(Fetched { snapshot, bytes_downloaded, _in_use: in_use })
}

/// A snapshot's current id in this store, and when it was taken, in milliseconds since 1970.
pub(crate) fn find(settings: &VmSettings, fetched: &Fetched) -> Result<(SnapshotId, u64), String> {
    let found = settings.store.resolve(&fetched.snapshot.to_string()).map_err(|error| error_chain(&error))?;
    let (manifest, _) = settings.store.manifest(found).map_err(|error| error_chain(&error))?;
    Ok((found, manifest.time_ms))
}

/// Restores a local snapshot, replays the log's `entries` that follow it, and resumes or boots the VM. The VM dies
/// with the calling thread.
pub(crate) fn start(
    settings: &VmSettings,
    snapshot: SnapshotId,
    entries: &[Entry],
    cancelled: &AtomicBool,
) -> Result<(Box<dyn Vm>, Start), String> {
    remove_left_behind(&settings.run).map_err(|error| error.to_string())?;
    let restorer = Restorer { settings, cancelled, mode: RestoreMode::AsSaved };
    let tail = Tail { entries: entries.to_vec(), epoch: Epoch::default(), is_optional: false };
    let tail = if entries.is_empty() { None } else { Some(&tail) };
    let prepared = restorer.prepare_with_tail(snapshot, None, tail, &|what| tracing::warn!("{what}"));
    let resumed = prepared.map_err(|error| error_chain(&error))?.vm.resume();
    resumed.and_then(|vm| boot_if_cut(settings, vm)).map_err(|error| error_chain(&error))
}

/// Stops the VM and removes its files.
pub(crate) fn stop(vm: Box<dyn Vm>, directory: &Path) {
    if let Err(error) = vm.stop() {
        tracing::warn!(error = error_chain(&error), "cannot stop an auxiliary VM");
    }
    if let Err(error) = remove_left_behind(directory) {
        tracing::warn!(%error, "cannot remove the files of an auxiliary VM");
    }
}
