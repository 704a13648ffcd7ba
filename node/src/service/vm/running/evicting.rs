//! Gives back the space of the disk's blocks in `run` that the newest stored snapshot has: that of bulk
//! data at once, and the rest while space is short.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use sustain_base::error_chain;
use sustain_failover::cache::{Evictor, Space};
use sustain_proto::{Capability, SnapshotId};
use sustain_vmdriver::REGION_DISK;
use sustain_vmdriver::disk::BlockSource;

use super::Running;
use crate::replica::repair::Repairer;
use crate::service::commit::Failure;
use crate::service::vm::lazy::Backing;

/// The time between two looks at the free space. Evicted blocks are freed in the background meanwhile.
const LOOK_INTERVAL_MS: u64 = 100;

/// The time until the next attempt after a failure.
const RETRY_MS: u64 = 10_000;

pub(in crate::service::vm) struct Evicting {
    repairer: Repairer,
    /// A directory on the file system of the disk's blocks.
    directory: PathBuf,
    due_ms: u64,
    evictor: Evictor,
    /// The snapshot that was opened for the last eviction, and its disk.
    stored: Option<(SnapshotId, Arc<dyn BlockSource>)>,
}

impl Evicting {
    pub(in crate::service::vm) fn new(repairer: Repairer, directory: PathBuf) -> Self {
        Self { repairer, directory, due_ms: 0, evictor: Evictor::default(), stored: None }
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }
}

/// The space of a directory's file system, if that reports any.
pub(super) fn space_of(directory: &Path) -> Option<Space> {
    let found = rustix::fs::statvfs(directory).ok().filter(|found| found.f_blocks > 0)?;
    Some(Space {
        total_bytes: found.f_blocks.saturating_mul(found.f_frsize),
        free_bytes: found.f_bavail.saturating_mul(found.f_frsize),
    })
}

impl Running {
    /// Evicts the bulk data of the last snapshot, and other blocks of the disk if its file system is short of space.
    pub(in crate::service::vm) fn evict_if_due(&mut self) {
        let now_ms = self.clock.now_ms();
        // In these states, the disk differs from the parent by more than the unsaved changes.
        if self.is_saving() || self.revert.is_some() {
            return;
        }
        let Some(parent) = self.parent else { return };
        let Some(mut evicting) = self.settings.evicting.take() else { return };
        let mut outcome = self.evict_bulk(&mut evicting, parent);
        if outcome.is_ok() && now_ms >= evicting.due_ms {
            evicting.due_ms = now_ms + LOOK_INTERVAL_MS;
            outcome = self.evict(&mut evicting, parent, now_ms);
        }
        if let Err(error) = outcome {
            let error = error_chain(&*error);
            tracing::warn!(service = %self.settings.service, error, "cannot free the space of the disk's cache");
            evicting.due_ms = now_ms + RETRY_MS;
        }
        self.settings.evicting = Some(evicting);
    }

    /// Opens the disk of the parent, if the VM needs nothing else.
    fn stored_disk(
        &mut self,
        evicting: &mut Evicting,
        parent: SnapshotId,
    ) -> Result<Option<Arc<dyn BlockSource>>, Failure> {
        if evicting.stored.as_ref().is_none_or(|(snapshot, _)| *snapshot != parent) {
            let base = self.settings.store.manifest(parent)?.0.base();
            let backing = self
                .backing
                .get_or_insert_with(|| Backing::new(evicting.repairer.clone(), parent, base, None));
            evicting.stored = backing.newest_disk(parent, base.unwrap_or(parent))?.map(|disk| (parent, disk));
        }
        Ok(evicting.stored.as_ref().map(|(_, disk)| disk.clone()))
    }

    /// Spares the disk a second copy of bulk data, once other nodes have stored that too.
    fn evict_bulk(&mut self, evicting: &mut Evicting, parent: SnapshotId) -> Result<(), Failure> {
        if !self.vm.has_stored_bulk() {
            return Ok(());
        }
        let store = &self.settings.store;
        let is_durable = store.is_durable(parent);
        // Until it is folded, no other eviction can free its space.
        if !is_durable && !space_of(&evicting.directory).is_some_and(Space::is_short) {
            return Ok(());
        }
        // Without that capability, a damaged chunk that only the store has would stop the service.
        let is_safe = is_durable
            && store.capabilities().has(Capability::LostChunks)
            && store.packs_absent(parent, 1).is_ok_and(|absent| absent.is_empty());
        let stored = if is_safe { self.stored_disk(evicting, parent) } else { Ok(None) };
        self.vm.fold_bulk(stored.as_ref().ok().cloned().flatten())?;
        stored.map(drop)
    }

    fn evict(&mut self, evicting: &mut Evicting, parent: SnapshotId, now_ms: u64) -> Result<(), Failure> {
        let Some(space) = space_of(&evicting.directory) else { return Ok(()) };
        let Some(bytes) = evicting.evictor.bytes_to_evict(now_ms, space, self.vm.cached_disk_bytes()) else {
            return Ok(());
        };
        if !self.settings.store.packs_absent(parent, 1)?.is_empty() || !self.is_trusted(parent)? {
            return Ok(());
        }
        let Some(stored) = self.stored_disk(evicting, parent)? else { return Ok(()) };
        let changes = self.recording.read(|recorder| recorder.overlay.changes()).unwrap_or_default();
        let disk = changes.regions.iter().find(|(name, _)| name.as_str() == REGION_DISK);
        let unsaved = disk.map_or_else(Vec::new, |(_, region)| region.ranges());
        let evicted_bytes = self.vm.evict_disk(stored, &unsaved, bytes)?;
        evicting.evictor.evicted(now_ms, evicted_bytes);
        Ok(())
    }
}
