//! Logic: how many bytes of a log follow each of its snapshots. A replica must keep those until it holds a later one.

use std::collections::VecDeque;

use sustain_proto::Held;

use crate::entry::Entry;
use crate::limits::TAILS_MAX;

/// The size of a part of a log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TailSize {
    /// The size of its entries.
    pub bytes: u64,
    /// The size of the pages that those copy. A replay holds them in memory, and snapshots carry them in full.
    pub copied_bytes: u64,
    /// The part of `bytes` that is for sealed packs, which snapshots need not carry.
    pub sealed_bytes: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Tails {
    /// The size of all entries so far.
    total: TailSize,
    /// The snapshots of the restore points, oldest first, each with the size of all entries up to it.
    points: VecDeque<(Held, TailSize)>,
}

impl Tails {
    pub(super) fn add_point(&mut self, snapshot: Held) {
        if self.points.len() == TAILS_MAX {
            self.points.pop_front();
        }
        self.points.push_back((snapshot, self.total));
    }

    pub(super) fn add_entry(&mut self, entry: &Entry) {
        self.total.bytes += (entry.weight() - entry.relief()) as u64;
        self.total.sealed_bytes +=
            entry.piece().map_or(0, |piece| u64::from(piece.bytes) - entry.relief() as u64);
        if let Some(snapshot) = entry.header().snapshot {
            self.add_point(snapshot);
        }
    }

    pub(crate) const fn add_copies(&mut self, bytes: u64) {
        self.total.copied_bytes += bytes;
    }

    /// The log after the newest of these snapshots, or else after the oldest known restore point.
    pub(super) fn after(&self, held: &[Held]) -> TailSize {
        let newest = self.points.iter().rfind(|(snapshot, _)| held.contains(snapshot));
        let before = newest.or(self.points.front()).map_or(self.total, |(_, size)| *size);
        TailSize {
            bytes: self.total.bytes - before.bytes,
            copied_bytes: self.total.copied_bytes - before.copied_bytes,
            sealed_bytes: self.total.sealed_bytes - before.sealed_bytes,
        }
    }
}
