//! Logic: a size-bounded LRU cache of decoded chunks.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use sustain_proto::ChunkId;

/// Keyed by chunk id, so a chunk that several snapshots share is cached once.
#[derive(Debug)]
pub(crate) struct ChunkCache {
    chunks: HashMap<ChunkId, Cached>,
    /// Chunk ids by time of last use.
    order: BTreeMap<u64, ChunkId>,
    bytes: usize,
    bytes_max: usize,
    uses: u64,
}

#[derive(Debug)]
struct Cached {
    plain: Arc<[u8]>,
    used: u64,
}

impl ChunkCache {
    /// Creates an empty cache.
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { chunks: HashMap::new(), order: BTreeMap::new(), bytes: 0, bytes_max, uses: 0 }
    }

    /// Returns a cached chunk and marks it as recently used.
    pub(crate) fn get(&mut self, id: &ChunkId) -> Option<Arc<[u8]>> {
        let cached = self.chunks.get_mut(id)?;
        self.uses += 1;
        self.order.remove(&cached.used);
        self.order.insert(self.uses, *id);
        cached.used = self.uses;
        Some(cached.plain.clone())
    }

    /// Whether the chunk is cached; does not count as a use.
    pub(crate) fn has(&self, id: &ChunkId) -> bool {
        self.chunks.contains_key(id)
    }

    /// Inserts a chunk, evicting the least recently used ones to make space.
    pub(crate) fn put(&mut self, id: ChunkId, plain: Arc<[u8]>) {
        if plain.len() > self.bytes_max || self.get(&id).is_some() {
            return;
        }
        while self.bytes + plain.len() > self.bytes_max {
            let Some((_, oldest)) = self.order.pop_first() else { break };
            if let Some(evicted) = self.chunks.remove(&oldest) {
                self.bytes -= evicted.plain.len();
            }
        }
        self.uses += 1;
        self.bytes += plain.len();
        self.order.insert(self.uses, id);
        self.chunks.insert(id, Cached { plain, used: self.uses });
    }

    /// The total size of the cached chunks.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn id(number: u8) -> ChunkId {
        ChunkId::from_bytes([number; 32])
    }

    #[test]
    fn evicts_least_recently_used() {
        let mut cache = ChunkCache::new(3);
        for number in 0..3 {
            cache.put(id(number), vec![number].into());
        }
        assert_eq!(cache.get(&id(0)).as_deref(), Some(&[0][..]));
        cache.put(id(3), vec![3].into());
        assert_eq!([0, 1, 2, 3].map(|number| cache.has(&id(number))), [true, false, true, true]);
    }

    proptest! {
        #[test]
        fn respects_size_limit_and_returns_correct_chunks(
            uses in proptest::collection::vec((0_u8..20, 0_usize..40, any::<bool>()), 0..200),
        ) {
            let mut cache = ChunkCache::new(100);
            for (number, bytes, put) in uses {
                if put {
                    cache.put(id(number), vec![number; bytes].into());
                } else if let Some(plain) = cache.get(&id(number)) {
                    prop_assert!(plain.iter().all(|byte| *byte == number));
                }
                prop_assert!(cache.bytes() <= 100);
                prop_assert_eq!(cache.bytes(), cache.chunks.values().map(|kept| kept.plain.len()).sum::<usize>());
                prop_assert_eq!(cache.order.len(), cache.chunks.len());
            }
        }
    }
}
