//! Gives back the space of the disk's blocks in `run` that the newest stored snapshot has, while space is short.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use sustain_base::error_chain;
use sustain_failover::cache::{Evictor, Space};
use sustain_proto::SnapshotId;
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
    /// Evicts blocks of the disk if its file system is short of space.
    pub(in crate::service::vm) fn evict_if_due(&mut self) {
        let now_ms = self.clock.now_ms();
        // In these states, the disk differs from the parent by more than the unsaved changes.
        if self.is_saving() || self.revert.is_some() {
            return;
        }
        let Some(mut evicting) = self.settings.evicting.take_if(|evicting| now_ms >= evicting.due_ms) else {
            return;
        };
        evicting.due_ms = now_ms + LOOK_INTERVAL_MS;
        if let Err(error) = self.evict(&mut evicting, now_ms) {
            let error = error_chain(&*error);
            tracing::warn!(service = %self.settings.service, error, "cannot free the space of the disk's cache");
            evicting.due_ms = now_ms + RETRY_MS;
        }
        self.settings.evicting = Some(evicting);
    }

    fn evict(&mut self, evicting: &mut Evicting, now_ms: u64) -> Result<(), Failure> {
        let Some(parent) = self.parent else { return Ok(()) };
        let Some(space) = space_of(&evicting.directory) else { return Ok(()) };
        let Some(bytes) = evicting.evictor.bytes_to_evict(now_ms, space, self.vm.cached_disk_bytes()) else {
            return Ok(());
        };
        if !self.settings.store.packs_absent(parent, 1)?.is_empty() || !self.is_trusted(parent)? {
            return Ok(());
        }
        let store = &self.settings.store;
        if evicting.stored.as_ref().is_none_or(|(snapshot, _)| *snapshot != parent) {
            let base = store.manifest(parent)?.0.base();
            let backing = self
                .backing
                .get_or_insert_with(|| Backing::new(evicting.repairer.clone(), parent, base, None));
            evicting.stored = backing.newest_disk(parent, base.unwrap_or(parent))?.map(|disk| (parent, disk));
        }
        let Some((_, stored)) = &evicting.stored else { return Ok(()) };
        let changes = self.recording.read(|recorder| recorder.overlay.changes()).unwrap_or_default();
        let disk = changes.regions.iter().find(|(name, _)| name.as_str() == REGION_DISK);
        let unsaved = disk.map_or_else(Vec::new, |(_, region)| region.ranges());
        let evicted_bytes = self.vm.evict_disk(stored.clone(), &unsaved, bytes)?;
        evicting.evictor.evicted(now_ms, evicted_bytes);
        Ok(())
    }
}
