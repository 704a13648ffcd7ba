//! A cache of the decoded data that other chunks depend on. What is referenced once tends to be referenced again.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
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

/// A pack, and the number of a block in it.
pub(crate) type BlockKey = (PackId, u32);

/// Blocks that a sequential read has decoded early, because a delta's block needs the references of all its chunks.
#[derive(Debug, Default)]
struct Ahead {
    /// Oldest first, each with the number of its offer.
    blocks: VecDeque<(BlockKey, Arc<Vec<u8>>, usize)>,
    bytes: usize,
    offers: usize,
}

/// Decoded blocks and chunks, with a limit in bytes.
#[derive(Debug)]
pub(crate) struct BlockCache {
    blocks: Cache<Key, Arc<Vec<u8>>, Bytes>,
    ahead: Option<Mutex<Ahead>>,
    /// The start of the current period of measurement, and the chunks that pushes have stored in it.
    load: Mutex<Option<(Instant, u64)>>,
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

    /// Creates a cache for reading all positions in order.
    pub(crate) fn sequential() -> Self {
        Self { ahead: Some(Mutex::default()), ..Self::default() }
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
        Self { blocks, ahead: None, load: Mutex::default() }
    }

    pub(crate) fn get(&self, pack: PackId, what: Cached) -> Option<Arc<Vec<u8>>> {
        self.blocks.get(&(pack, what))
    }

    pub(crate) fn put(&self, pack: PackId, what: Cached, bytes: Arc<Vec<u8>>) {
        self.blocks.insert((pack, what), bytes);
    }

    /// Counts the chunks of a push. The store's cache is larger while many change, because each needs its reference.
    pub(crate) fn follow_load(&self, chunks: u64, now: Instant) {
        let mut load = self.load.lock();
        let (since, count) = load.get_or_insert((now, 0));
        *count += chunks;
        let elapsed = now.duration_since(*since);
        let is_busy = *count >= limits::BUSY_CHUNKS_PER_SECOND * elapsed.max(limits::LOAD_PERIOD).as_secs();
        let is_over = elapsed >= limits::LOAD_PERIOD;
        if is_over {
            *load = Some((now, 0));
        }
        let bytes = if is_busy { limits::BUSY_CACHE_BYTES } else { limits::RESIDENT_CACHE_BYTES };
        if (is_busy || is_over) && self.blocks.capacity() != bytes {
            if !is_busy {
                // What was hot under load is not needed any more.
                self.blocks.clear();
            }
            self.blocks.set_capacity(bytes);
        }
    }

    /// Ends a period of measurement that no push has ended for long, so that an idle node frees the cache.
    pub(crate) fn shrink_if_idle(&self, now: Instant) {
        let load = *self.load.lock();
        if load.is_some_and(|(since, _)| now >= since + limits::LOAD_PERIOD_MAX) {
            self.follow_load(0, now);
            self.blocks.clear();
        }
    }

    /// Offers a block that a sequential read has yet to reach, and returns whether it is kept.
    pub(crate) fn keep_ahead(&self, key: BlockKey, block: &Arc<Vec<u8>>) -> bool {
        let Some(mut ahead) = self.ahead.as_ref().map(Mutex::lock) else { return false };
        ahead.offers += 1;
        while ahead.bytes + block.capacity() > limits::AHEAD_BYTES_MAX {
            // The oldest is needed soonest, unless it is so old that the read must have passed it.
            let passed = ahead.offers.saturating_sub(2 * ahead.blocks.len());
            if ahead.blocks.front().is_none_or(|(.., offer)| *offer >= passed) {
                return false;
            }
            ahead.bytes -= ahead.blocks.pop_front().map_or(0, |(_, block, _)| block.capacity());
        }
        let offer = ahead.offers;
        ahead.bytes += block.capacity();
        ahead.blocks.push_back((key, block.clone(), offer));
        true
    }

    /// Returns a block that was decoded early. It is removed if the read has reached it.
    pub(crate) fn ahead(&self, key: BlockKey, is_reached: bool) -> Option<Arc<Vec<u8>>> {
        let mut ahead = self.ahead.as_ref()?.lock();
        let found = ahead.blocks.iter().position(|(other, ..)| *other == key)?;
        let block = ahead.blocks[found].1.clone();
        if is_reached {
            ahead.blocks.remove(found);
            ahead.bytes -= block.capacity();
        }
        Some(block)
    }

    /// Empties the cache, because one of its blocks may be corrupt.
    pub(crate) fn clear(&self) {
        self.blocks.clear();
        self.ahead.iter().for_each(|ahead| *ahead.lock() = Ahead::default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_resident_cache_grows_under_load_and_shrinks_afterwards() {
        let (cache, start) = (BlockCache::resident(), Instant::now());
        let (block, pack) = (Arc::new(vec![0; 1 << 16]), PackId::from_bytes([1; 32]));
        let is_large = |seconds, chunks| {
            (0..1_000).for_each(|number| cache.put(pack, Cached::Block(number), block.clone()));
            cache.follow_load(chunks, start + std::time::Duration::from_secs(seconds));
            cache.blocks.weight() > limits::RESIDENT_CACHE_BYTES
        };
        let pushes = [(0, 1_000), (1, 1_000), (10, 1_000), (11, 50), (21, 50), (81, 2_000), (82, 50)];
        let sizes = pushes.map(|(seconds, chunks)| is_large(seconds, chunks));
        assert_eq!(sizes, [false, false, true, true, false, false, false]);
        is_large(91, 9_000);
        for (seconds, bytes) in [(121, limits::BUSY_CACHE_BYTES), (152, limits::RESIDENT_CACHE_BYTES)] {
            cache.shrink_if_idle(start + std::time::Duration::from_secs(seconds));
            assert_eq!(cache.blocks.capacity(), bytes);
        }
    }

    #[test]
    fn the_resident_cache_is_emptied_when_nothing_is_pushed_for_long() {
        let cache = BlockCache::resident();
        let start = Instant::now();
        cache.follow_load(1, start);
        cache.put(PackId::from_bytes([1; 32]), Cached::Block(0), Arc::new(vec![0; 100]));
        cache.shrink_if_idle(start + limits::LOAD_PERIOD);
        assert_eq!(cache.blocks.len(), 1);
        cache.shrink_if_idle(start + limits::LOAD_PERIOD_MAX);
        assert_eq!(cache.blocks.len(), 0);
    }

    #[test]
    fn blocks_ahead_are_bounded_and_only_long_passed_ones_make_room() {
        let (cache, pack) = (BlockCache::sequential(), PackId::from_bytes([1; 32]));
        let block = Arc::new(vec![0; limits::AHEAD_BYTES_MAX / 4]);
        let kept: Vec<u32> = (0..10).filter(|number| cache.keep_ahead((pack, *number), &block)).collect();
        assert_eq!(kept, [0, 1, 2, 3, 9]);
        let has = |number, is_reached| cache.ahead((pack, number), is_reached).is_some();
        assert_eq!([has(0, false), has(1, false), has(1, true), has(1, true)], [false, true, true, false]);
        assert!(!BlockCache::default().keep_ahead((pack, 0), &block));
    }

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
