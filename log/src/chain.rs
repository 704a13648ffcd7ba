//! Logic: a log in memory, which is a restore point and the hash-chained entries after it.

use std::collections::VecDeque;

use crate::entry::{Entry, Hash, Point, Position, Voter};
use crate::limits::BATCH_BYTES;

/// A log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    /// All restore points, oldest first. The log begins at `start`, which is not among them.
    points: VecDeque<Point>,
    start: Point,
    entries: VecDeque<Entry>,
    /// The entries that change the voters, by index.
    changes: VecDeque<(u64, Vec<Voter>)>,
    bytes: usize,
    relief: usize,
}

impl Chain {
    /// A log without entries.
    #[must_use]
    pub const fn new(start: Point) -> Self {
        Self {
            points: VecDeque::new(),
            start,
            entries: VecDeque::new(),
            changes: VecDeque::new(),
            bytes: 0,
            relief: 0,
        }
    }

    /// The restore point at which it begins.
    #[must_use]
    pub const fn start(&self) -> &Point {
        &self.start
    }

    /// The entries after the start.
    pub fn entries(&self) -> impl DoubleEndedIterator<Item = &Entry> {
        self.entries.iter()
    }

    /// The position at which it ends.
    #[must_use]
    pub fn last(&self) -> Position {
        self.entries.back().map_or(self.start.position, Entry::position)
    }

    pub(crate) fn last_hash(&self) -> Hash {
        self.entries.back().map_or(self.start.hash, Entry::hash)
    }

    /// The voters at its end, whether or not that is committed.
    pub(crate) fn voters(&self) -> &[Voter] {
        self.changes.back().map_or(&self.start.voters, |(_, voters)| voters)
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The part of its size that does not count for a replica with a store.
    pub(crate) const fn relief(&self) -> usize {
        self.relief
    }

    /// The restore points, oldest first, beginning with the start.
    pub(crate) fn points(&self) -> impl DoubleEndedIterator<Item = &Point> {
        std::iter::once(&self.start).chain(&self.points)
    }

    /// The number of entries up to and including `index`; none if that precedes the start.
    fn count(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.start.position.index)?).ok()
    }

    pub(crate) fn hash_at(&self, index: u64) -> Option<Hash> {
        match self.count(index)?.checked_sub(1) {
            None => Some(self.start.hash),
            Some(at) => self.entries.get(at).map(Entry::hash),
        }
    }

    pub(crate) fn contains(&self, index: u64, hash: Hash) -> bool {
        self.hash_at(index) == Some(hash)
    }

    /// Whether the entry's predecessor is in this log.
    pub(crate) fn precedes(&self, entry: &Entry) -> bool {
        entry
            .position()
            .index
            .checked_sub(1)
            .is_some_and(|index| self.contains(index, entry.header().previous))
    }

    /// The next entries after `index` that fit into one message.
    pub(crate) fn batch_after(&self, index: u64) -> Vec<Entry> {
        let (from, mut bytes) = (self.count(index).unwrap_or(usize::MAX).min(self.entries.len()), 0);
        let fits = |entry: &&Entry| {
            bytes += entry.weight();
            bytes - entry.weight() < BATCH_BYTES
        };
        self.entries.range(from..).take_while(fits).cloned().collect()
    }

    /// All entries, in parts that each fit into one message.
    pub(crate) fn batches(&self) -> impl Iterator<Item = Vec<Entry>> {
        let mut index = self.start.position.index;
        std::iter::from_fn(move || {
            let entries = self.batch_after(index);
            index += entries.len() as u64;
            if entries.is_empty() { None } else { Some(entries) }
        })
    }

    /// Whether the log has the entries after one index up to another, and they weigh at most `bytes_max`.
    pub(crate) fn spans(&self, after: u64, until: u64, bytes_max: usize) -> bool {
        let Some(from) = self.count(after) else { return false };
        let mut bytes = 0;
        let mut entries = self.entries.iter().skip(from).take_while(|entry| entry.position().index <= until);
        entries.all(|entry| {
            bytes += entry.weight();
            bytes <= bytes_max
        })
    }

    /// The bookmark at an index, if the log has that index.
    pub(crate) fn bookmark(&self, index: u64) -> Option<Point> {
        let position = match self.count(index)?.checked_sub(1) {
            None => self.start.position,
            Some(at) => self.entries.get(at)?.position(),
        };
        let change = self.changes.iter().rfind(|(at, _)| *at <= index);
        let voters = change.map_or(&self.start.voters, |(_, voters)| voters);
        Some(Point::bookmark(position, self.hash_at(index)?, voters.clone()))
    }

    /// Adds an entry after its predecessor, and drops any others that followed that. Returns false if the predecessor
    /// is not in this log.
    pub fn put(&mut self, entry: Entry) -> bool {
        if !self.precedes(&entry) {
            return false;
        }
        let (header, index) = (entry.header(), entry.position().index);
        while let Some(dropped) = self.entries.back().filter(|last| last.position().index >= index) {
            self.bytes -= dropped.weight();
            self.relief -= dropped.relief();
            self.entries.pop_back();
        }
        self.points.retain(|point| point.position.index < index);
        self.changes.retain(|(at, _)| *at < index);
        if !header.voters.is_empty() {
            self.changes.push_back((index, header.voters.clone()));
        }
        if let Some(snapshot) = header.snapshot {
            let voters = self.voters().to_vec();
            self.points.push_back(Point { position: header.position, hash: entry.hash(), snapshot, voters });
        }
        self.bytes += entry.weight();
        self.relief += entry.relief();
        self.entries.push_back(entry);
        true
    }

    /// Makes the log begin at its restore point with this index, if it has one.
    pub(crate) fn compact(&mut self, index: u64) {
        if let Some(point) = self.points.iter().find(|point| point.position.index == index) {
            self.begin_at(point.clone());
        }
    }

    /// Makes the log begin at a bookmark with this index, if it has that index.
    pub(crate) fn compact_to_bookmark(&mut self, index: u64) {
        if let Some(bookmark) = self.bookmark(index) {
            self.begin_at(bookmark);
        }
    }

    /// Makes the log begin at a point, if that is in this log.
    pub(crate) fn compact_to(&mut self, point: &Point) {
        if self.contains(point.position.index, point.hash) {
            self.begin_at(point.clone());
        }
    }

    /// Drops everything up to a point of this log.
    fn begin_at(&mut self, start: Point) {
        let index = start.position.index;
        let count = self.count(index).unwrap_or(0);
        for dropped in self.entries.drain(..count) {
            self.bytes -= dropped.weight();
            self.relief -= dropped.relief();
        }
        self.changes.retain(|(at, _)| *at > index);
        self.points.retain(|point| point.position.index > index);
        self.start = start;
    }
}
