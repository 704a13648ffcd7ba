//! Logic: how many bytes of a log follow each of its snapshots. A replica must keep those until it holds a later one.

use std::collections::VecDeque;

use sustain_proto::Held;

use crate::entry::Entry;
use crate::limits::TAILS_MAX;

#[derive(Debug, Default)]
pub(super) struct Tails {
    /// The size of all entries so far.
    total_bytes: u64,
    /// The snapshots of the restore points, oldest first, each with the size of all entries up to it.
    points: VecDeque<(Held, u64)>,
}

impl Tails {
    pub(super) fn add_point(&mut self, snapshot: Held) {
        if self.points.len() == TAILS_MAX {
            self.points.pop_front();
        }
        self.points.push_back((snapshot, self.total_bytes));
    }

    pub(super) fn add_entry(&mut self, entry: &Entry) {
        self.total_bytes += entry.weight() as u64;
        if let Some(snapshot) = entry.header().snapshot {
            self.add_point(snapshot);
        }
    }

    /// The bytes after the newest of these snapshots, or else after the oldest known restore point.
    pub(super) fn after(&self, held: &[Held]) -> u64 {
        let newest = self.points.iter().rfind(|(snapshot, _)| held.contains(snapshot));
        newest.or(self.points.front()).map_or(0, |(_, bytes)| self.total_bytes - bytes)
    }
}
