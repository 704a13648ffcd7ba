//! Decides how much a guest may write, so that all of it can be saved and a full disk still has room for a deletion.
//!
//! ```text
//! free space    more than the reserve      a third of the difference, until the next look
//!               down to half of it         a small portion now and then
//!               less                       nothing; for an operator, small portions down to an eighth
//! ```

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// A written byte is in a layer of the disk, in the layer into which that is folded, and in the store.
const COPIES: u64 = 3;

/// Less room than this is not worth a portion of the usual size.
const ROOM_BYTES_MIN: u64 = 1 << 20;

/// Fewer unsaved bytes are not worth an early snapshot.
const UNSAVED_BYTES_MIN: u64 = 4 << 20;

/// A node with the same data has this much more free space at most, because it has neither a cache nor layers.
const ADVANTAGE_BYTES_MIN: u64 = 128 << 20;

/// The time over which a disk's rate of filling is measured, and the least time that shows one.
const TREND_MS: u64 = 3_600_000;
const TREND_MS_MIN: u64 = 10_000;

/// The space of one file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Level {
    pub free_bytes: u64,
    /// The part of the space that is kept for deletions and a rebase.
    pub reserve_bytes: u64,
}

impl Level {
    pub const fn spare_bytes(self) -> u64 {
        self.free_bytes.saturating_sub(self.reserve_bytes)
    }

    /// Whether a service would have room on this file system that it lacks on the other.
    pub const fn is_better_than(self, other: Self) -> bool {
        self.spare_bytes() >= COPIES * UNSAVED_BYTES_MIN
            && self.free_bytes >= other.free_bytes.saturating_add(ADVANTAGE_BYTES_MIN)
    }

    /// What a guest may write whose earlier writes still need space.
    pub fn room(self, owed: Owed, is_attended: bool) -> Room {
        let saving_bytes = owed.unsaved_bytes.saturating_mul(COPIES - 1);
        let bytes = self.spare_bytes().saturating_sub(saving_bytes).saturating_sub(owed.delta_bytes) / COPIES;
        let saved_bytes = self.free_bytes.saturating_sub(saving_bytes);
        // If the rebase does not fit anyway, only a deletion helps, and for that the guest must write.
        let left_bytes = saved_bytes.checked_sub(owed.delta_bytes).unwrap_or(saved_bytes);
        let floor_bytes = self.reserve_bytes / if is_attended { 8 } else { 2 };
        if bytes >= ROOM_BYTES_MIN {
            Room::Bytes(bytes)
        } else if left_bytes > floor_bytes {
            Room::Scarce
        } else {
            Room::Exhausted
        }
    }
}

/// The writes of a guest that will take more space than they do now.
#[derive(Debug, Clone, Copy, Default)]
pub struct Owed {
    /// The writes since the last stored snapshot began.
    pub unsaved_bytes: u64,
    /// The writes in deltas, which the next rebase copies.
    pub delta_bytes: u64,
}

/// How much a guest may write, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Room {
    Exhausted,
    /// The guest's writes draw on the reserve, slowly enough for an operator to delete data.
    Scarce,
    Bytes(u64),
}

impl Default for Room {
    fn default() -> Self {
        Self::Bytes(u64::MAX)
    }
}

impl Room {
    /// The room that remains after a write.
    pub const fn less(self, written_bytes: u64) -> Self {
        match self {
            Self::Bytes(bytes) if bytes > written_bytes => Self::Bytes(bytes - written_bytes),
            Self::Bytes(_) | Self::Scarce => Self::Scarce,
            Self::Exhausted => Self::Exhausted,
        }
    }

    pub const fn is_short(self) -> bool {
        !matches!(self, Self::Bytes(_))
    }

    /// Whether the unsaved writes should be saved now, because only then can they be evicted.
    pub fn needs_snapshot(self, unsaved_bytes: u64) -> bool {
        unsaved_bytes >= UNSAVED_BYTES_MIN && self <= Self::Bytes(unsaved_bytes)
    }
}

/// The space of the fullest peer that the primary needs for a majority. A peer that reports none, such as a witness,
/// has enough. `reachable` has an element for each reachable one of the `peers`.
pub fn of_majority(mut reachable: Vec<Option<Level>>, peers: usize) -> Option<Level> {
    reachable.sort_by_key(|level| std::cmp::Reverse(level.map_or(u64::MAX, Level::spare_bytes)));
    *reachable.get(peers.div_ceil(2).checked_sub(1)?)?
}

/// The recent measurements of a disk's room, each with its time.
#[derive(Debug, Default)]
pub struct Trend(VecDeque<(u64, u64)>);

impl Trend {
    /// Adds a measurement, and returns the time until no room is left, if the room is shrinking.
    pub fn measure(&mut self, now_ms: u64, room_bytes: u64) -> Option<u64> {
        self.0.retain(|(at_ms, _)| now_ms <= at_ms + TREND_MS);
        self.0.push_back((now_ms, room_bytes));
        // A deletion must not hide the growth that has followed it.
        let (since_ms, most_bytes) = self.0.iter().max_by_key(|(_, bytes)| *bytes)?;
        let span_ms = now_ms.saturating_sub(*since_ms);
        if span_ms < TREND_MS_MIN {
            return None;
        }
        let left_ms =
            u128::from(room_bytes) * u128::from(span_ms) / u128::from(most_bytes - room_bytes).max(1);
        u64::try_from(left_ms).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    const fn level(free_mib: u64) -> Level {
        Level { free_bytes: free_mib * MIB, reserve_bytes: 48 * MIB }
    }

    const fn owed(unsaved_mib: u64, delta_mib: u64) -> Owed {
        Owed { unsaved_bytes: unsaved_mib * MIB, delta_bytes: delta_mib * MIB }
    }

    #[test]
    fn a_guest_that_uses_all_its_room_leaves_the_reserve_after_every_copy() {
        let mut free_mib = 948;
        let mut unsaved_mib = 0;
        while let Room::Bytes(bytes) = level(free_mib).room(owed(unsaved_mib, 0), false) {
            let written_mib = (bytes / MIB).min(7);
            free_mib -= written_mib;
            unsaved_mib += written_mib;
        }
        assert_eq!((unsaved_mib, free_mib - 2 * unsaved_mib), (300, 48));
        assert!(Room::Scarce.needs_snapshot(unsaved_mib * MIB));
    }

    /// Regression test: the guest used the space into which a running rebase was copying its deltas.
    #[test]
    fn the_space_for_a_rebase_is_not_the_guests() {
        assert_eq!(level(248).room(owed(0, 170), false), Room::Bytes(10 * MIB));
        assert_eq!(level(248).room(owed(0, 200), false), Room::Scarce);
        assert_eq!(level(248).room(owed(0, 240), false), Room::Exhausted);
    }

    #[test]
    fn a_guest_can_delete_when_other_files_have_taken_the_space_for_a_rebase() {
        assert_eq!(level(248).room(owed(0, 300), false), Room::Scarce);
    }

    #[test]
    fn an_operator_gets_a_part_of_the_reserve_that_the_guest_cannot_use_up() {
        let rooms = |is_attended| [25, 24, 6].map(|mib| level(mib).room(Owed::default(), is_attended));
        assert_eq!(rooms(false), [Room::Scarce, Room::Exhausted, Room::Exhausted]);
        assert_eq!(rooms(true), [Room::Scarce, Room::Scarce, Room::Exhausted]);
    }

    #[test]
    fn a_successor_must_have_more_room_than_the_absence_of_a_vm_explains() {
        let better = [40, 150, 200].map(|mib| level(mib).is_better_than(level(45)));
        assert_eq!(better, [false, false, true]);
    }

    #[test]
    fn only_the_peers_that_a_majority_needs_limit_the_guest() {
        let [full, roomy] = [10, 900].map(|mib| Some(level(mib)));
        assert_eq!(of_majority(vec![full, roomy], 2), roomy);
        assert_eq!(of_majority(vec![full, None], 2), None);
        assert_eq!(of_majority(vec![full], 2), full);
        assert_eq!(of_majority(vec![roomy, full, full], 3), full);
        assert_eq!(of_majority(Vec::new(), 0), None);
    }

    #[test]
    fn the_time_left_follows_the_growth_since_the_last_deletion() {
        let mut trend = Trend::default();
        let samples = [(0, 100), (5, 95), (10, 90), (15, 500), (35, 400)];
        let left = samples.map(|(seconds, room)| trend.measure(seconds * 1_000, room));
        assert_eq!(left, [None, None, Some(90_000), None, Some(80_000)]);
    }
}
