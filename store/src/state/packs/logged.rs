//! Chunks that a voter has replayed from a checkpoint log. They spare it the download of their packs, and the decoding
//! of a changed chunk, which can involve dozens of blocks.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use sustain_proto::ChunkId;

use crate::format::service_key::ServiceKey;

type ById = HashMap<ChunkId, Arc<Vec<u8>>>;

/// Keeps replayed chunks available to the store until it is dropped.
pub struct LoggedChunks {
    _chunks: Arc<ById>,
}

/// All replayed chunks that are available.
#[derive(Default)]
pub(crate) struct Logged(Mutex<Vec<Weak<ById>>>);

impl fmt::Debug for Logged {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Logged").finish_non_exhaustive()
    }
}

impl Logged {
    pub(crate) fn add(&self, key: &ServiceKey, chunks: Vec<Arc<Vec<u8>>>) -> LoggedChunks {
        let chunks =
            Arc::new(chunks.into_iter().map(|chunk| (key.chunk_id(&chunk), chunk)).collect::<ById>());
        let mut all = self.0.lock();
        all.retain(|chunks| chunks.strong_count() > 0);
        all.push(Arc::downgrade(&chunks));
        LoggedChunks { _chunks: chunks }
    }

    pub(crate) fn get(&self, id: &ChunkId) -> Option<Arc<Vec<u8>>> {
        self.0.lock().iter().rev().find_map(|chunks| chunks.upgrade()?.get(id).cloned())
    }
}
