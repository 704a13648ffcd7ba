//! Logic: queues of connections and of bytes.

use std::collections::{BTreeSet, VecDeque};

/// The capacity that a buffer keeps however little it holds.
const IDLE_BYTES: usize = 2 << 10;

/// A first-in, first-out queue that holds each key at most once.
#[derive(Debug, Default)]
pub(crate) struct Queue<K> {
    order: VecDeque<K>,
    members: BTreeSet<K>,
}

impl<K: Ord + Copy> Queue<K> {
    pub(crate) fn push(&mut self, key: K) {
        if self.members.insert(key) {
            self.order.push_back(key);
        }
    }

    pub(crate) fn pop(&mut self) -> Option<K> {
        self.order.pop_front().inspect(|key| _ = self.members.remove(key))
    }

    pub(crate) fn len(&self) -> usize {
        self.order.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }
}

/// A range of a byte stream.
#[derive(Debug, Default)]
pub(crate) struct Buffer {
    start: u64,
    bytes: VecDeque<u8>,
}

impl Buffer {
    pub(crate) const fn at(start: u64) -> Self {
        Self { start, bytes: VecDeque::new() }
    }

    pub(crate) const fn start(&self) -> u64 {
        self.start
    }

    pub(crate) fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn append(&mut self, bytes: &[u8]) {
        self.bytes.extend(bytes);
    }

    /// Drops what precedes `offset`, which may lie beyond the end.
    pub(crate) fn discard(&mut self, offset: u64) {
        let count = offset.saturating_sub(self.start).min(self.bytes.len() as u64);
        self.bytes.drain(..count as usize);
        self.start = self.start.max(offset);
        if self.bytes.capacity() > IDLE_BYTES.max(4 * self.bytes.len()) {
            self.bytes.shrink_to(2 * self.bytes.len());
        }
    }

    /// The bytes from `from` on that are contiguous in memory, at most `count`. Empty outside of the range.
    pub(crate) fn piece(&self, from: u64, count: usize) -> &[u8] {
        let Some(at) = from.checked_sub(self.start).and_then(|at| usize::try_from(at).ok()) else {
            return &[];
        };
        let (first, second) = self.bytes.as_slices();
        let rest =
            if at < first.len() { &first[at..] } else { second.get(at - first.len()..).unwrap_or(&[]) };
        &rest[..rest.len().min(count)]
    }

    /// Extends the checksum of the stream up to the start of this range, up to `offset`.
    pub(crate) fn checksum(&self, before: u32, offset: u64) -> u32 {
        let count = offset.saturating_sub(self.start) as usize;
        let first = self.piece(self.start, count);
        checksum(checksum(before, first), self.piece(self.start + first.len() as u64, count - first.len()))
    }
}

/// Extends the CRC-32 of a stream.
pub(crate) fn checksum(before: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(before);
    hasher.update(bytes);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_that_is_nearly_empty_gives_its_memory_back() {
        let mut buffer = Buffer::at(0);
        buffer.append(&[1; 1 << 20]);
        buffer.discard(buffer.end() - 1);
        assert!(buffer.bytes.capacity() <= IDLE_BYTES);
    }
}
