//! A cache of decoded blocks that other chunks depend on. A block that is referenced once tends to be referenced
//! again.

use std::sync::Arc;

use quick_cache::sync::Cache;
use quick_cache::{OptionsBuilder, Weighter};
use sustain_proto::PackId;

use crate::limits;

type Key = (PackId, u32);

#[derive(Debug, Clone)]
struct Bytes;

impl Weighter<Key, Arc<Vec<u8>>> for Bytes {
    fn weight(&self, _: &Key, block: &Arc<Vec<u8>>) -> u64 {
        // An empty block still occupies a table entry.
        block.len() as u64 + 64
    }
}

/// Decoded blocks, keyed by pack and block number, with a limit in bytes.
#[derive(Debug)]
pub(crate) struct BlockCache {
    blocks: Cache<Key, Arc<Vec<u8>>, Bytes>,
}

impl Default for BlockCache {
    fn default() -> Self {
        Self { blocks: Cache::with_weighter(limits::BLOCK_CACHE_ITEMS, limits::BLOCK_CACHE_BYTES, Bytes) }
    }
}

impl BlockCache {
    /// Creates a cache for one push with this many worker threads.
    pub(crate) fn of_push(workers: u64) -> Self {
        let bytes = (workers * limits::PUSH_CACHE_BYTES).min(limits::BLOCK_CACHE_BYTES);
        // By default the cache is split into shards of a few dozen blocks, but a shard must fit a block many times
        // over.
        let items = bytes as usize / limits::PUSH_CACHE_BYTES as usize * limits::PUSH_CACHE_ITEMS;
        let mut options = OptionsBuilder::new();
        options.shards(1).estimated_items_capacity(items).weight_capacity(bytes).hot_allocation(0.1);
        let blocks = match options.build() {
            Ok(options) => Cache::with_options(options, Bytes, Default::default(), Default::default()),
            Err(_) => Cache::with_weighter(items, bytes, Bytes),
        };
        Self { blocks }
    }

    pub(crate) fn get(&self, pack: PackId, block: u32) -> Option<Arc<Vec<u8>>> {
        self.blocks.get(&(pack, block))
    }

    pub(crate) fn put(&self, pack: PackId, block: u32, bytes: Arc<Vec<u8>>) {
        self.blocks.insert((pack, block), bytes);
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
            cache.put(pack, block, Arc::new(vec![0; 1 << 20]));
        }
        assert!(cache.blocks.weight() <= limits::BLOCK_CACHE_BYTES);
        assert!(cache.blocks.weight() > limits::BLOCK_CACHE_BYTES / 2);
        cache.clear();
        assert!(cache.get(pack, 0).is_none());
    }
}
