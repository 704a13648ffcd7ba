//! Collects the evidence that an eviction needs: each pack of the snapshot is on another node, or was read back.

use std::collections::HashSet;

use sustain_proto::{PackId, PackRef, SnapshotId};

use super::{Running, known_snapshots};
use crate::service::commit::Failure;

/// The most that one call reads, because no snapshot is taken meanwhile.
const READ_BYTES_MAX: u64 = 64 << 20;

#[derive(Debug, Default)]
pub(super) struct ReadBack {
    /// The snapshot that was examined last, and its packs without evidence.
    snapshot: Option<SnapshotId>,
    pending: Vec<PackRef>,
    /// Its other packs.
    trusted: HashSet<PackId>,
}

impl Running {
    /// Returns whether a snapshot may become the only copy of the disk's blocks. Until then, each call reads some of
    /// its packs, and quarantines damaged ones.
    pub(super) fn is_trusted(&mut self, snapshot: SnapshotId) -> Result<bool, Failure> {
        if self.read_back.snapshot != Some(snapshot) {
            self.list_untrusted(snapshot)?;
        }
        let store = self.settings.store.clone();
        let mut read_bytes = 0;
        while let Some(pack) = self.read_back.pending.last().copied() {
            if read_bytes >= READ_BYTES_MAX
                || self.beside_checkpoints(|| store.set_aside_if_damaged(pack.id))??
            {
                return Ok(false);
            }
            read_bytes += pack.bytes;
            self.read_back.pending.pop();
            self.read_back.trusted.insert(pack.id);
        }
        Ok(true)
    }

    fn list_untrusted(&mut self, snapshot: SnapshotId) -> Result<(), Failure> {
        let store = &self.settings.store;
        let mut trusted = self.read_back.trusted.clone();
        let durable = known_snapshots(&self.settings).into_iter().rfind(|info| info.durable);
        if let Some(durable) = durable {
            trusted.extend(store.packs_needed(durable.id)?.iter().map(|pack| pack.id));
        }
        let packs = store.packs_needed(snapshot)?.into_iter();
        let (known, pending): (Vec<_>, Vec<_>) = packs.partition(|pack| trusted.contains(&pack.id));
        let trusted = known.iter().map(|pack| pack.id).collect();
        self.read_back = ReadBack { snapshot: Some(snapshot), pending, trusted };
        Ok(())
    }
}
