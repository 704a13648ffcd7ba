//! A cache of recently requested group lists. Computing a list requires reading the whole piece.

use std::hash::Hash;
use std::sync::Arc;

use quick_cache::Weighter;
use quick_cache::sync::Cache;
use sustain_proto::GroupValue;

use crate::limits;

pub(crate) type GroupValues = Arc<Vec<GroupValue>>;

/// Group lists by key, with at most [`limits::GROUPS_KEPT_MAX`] groups in total.
pub(crate) type ListCache<K> = Cache<K, GroupValues, Groups>;

#[derive(Debug, Clone)]
pub(crate) struct Groups;

impl<K> Weighter<K, GroupValues> for Groups {
    /// An empty list also counts towards the limit.
    fn weight(&self, _: &K, values: &GroupValues) -> u64 {
        values.len().max(1) as u64
    }
}

pub(crate) fn list_cache<K: Eq + Hash>() -> ListCache<K> {
    // The cache splits its capacity into shards, unless it expects few items. A large list must fit into a shard.
    Cache::with_weighter(32, limits::GROUPS_KEPT_MAX as u64, Groups)
}
