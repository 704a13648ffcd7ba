//! Maps chunk ids to their ids under another key. Ids are keyed hashes, so re-encrypting a chunk also changes its id.

use std::collections::{BTreeSet, HashMap};

use parking_lot::Mutex;
use sustain_proto::{ChunkId, KeyId, Manifest, RegionIndex, SnapshotIndex};

use super::rebase::error::RebaseError;
use super::rewrite::check_cancelled;
use crate::error::Fault;
use crate::format::service_key::ServiceKey;
use crate::read::chunk_reader::{ChunkReader, Chunks};
use crate::read::loaded::LoadedSnapshot;
use crate::state::packs::PackStore;
use crate::state::packs::chunk_index::Place;
use crate::sys::progress::Progress;

/// The ids of chunks under one key, indexed by their ids under other keys.
#[derive(Debug)]
pub(crate) struct ChunkIdMap {
    key: ServiceKey,
    names: Mutex<HashMap<ChunkId, ChunkId>>,
}

impl ChunkIdMap {
    pub(crate) fn under(key: ServiceKey) -> Self {
        Self { key, names: Mutex::default() }
    }

    pub(crate) fn key(&self) -> &ServiceKey {
        &self.key
    }

    /// Whether this manifest's snapshot is encrypted under a different key.
    pub(crate) fn differ_from(&self, manifest: &Manifest) -> bool {
        manifest.key != self.key.id()
    }

    /// Returns a chunk's new id. `plain` must have been verified against the former id.
    pub(crate) fn name(&self, former: ChunkId, plain: &[u8]) -> ChunkId {
        if let Some(name) = self.names.lock().get(&former) {
            return *name;
        }
        // Hash outside the lock, so that other threads can look up ids.
        let name = self.key.chunk_id(plain);
        self.names.lock().insert(former, name);
        name
    }

    /// The new id of a chunk that has been mapped or is already under the new key.
    pub(crate) fn now(&self, chunk: ChunkId) -> ChunkId {
        self.names.lock().get(&chunk).copied().unwrap_or(chunk)
    }

    /// Returns a snapshot's index under the new key, reading any chunks that are not mapped yet.
    pub(crate) fn index(
        &self,
        pack_store: &PackStore,
        loaded: &LoadedSnapshot,
        progress: &dyn Progress,
    ) -> Result<SnapshotIndex, RebaseError> {
        let mut index = loaded.index();
        if !self.differ_from(&loaded.snapshot.manifest) {
            return Ok(index);
        }
        self.read_unknown(pack_store, loaded, progress)?;
        let names = self.names.lock();
        for chunks in index.regions.values_mut() {
            let renamed = chunks.chunks().map(|(position, former)| {
                let new = names.get(&former).ok_or_else(|| absent(loaded, former))?;
                Ok((position, Some(*new)))
            });
            *chunks = renamed.collect::<Result<RegionIndex, Fault>>()?;
        }
        drop(names);
        Ok(index)
    }

    /// Reads the unmapped chunks in pack order, so that the chunks of a block are read together.
    fn read_unknown(
        &self,
        pack_store: &PackStore,
        loaded: &LoadedSnapshot,
        progress: &dyn Progress,
    ) -> Result<(), RebaseError> {
        let mut unknown: BTreeSet<Place> = loaded.located.places(&loaded.chunk_index).collect();
        {
            let names = self.names.lock();
            unknown.retain(|place| !names.contains_key(&loaded.chunk_index.id_at(*place)));
        }
        let from = Chunks::new(pack_store, &loaded.chunk_index);
        let mut reader = ChunkReader::new()?;
        for place in unknown {
            check_cancelled(progress)?;
            let plain = reader.chunk(from, place)?;
            self.name(loaded.chunk_index.id_at(place), plain);
        }
        Ok(())
    }
}

/// The fault for a missing chunk, although loading the snapshot found it in the packs.
pub(crate) fn absent(loaded: &LoadedSnapshot, chunk: ChunkId) -> Fault {
    let reason = format!("no pack contains chunk {}", chunk.short());
    Fault::damaged(std::path::Path::new(&loaded.snapshot.id.to_string()), reason)
}

/// Updates a manifest to a new key. `index` is the snapshot's index under that key.
pub(crate) fn change_key(manifest: &mut Manifest, key: KeyId, index: &SnapshotIndex) {
    if manifest.key == key {
        return;
    }
    let identity = manifest.identity();
    manifest.key = key;
    manifest.content = index.content_hash(&manifest.regions);
    // Back under its original key, the content hash is the identity again.
    manifest.first_content = (manifest.content != identity).then_some(identity);
}
