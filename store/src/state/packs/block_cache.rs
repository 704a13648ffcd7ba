//! A cache of the decoded data that other chunks depend on. What is referenced once tends to be referenced again.

use std::sync::Arc;

use quick_cache::sync::Cache;
use quick_cache::{OptionsBuilder, Weighter};
use sustain_proto::{ChunkId, PackId};

use crate::limits;

/// What is cached of a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Cached {
    /// The block with this number, whose pages other chunks may share.
    Block(u32),
    /// A self-contained chunk that others refer to.
    Chunk(ChunkId),
}

type Key = (PackId, Cached);

#[derive(Debug, Clone)]
struct Bytes;

impl Weighter<Key, Arc<Vec<u8>>> for Bytes {
    fn weight(&self, _: &Key, block: &Arc<Vec<u8>>) -> u64 {
        // An empty block still occupies a table entry.
        block.len() as u64 + 64
    }
}

/// Decoded blocks and chunks, with a limit in bytes.
#[derive(Debug)]
pub(crate) struct BlockCache {
    blocks: Cache<Key, Arc<Vec<u8>>, Bytes>,
}

impl Default for BlockCache {
    fn default() -> Self {
        Self::of(limits::BLOCK_CACHE_BYTES, 0.5)
    }
}

impl BlockCache {
    /// Creates a cache for one push with this many worker threads.
    pub(crate) fn of_push(workers: u64) -> Self {
        Self::of((workers * limits::PUSH_CACHE_BYTES).min(limits::BLOCK_CACHE_BYTES), 0.1)
    }

    /// Creates the cache that lasts as long as the store is open.
    pub(crate) fn resident() -> Self {
        Self::of(limits::RESIDENT_CACHE_BYTES, 0.9)
    }

    /// `hot` is the share for data that has been used more than once.
    fn of(bytes: u64, hot: f64) -> Self {
        // By default the cache is split into shards of a few dozen blocks, but a shard must fit a block many times
        // over.
        let items = (bytes * limits::BLOCK_CACHE_ITEMS as u64 / limits::BLOCK_CACHE_BYTES) as usize;
        let mut options = OptionsBuilder::new();
        options.shards(1).estimated_items_capacity(items).weight_capacity(bytes).hot_allocation(hot);
        let blocks = match options.build() {
            Ok(options) => Cache::with_options(options, Bytes, Default::default(), Default::default()),
            Err(_) => Cache::with_weighter(items, bytes, Bytes),
        };
        Self { blocks }
    }

    pub(crate) fn get(&self, pack: PackId, what: Cached) -> Option<Arc<Vec<u8>>> {
        self.blocks.get(&(pack, what))
    }

    pub(crate) fn put(&self, pack: PackId, what: Cached, bytes: Arc<Vec<u8>>) {
        self.blocks.insert((pack, what), bytes);
    }

    /// Empties the cache, because one of its blocks may be corrupt.
    pub(crate) fn clear(&self) {
        self.blocks.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_is_bounded_in_bytes() {
        let cache = BlockCache::default();
        let pack = PackId::from_bytes([1; 32]);
        for block in 0..4 * (limits::BLOCK_CACHE_BYTES >> 20) as u32 {
            cache.put(pack, Cached::Block(block), Arc::new(vec![0; 1 << 20]));
        }
        assert!(cache.blocks.weight() <= limits::BLOCK_CACHE_BYTES);
        assert!(cache.blocks.weight() > limits::BLOCK_CACHE_BYTES / 2);
        cache.clear();
        assert!(cache.get(pack, Cached::Block(0)).is_none());
    }
}
