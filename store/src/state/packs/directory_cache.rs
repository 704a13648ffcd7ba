//! A cache of decrypted pack directories.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::PackId;

use crate::format::directory::PackDirectory;
use crate::limits;

#[derive(Debug, Default)]
struct Cached {
    directories: BTreeMap<PackId, (Arc<PackDirectory>, u64)>,
    records: usize,
    clock: u64,
}

/// The most recently used pack directories.
#[derive(Debug, Default)]
pub(crate) struct DirectoryCache {
    cached: Mutex<Cached>,
}

/// A directory counts as at least some records, which bounds the number of directories too.
fn weight(directory: &PackDirectory) -> usize {
    directory.records() + limits::DIRECTORY_OVERHEAD_RECORDS
}

impl DirectoryCache {
    pub(crate) fn get(&self, id: &PackId) -> Option<Arc<PackDirectory>> {
        let mut cached = self.cached.lock();
        cached.clock += 1;
        let clock = cached.clock;
        let (directory, used) = cached.directories.get_mut(id)?;
        *used = clock;
        Some(directory.clone())
    }

    /// Caches a directory, and evicts the least recently used ones if the cache is full.
    pub(crate) fn put(&self, id: PackId, directory: Arc<PackDirectory>) {
        let mut cached = self.cached.lock();
        cached.clock += 1;
        let clock = cached.clock;
        cached.records += weight(&directory);
        if let Some((old, _)) = cached.directories.insert(id, (directory, clock)) {
            cached.records -= weight(&old);
        }
        while cached.records > limits::DIRECTORY_CACHE_RECORDS_MAX {
            let oldest = cached.directories.iter().min_by_key(|(_, (_, used))| *used).map(|(id, _)| *id);
            let Some((old, _)) = oldest.and_then(|id| cached.directories.remove(&id)) else {
                break;
            };
            cached.records -= weight(&old);
        }
    }

    /// Evicts the directory of a removed pack.
    pub(crate) fn forget(&self, id: &PackId) {
        let mut cached = self.cached.lock();
        if let Some((old, _)) = cached.directories.remove(id) {
            cached.records -= weight(&old);
        }
    }
}
