//! What the pages of stored chunks are, for the push that finds one of them changed: it is told by their hashes which
//! ones it need not store again.
//!
//! The chunk itself would tell as well. But its pages may be stored with as many others, each in a block with a
//! dictionary of its own: reading them takes most of the time of a snapshot each second (docs/benchmarks.md). A chunk
//! without marks, as after an opening, is read all the same.

use std::fmt;
use std::sync::Arc;

use quick_cache::sync::Cache;
use sustain_proto::ChunkId;

use crate::format::pages::PAGES_MAX;
use crate::format::service_key::ServiceKey;
use crate::limits;

/// A page's hash under the service's key, as far as is needed: two pages have the same one by a chance of 1 in 2^128,
/// which nobody can help who does not have the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PageMark([u8; 16]);

impl PageMark {
    pub(crate) fn of(key: &ServiceKey, page: &[u8]) -> Self {
        let mut mark = [0; 16];
        mark.copy_from_slice(&key.chunk_id(page).as_bytes()[..16]);
        Self(mark)
    }
}

/// The marks of a chunk's pages, but for those that are stored nowhere: they are zero, or as in the base.
pub(crate) type PageMarks = [Option<PageMark>; PAGES_MAX];

/// The marks of the chunks that were stored last.
pub(crate) struct MarkCache(Cache<ChunkId, Arc<PageMarks>>);

impl Default for MarkCache {
    fn default() -> Self {
        Self(Cache::new(limits::MARKED_CHUNKS_MAX))
    }
}

impl fmt::Debug for MarkCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MarkCache").field("chunks", &self.0.len()).finish_non_exhaustive()
    }
}

impl MarkCache {
    pub(crate) fn get(&self, chunk: &ChunkId) -> Option<Arc<PageMarks>> {
        self.0.get(chunk)
    }

    pub(crate) fn put(&self, chunk: ChunkId, marks: PageMarks) {
        self.0.insert(chunk, Arc::new(marks));
    }
}
