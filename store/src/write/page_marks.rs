//! Hashes of the pages of stored chunks. When a chunk changes, they tell a push which pages it need not store again.
//!
//! Reading the old chunk would give the same answer, but each of its pages may be in a different block with its own
//! dictionary. At one snapshot per second, those reads dominate the time. A chunk
//! without marks, as after opening the store, is still read.

use std::sync::Arc;

use parking_lot::Mutex;
use quick_cache::sync::Cache;
use sustain_proto::ChunkId;

use super::page_owners::PageOwners;
use crate::format::pages::PAGES_MAX;
use crate::format::service_key::ServiceKey;
use crate::format::truncated;
use crate::limits::MARKED_CHUNKS_MAX;

/// A page's truncated hash under the service's key. Two pages collide with probability 2^-128, and a collision cannot
/// be constructed without the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct PageMark([u8; 16]);

impl PageMark {
    pub(crate) fn of(key: &ServiceKey, page: &[u8]) -> Self {
        Self(truncated(key.chunk_id(page).as_bytes()))
    }
}

/// The marks of a chunk's pages. Pages that are zero or equal to the base's are not stored and have no mark.
pub(crate) type PageMarks = [Option<PageMark>; PAGES_MAX];

/// The marks of the most recently stored chunks.
#[derive(Debug)]
pub(crate) struct MarkCache {
    pub(crate) chunks: Cache<ChunkId, Arc<PageMarks>>,
    pub(crate) owners: Mutex<PageOwners>,
}

impl MarkCache {
    pub(crate) fn new() -> Self {
        Self { chunks: Cache::new(MARKED_CHUNKS_MAX), owners: Mutex::default() }
    }
}
