//! Prepares a VM from a snapshot: fills its memory from the store, and attaches the sources of its disk and ISO.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use sustain_base::error_chain;
use sustain_gossip::{GatherError, RemoteSnapshot};
use sustain_log::{Overlay, ReplayError};
use sustain_proto::SnapshotId;
use sustain_store::{ErrorKind, RestoreError};
use sustain_vmdriver::{PreparedVm, REGION_DISK, REGION_ISO, REGION_RAM, RestoreMode, StartError};

use super::cancel::Cancel;
use super::hot::{FollowedMemory, LoadedMemory, ram};
use super::lazy::Backing;
use super::replay::{ChangedTarget, Tail};
use crate::config::drivers::of_pushed_files;
use crate::limits;
use crate::replica::repair::Repairer;
use crate::service::types::VmSettings;

/// A VM that is ready to resume, and the snapshot from which it reads on demand.
pub(crate) struct Prepared {
    pub(crate) vm: Box<dyn PreparedVm>,
    pub(super) backing: Backing,
    /// What a replayed tail has changed.
    pub(super) overlay: Option<Overlay>,
}

/// Why a VM cannot be prepared.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PrepareError {
    /// The VM driver failed.
    #[error("cannot prepare the VM")]
    Prepare(#[from] StartError),
    /// The snapshot holds pushed files, not a VM.
    #[error("{0}")]
    Files(String),
    /// The snapshot cannot be read from the store.
    #[error("cannot restore the snapshot")]
    Restore(#[from] RestoreError),
    /// The checkpoints after the snapshot cannot be applied.
    #[error("cannot replay the log; `snapctl service take-over --accept-data-loss` continues without it")]
    Replay(#[from] ReplayError),
    /// Part of the snapshot is on other nodes, which do not supply it.
    #[error("cannot fetch the snapshot")]
    Gather(#[source] Box<GatherError>),
    /// They supply it too slowly.
    #[error("the snapshot's memory is still being fetched from other nodes")]
    StillFetching,
    /// The hot standby's memory cannot be made that of the snapshot.
    #[error("cannot update the loaded memory")]
    Loaded(#[source] io::Error),
}

impl PrepareError {
    pub(super) fn is_damage(&self) -> bool {
        matches!(self, Self::Restore(error) if error.kind() == ErrorKind::Corrupt)
    }
}

pub(crate) struct Restorer<'a> {
    pub(crate) settings: &'a VmSettings,
    pub(crate) cancelled: &'a AtomicBool,
    pub(crate) mode: RestoreMode,
}

impl Restorer<'_> {
    /// Fetches what a stored snapshot lacks for a restore. Returns the snapshot if part of it remains on peers.
    pub(super) fn gather(&self, snapshot: SnapshotId) -> Result<Option<Arc<RemoteSnapshot>>, PrepareError> {
        let VmSettings { store, cluster, runtime, .. } = self.settings;
        if store.packs_absent(snapshot, 1).map_err(RestoreError::from)?.is_empty() {
            return Ok(None);
        }
        let gather = cluster.gather_to_start(snapshot, self.settings.lazy_regions());
        // The timer must be created inside the runtime.
        let gathered = runtime.block_on(async { tokio::time::timeout(limits::MEND_TIMEOUT, gather).await });
        let started = gathered.map_err(|_| PrepareError::StillFetching)?;
        Ok(started.map_err(|error| PrepareError::Gather(error.into()))?.remote.map(Arc::new))
    }

    /// Prepares a VM from a snapshot, which must be complete here unless `remote` is given. If packs are damaged,
    /// repairs them from peers and tries once more.
    pub(crate) fn prepare_or_repair(
        &self,
        snapshot: SnapshotId,
        remote: Option<Arc<RemoteSnapshot>>,
        report: impl Fn(String),
    ) -> Result<Prepared, PrepareError> {
        self.prepare_with_tail(snapshot, remote, None, &report)
    }

    /// The same, and replays the checkpoints that follow the snapshot.
    pub(super) fn prepare_with_tail(
        &self,
        snapshot: SnapshotId,
        remote: Option<Arc<RemoteSnapshot>>,
        tail: Option<&Tail>,
        report: &dyn Fn(String),
    ) -> Result<Prepared, PrepareError> {
        let error = match self.prepare(snapshot, remote.clone(), tail, None) {
            Err(error @ PrepareError::Replay(_)) if tail.is_some_and(|tail| tail.is_optional) => {
                report(format!("the service continues from its last snapshot: {}", error_chain(&error)));
                return self.prepare_with_tail(snapshot, remote, None, report);
            }
            Err(error) if error.is_damage() => error,
            other => return other,
        };
        let lazy = self.settings.lazy_regions();
        match self.repairer().snapshot(snapshot, remote.as_deref(), lazy) {
            Ok((0, _)) => Err(error),
            Ok((damaged, remote)) => {
                let why = error_chain(&error);
                report(format!("{damaged} damaged packs were repaired from peers: {why}"));
                self.prepare(snapshot, remote.map(Arc::new), tail, None)
            }
            Err(failed) => {
                report(error_chain(&failed));
                Err(error)
            }
        }
    }

    /// Prepares a VM with the hot standby's memory. After a failure that memory is freed.
    pub(super) fn prepare_hot(
        &self,
        snapshot: SnapshotId,
        remote: Option<Arc<RemoteSnapshot>>,
        tail: Option<&Tail>,
        memory: FollowedMemory,
    ) -> Result<Prepared, PrepareError> {
        let started = Instant::now();
        let loaded = match &remote {
            Some(remote) => memory.complete(remote.reader(), self.cancelled),
            None => {
                let reader = self.settings.store.open_snapshot(snapshot).map_err(RestoreError::from)?;
                memory.complete(&reader, self.cancelled)
            }
        };
        let loaded = Arc::new(loaded.map_err(PrepareError::Loaded)?);
        let prepared = self.prepare(snapshot, remote, tail, Some(&loaded))?;
        let (service, chunks_read, ms) =
            (&self.settings.service, loaded.chunks_read, started.elapsed().as_millis());
        tracing::info!(%service, chunks_read, ms, "the takeover uses the hot standby's memory");
        Ok(prepared)
    }

    fn prepare(
        &self,
        snapshot: SnapshotId,
        remote: Option<Arc<RemoteSnapshot>>,
        tail: Option<&Tail>,
        loaded: Option<&Arc<LoadedMemory>>,
    ) -> Result<Prepared, PrepareError> {
        let settings = self.settings;
        let manifest = match &remote {
            Some(remote) => remote.reader().manifest().clone(),
            None => settings.store.manifest(snapshot).map_err(RestoreError::from)?.0,
        };
        if let Some(what) = of_pushed_files(&*settings.driver, &manifest) {
            return Err(PrepareError::Files(what));
        }
        let mut vm = settings.driver.prepare(&settings.machine(), &settings.run, self.mode)?;
        let mut backing = Backing::new(self.repairer(), snapshot, manifest.base(), remote.clone());
        let disk = if tail.is_some() { backing.stored_disk().map_err(RestoreError::from)? } else { None };
        let open = |name: &str| match (name, loaded, &disk) {
            // The file changes only after the replay.
            (REGION_RAM, Some(loaded), _) => Ok(loaded.clone() as _),
            (REGION_DISK, _, Some(disk)) => Ok(disk.clone()),
            _ => backing.open_stored(name).map_err(io::Error::other)?.ok_or(io::ErrorKind::NotFound.into()),
        };
        let overlay = tail.map(|tail| tail.replay(&settings.store, &manifest, &open)).transpose()?;
        backing.tail = overlay.as_ref().map(Overlay::changes);
        if let Some(disk) = backing.region(REGION_DISK).map_err(RestoreError::from)? {
            vm.set_disk(disk);
        }
        if let Some(iso) = backing.region(REGION_ISO).map_err(RestoreError::from)? {
            vm.set_iso(iso);
        }
        if let Some(loaded) = loaded {
            vm.set_memory(loaded.file.try_clone().map_err(PrepareError::Loaded)?)?;
        }
        let (cancel, changes) = (Cancel(self.cancelled), backing.tail.clone().unwrap_or_default());
        let target = ChangedTarget::new(vm.target(), &changes);
        if let Some(loaded) = loaded {
            ram().and_then(|ram| target.add(&ram, &loaded.file)).map_err(PrepareError::Loaded)?;
        }
        match remote {
            Some(remote) => remote.reader().restore(&target, &cancel)?,
            None => settings.store.restore(snapshot, &target, &cancel)?,
        };
        drop(target);
        Ok(Prepared { vm, backing, overlay })
    }

    fn repairer(&self) -> Repairer {
        let VmSettings { store, cluster, runtime, .. } = self.settings;
        Repairer { store: store.clone(), cluster: cluster.clone(), runtime: runtime.clone() }
    }
}
