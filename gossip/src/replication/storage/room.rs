//! Stops downloads before they use up the space that catalogs, deletions and a rebase need.

use std::collections::BTreeMap;

use sustain_proto::PackId;

use super::{ReplicaStore, ReplicaStoreError};
use crate::replication::logic::{Catalog, Entry};

impl ReplicaStore {
    /// Fails unless this many bytes may be downloaded, of this pack or of any.
    pub(crate) fn check_room(&self, bytes: u64, pack: Option<PackId>) -> Result<(), ReplicaStoreError> {
        match self.store.disk().free_bytes(self.store.path()) {
            Some(free_bytes) if !self.has_room(free_bytes, bytes, pack) => {
                Err(ReplicaStoreError::NoRoom { free_bytes })
            }
            _ => Ok(()),
        }
    }

    /// Half of the reserve stays free, except for the downloads that let this node drop snapshots: all of them if what
    /// the catalogs list will fit in the end, and otherwise those of a small new base. Until that is durable, the
    /// primary lists the snapshot from before a deletion, which may be what does not fit.
    pub(super) fn has_room(&self, free_bytes: u64, bytes: u64, pack: Option<PackId>) -> bool {
        let reserve_bytes = self.store.reserve_bytes();
        let left_bytes = free_bytes.saturating_sub(bytes);
        if left_bytes >= reserve_bytes / 2 {
            return true;
        }
        if left_bytes < reserve_bytes / 16 {
            return false;
        }
        let known = self.known();
        let listed_bytes: u64 = self.sizes(known.catalogs().flat_map(|it| &it.entries)).values().sum();
        if listed_bytes + reserve_bytes / 8 <= free_bytes + self.store.packs_bytes() {
            return true;
        }
        let Some(pack) = pack else { return false };
        known.catalogs().any(|catalog| {
            let missing = self.missing_of_newest_base(catalog);
            missing.contains_key(&pack) && missing.values().sum::<u64>() <= reserve_bytes / 4
        })
    }

    fn missing_of_newest_base(&self, catalog: &Catalog) -> BTreeMap<PackId, u64> {
        let bases = catalog.entries.iter().filter(|entry| entry.base.is_none());
        let mut sizes = self.sizes(bases.max_by_key(|entry| (entry.held(), entry.added)).into_iter());
        sizes.retain(|id, _| !self.store.has_pack(id));
        sizes
    }

    /// The sizes of the packs that these entries list, as far as their lists have arrived.
    fn sizes<'a>(&self, entries: impl Iterator<Item = &'a Entry>) -> BTreeMap<PackId, u64> {
        let named: BTreeMap<_, _> =
            entries.flat_map(|it| it.packs.iter()).map(|it| (it.id, it.bytes)).collect();
        let mut sizes = named.clone();
        for list in named.keys() {
            sizes.extend(self.contents(list).iter().map(|pack| (pack.id, pack.bytes)));
        }
        sizes
    }
}
