//! A cache of decrypted pack directories.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::PackId;

use crate::format::directory::PackDirectory;
use crate::limits;

#[derive(Debug)]
struct Entry {
    directory: Arc<PackDirectory>,
    /// The records that it counts for.
    weight: usize,
    used: u64,
}

#[derive(Debug, Default)]
struct Cached {
    directories: BTreeMap<PackId, Entry>,
    records: usize,
    clock: u64,
}

impl Cached {
    /// Counts a use, and occasionally evicts the directories that have not been used for long.
    fn tick(&mut self) -> u64 {
        self.clock += 1;
        if self.clock.is_multiple_of(limits::DIRECTORY_IDLE_USES) {
            self.directories.retain(|_, entry| entry.used + limits::DIRECTORY_IDLE_USES >= self.clock);
            self.records = self.directories.values().map(|entry| entry.weight).sum();
        }
        self.clock
    }

    fn remove(&mut self, id: &PackId) {
        self.records -= self.directories.remove(id).map_or(0, |entry| entry.weight);
    }
}

/// The most recently used pack directories.
#[derive(Debug, Default)]
pub(crate) struct DirectoryCache {
    cached: Mutex<Cached>,
}

impl DirectoryCache {
    pub(crate) fn get(&self, id: &PackId) -> Option<Arc<PackDirectory>> {
        let mut cached = self.cached.lock();
        let clock = cached.tick();
        let entry = cached.directories.get_mut(id)?;
        entry.used = clock;
        Some(entry.directory.clone())
    }

    /// Caches a directory, and evicts the least recently used ones if the cache is full.
    pub(crate) fn put(&self, id: PackId, directory: Arc<PackDirectory>) {
        let factor = if directory.is_all_self_contained() { limits::DIRECTORY_PASSING_FACTOR } else { 1 };
        self.insert(id, directory, factor);
    }

    /// Like [`put`](Self::put), for a directory that every load of a snapshot needs.
    pub(crate) fn put_indexed(&self, id: PackId, directory: Arc<PackDirectory>) {
        self.insert(id, directory, 1);
    }

    fn insert(&self, id: PackId, directory: Arc<PackDirectory>, factor: usize) {
        let records = directory.records().max(directory.memory_bytes() / limits::DIRECTORY_RECORD_BYTES);
        // The overhead bounds the number of directories too.
        let weight = factor * (records + limits::DIRECTORY_OVERHEAD_RECORDS);
        let mut cached = self.cached.lock();
        let used = cached.tick();
        cached.remove(&id);
        cached.directories.insert(id, Entry { directory, weight, used });
        cached.records += weight;
        while cached.records > limits::DIRECTORY_CACHE_RECORDS_MAX {
            let oldest = cached.directories.iter().min_by_key(|(_, entry)| entry.used);
            let Some(oldest) = oldest.map(|(id, _)| *id) else { break };
            cached.remove(&oldest);
        }
    }

    /// Evicts the directory of a removed pack.
    pub(crate) fn forget(&self, id: &PackId) {
        self.cached.lock().remove(id);
    }
}
