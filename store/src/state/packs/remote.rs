//! Sources of the chunks of packs that are still on other nodes.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::{ChunkId, PackRef, ServiceName};

/// Fetches single chunks of absent packs for pushes and rebases.
pub trait RemoteChunks: Debug + Send + Sync {
    /// Returns the plaintext of a self-contained chunk, which the store verifies. The call may block.
    ///
    /// # Errors
    /// If no node supplies the chunk.
    fn fetch(&self, pack: PackRef, chunk: ChunkId) -> io::Result<Vec<u8>>;
}

/// The source of each service that has one.
#[derive(Debug, Default)]
pub(crate) struct Remotes(Mutex<BTreeMap<ServiceName, Arc<dyn RemoteChunks>>>);

impl Remotes {
    pub(crate) fn set(&self, service: &ServiceName, source: Option<Arc<dyn RemoteChunks>>) {
        let mut sources = self.0.lock();
        match source {
            Some(source) => sources.insert(service.clone(), source),
            None => sources.remove(service),
        };
    }

    pub(crate) fn get(&self, service: &ServiceName) -> Option<Arc<dyn RemoteChunks>> {
        self.0.lock().get(service).cloned()
    }
}
