//! Access to packs that are still on other nodes: single chunks that were supplied or fetched, and packs that arrive.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::{ChunkId, PackId, PackRef, ServiceName};

use crate::error::{Fault, ReadError};
use crate::format::service_key::ServiceKey;
use crate::limits;
use crate::state::catalog::Catalog;

/// The data of absent packs that a snapshot has been given.
#[derive(Debug)]
pub(crate) struct Supplied {
    catalog: Arc<Catalog>,
    /// The service whose remote source fetches chunks. Without one, they must be supplied.
    fetcher: Option<ServiceName>,
    /// The last few chunks, most recently used last.
    chunks: Mutex<VecDeque<(ChunkId, Arc<Vec<u8>>)>>,
    /// The packs that have arrived and match the directories that were supplied for them.
    pub(crate) arrived: Mutex<BTreeSet<PackId>>,
}

impl Supplied {
    pub(crate) fn new(catalog: &Arc<Catalog>, fetcher: Option<ServiceName>) -> Arc<Self> {
        let (chunks, arrived) = (Mutex::default(), Mutex::default());
        Arc::new(Self { catalog: catalog.clone(), fetcher, chunks, arrived })
    }

    pub(crate) fn put(&self, chunk: ChunkId, plain: Arc<Vec<u8>>) {
        let mut chunks = self.chunks.lock();
        if touch(&mut chunks, &chunk).is_none() {
            insert_lru(&mut chunks, chunk, plain, limits::SUPPLIED_CHUNKS_MAX);
        }
    }

    pub(crate) fn get(&self, chunk: &ChunkId) -> Option<Arc<Vec<u8>>> {
        let mut chunks = self.chunks.lock();
        touch(&mut chunks, chunk).map(|found| chunks[found].1.clone())
    }

    /// Whether a pack's file is in place. A file gets its name only once it is verified.
    pub(crate) fn has_file(&self, pack: &PackRef) -> bool {
        let stamp = self.catalog.disk.stamp(&self.catalog.layout.pack(&pack.id));
        stamp.is_ok_and(|stamp| stamp.bytes == pack.bytes)
    }

    /// Returns a chunk of an absent pack if it was supplied or, given the key to verify it, can be fetched.
    pub(crate) fn obtain(
        &self,
        pack: PackRef,
        chunk: ChunkId,
        key: Option<&ServiceKey>,
    ) -> Result<Arc<Vec<u8>>, ReadError> {
        if let Some(plain) = self.get(&chunk) {
            return Ok(plain);
        }
        let source = self.fetcher.as_ref().and_then(|service| self.catalog.pack_store.remotes.get(service));
        let (source, key) = source.zip(key).ok_or(ReadError::Elsewhere { pack, chunk })?;
        let fetched = source.fetch(pack, chunk).and_then(|plain| match key.chunk_id(&plain) == chunk {
            true => Ok(Arc::new(plain)),
            false => Err(std::io::Error::other("the chunk does not match its id")),
        });
        let path = self.catalog.layout.pack(&pack.id);
        let plain = fetched.map_err(|source| Fault::Disk { doing: "fetch a chunk of", path, source })?;
        self.put(chunk, plain.clone());
        Ok(plain)
    }
}

/// Looks up a key and marks it as most recently used.
pub(super) fn touch<K: PartialEq, V>(cache: &mut VecDeque<(K, V)>, key: &K) -> Option<usize> {
    let found = cache.iter().position(|(other, _)| other == key)?;
    if let Some(used) = cache.remove(found) {
        cache.push_back(used);
    }
    Some(cache.len() - 1)
}

pub(super) fn insert_lru<K, V>(cache: &mut VecDeque<(K, V)>, key: K, value: V, most: usize) {
    if cache.len() >= most {
        cache.pop_front();
    }
    cache.push_back((key, value));
}
