//! A service that is restored from a snapshot beside the one that is sustained: nothing that it does is saved.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use sustain_proto::SnapshotId;
use sustain_store::{NoProgress, error_chain};
use sustain_vmdriver::{Vm, remove_left_behind};

use super::restore::Restorer;
use crate::service::types::VmSettings;

/// Has a snapshot come here whole; how many bytes that took.
pub(crate) async fn fetch(settings: &VmSettings, snapshot: SnapshotId) -> Result<u64, String> {
    match settings.cluster.gather(snapshot, Arc::new(NoProgress)).await {
        Ok(gathered) => Ok(gathered.bytes_fetched),
        // A rebase may have given it another name here.
        Err(_) if settings.store.resolve(&snapshot.to_string()).is_ok() => Ok(0),
        Err(error) => Err(error_chain(&error)),
    }
}

/// The name that a snapshot has here now, and when it was taken, in milliseconds since 1970.
pub(crate) fn find(settings: &VmSettings, snapshot: SnapshotId) -> Result<(SnapshotId, u64), String> {
    let found = settings.store.resolve(&snapshot.to_string()).map_err(|error| error_chain(&error))?;
    let (manifest, _) = settings.store.manifest(found).map_err(|error| error_chain(&error))?;
    Ok((found, manifest.time_ms))
}

/// Restores a snapshot that is here, and has it go on. The VM ends with the thread that calls this.
pub(crate) fn start(
    settings: &VmSettings,
    snapshot: SnapshotId,
    cancelled: &AtomicBool,
) -> Result<Box<dyn Vm>, String> {
    remove_left_behind(&settings.run).map_err(|error| error.to_string())?;
    let filler = Restorer { settings, cancelled };
    let filled = filler.prepare_or_repair(snapshot, None, |what| tracing::warn!("{what}"));
    filled.map_err(|error| error_chain(&error))?.vm.resume().map_err(|error| error_chain(&error))
}

/// Ends it, and removes what it needed.
pub(crate) fn stop(vm: Box<dyn Vm>, folder: &Path) {
    if let Err(error) = vm.stop() {
        tracing::warn!(error = error_chain(&error), "cannot stop an auxiliary VM");
    }
    if let Err(error) = remove_left_behind(folder) {
        tracing::warn!(%error, "cannot remove the files of an auxiliary VM");
    }
}
