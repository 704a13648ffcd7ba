//! Stops downloads before they use up the space that catalogs, deletions and a rebase need.

use std::collections::BTreeMap;

use super::{ReplicaStore, ReplicaStoreError};

impl ReplicaStore {
    /// Fails unless this many bytes may be downloaded. Half of the reserve stays free, unless all that the catalogs
    /// list will fit in the end: only those downloads let this node drop the snapshots that they replace.
    pub(crate) fn check_room(&self, bytes: u64) -> Result<(), ReplicaStoreError> {
        let Some(free_bytes) = self.store.disk().free_bytes(self.store.path()) else { return Ok(()) };
        let reserve_bytes = self.store.reserve_bytes();
        let left_bytes = free_bytes.saturating_sub(bytes);
        if left_bytes >= reserve_bytes / 2 {
            return Ok(());
        }
        let capacity_bytes = free_bytes + self.store.packs_bytes();
        if left_bytes >= reserve_bytes / 16 && self.listed_bytes() + reserve_bytes / 8 <= capacity_bytes {
            return Ok(());
        }
        Err(ReplicaStoreError::NoRoom { free_bytes })
    }

    /// The size of all packs that the catalogs list, as far as their lists have arrived.
    fn listed_bytes(&self) -> u64 {
        let known = self.known();
        let entries = known.catalogs().flat_map(|catalog| &catalog.entries);
        let named: BTreeMap<_, _> =
            entries.flat_map(|it| it.packs.iter()).map(|it| (it.id, it.bytes)).collect();
        let mut sizes = named.clone();
        for list in named.keys() {
            sizes.extend(self.contents(list).iter().map(|pack| (pack.id, pack.bytes)));
        }
        sizes.values().sum()
    }
}
