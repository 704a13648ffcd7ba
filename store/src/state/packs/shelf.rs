//! A cache of a few large values, which their user takes out, updates and puts back.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use parking_lot::Mutex;

/// Values by key, with limits on their number and total weight. The least recently returned value goes first.
#[derive(Debug)]
pub(crate) struct Shelf<K, V> {
    items: Mutex<VecDeque<(K, V, usize)>>,
    /// From the number of values that stay whatever they weigh, to the greatest number.
    counts: RangeInclusive<usize>,
    weight_max: usize,
}

impl<K: PartialEq, V> Shelf<K, V> {
    pub(crate) fn new(counts: RangeInclusive<usize>, weight_max: usize) -> Self {
        Self { items: Mutex::default(), counts, weight_max }
    }

    pub(crate) fn take(&self, key: &K) -> Option<V> {
        let mut items = self.items.lock();
        let found = items.iter().position(|(other, ..)| other == key)?;
        items.remove(found).map(|(_, value, _)| value)
    }

    pub(crate) fn put(&self, key: K, value: V, weight: usize) {
        let mut items = self.items.lock();
        items.retain(|(other, ..)| *other != key);
        items.push_back((key, value, weight));
        let is_heavy = |items: &VecDeque<(K, V, usize)>| {
            items.iter().map(|item| item.2).sum::<usize>() > self.weight_max
        };
        while items.len() > *self.counts.end() || (items.len() > *self.counts.start() && is_heavy(&items)) {
            items.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_values_make_room_and_the_newest_always_stays() {
        let shelf = Shelf::new(1..=3, 10);
        (0..4).for_each(|key| shelf.put(key, key, 3));
        assert_eq!((shelf.take(&0), shelf.take(&1), shelf.take(&1)), (None, Some(1), None));
        shelf.put(4, 4, 5);
        assert_eq!((shelf.take(&2), shelf.take(&3)), (None, Some(3)));
        shelf.put(5, 5, 99);
        assert_eq!((shelf.take(&4), shelf.take(&5)), (None, Some(5)));
    }
}
