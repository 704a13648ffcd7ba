//! A cache of recently requested group lists. Computing a list requires reading the whole piece.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::GroupValue;

use crate::limits;

pub(crate) type GroupValues = Arc<Vec<GroupValue>>;

/// Group lists by key. The oldest are evicted once the total exceeds [`limits::GROUPS_KEPT_MAX`] groups.
#[derive(Debug)]
pub(crate) struct ListCache<K> {
    entries: Mutex<Entries<K>>,
}

#[derive(Debug)]
struct Entries<K> {
    lists: BTreeMap<K, GroupValues>,
    /// The keys in insertion order.
    order: VecDeque<K>,
    groups: usize,
}

/// An empty list also counts towards the limit.
fn weight(values: &GroupValues) -> usize {
    values.len().max(1)
}

impl<K> Default for ListCache<K> {
    fn default() -> Self {
        Self { entries: Mutex::new(Entries { lists: BTreeMap::new(), order: VecDeque::new(), groups: 0 }) }
    }
}

impl<K: Copy + Ord> ListCache<K> {
    pub(crate) fn get(&self, key: &K) -> Option<GroupValues> {
        self.entries.lock().lists.get(key).cloned()
    }

    pub(crate) fn put(&self, key: K, values: GroupValues) {
        let mut entries = self.entries.lock();
        entries.groups += weight(&values);
        match entries.lists.insert(key, values) {
            Some(before) => entries.groups -= weight(&before),
            None => entries.order.push_back(key),
        }
        while entries.groups > limits::GROUPS_KEPT_MAX {
            let Some(oldest) = entries.order.pop_front() else { break };
            let gone = entries.lists.remove(&oldest);
            entries.groups -= gone.map_or(0, |gone| weight(&gone));
        }
    }

    /// Removes the list of a piece that no longer exists.
    pub(crate) fn forget(&self, key: &K) {
        let mut entries = self.entries.lock();
        if let Some(gone) = entries.lists.remove(key) {
            entries.groups -= weight(&gone);
            entries.order.retain(|other| other != key);
        }
    }
}
