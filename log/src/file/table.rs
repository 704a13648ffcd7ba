//! Logic: the table of a file of segments, which says where the log begins and which slots hold it.
//!
//! The log is one sequence of bytes, whose *addresses* only grow. It is divided into segments of equal size, and each
//! segment in use lies in some *slot* of the file.
//!
//! ```text
//! file:  table (8 KiB) · copy of the table (8 KiB) · slot 0 · slot 1 · …
//! ```

use std::collections::BTreeSet;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use sustain_proto::{Term, bounded};

use super::frame::{seal, unseal};
use crate::entry::Point;
use crate::limits::{
    RESERVE_FRAMES, RESERVE_SLOTS_MAX, SEGMENT_BYTES, SLOTS_MAX, SPARE_SLOTS_GROWN_MAX, SPARE_SLOTS_MAX,
    SPARE_SLOTS_MIN,
};
use crate::protocol::messages::{MessageError, decode, encode};

pub(crate) const MAGIC: &[u8; 8] = b"sustlog2";

/// The space for each of the two tables.
pub(crate) const TABLE_BYTES: u64 = 8 << 10;

/// No address is greater, so sums of addresses and lengths do not overflow.
const ADDRESS_MAX: u64 = 1 << 62;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Table {
    pub(super) incarnation: u64,
    pub(super) place: u64,
    /// The replica's state, to which the frames from `begin` on are applied.
    pub(super) promised: Option<Term>,
    pub(super) start: Option<Point>,
    pub(super) begin: u64,
    /// The frames before this address were synced before the table was written.
    pub(super) synced: u64,
    pub(super) segment_bytes: u64,
    /// The slots of consecutive segments, from the one that contains `begin`.
    #[serde(deserialize_with = "bounded::list::<_, _, SLOTS_MAX>")]
    pub(super) slots: Vec<u16>,
}

impl Table {
    pub(super) fn to_frame(&self) -> Result<Vec<u8>, MessageError> {
        Ok(seal([MAGIC.as_slice(), &encode(self)?].concat()))
    }

    /// Returns the table at the start of these bytes, if it is intact.
    pub(super) fn from_frame(bytes: &[u8]) -> Option<Self> {
        let table: Self = decode(unseal(bytes, MAGIC)?.0).ok()?;
        let slots: BTreeSet<usize> = table.slots.iter().map(|slot| usize::from(*slot)).collect();
        let is_valid = (1..=SEGMENT_BYTES).contains(&table.segment_bytes)
            && table.begin <= table.synced
            && table.synced <= ADDRESS_MAX
            && table.synced <= table.limit()
            && slots.len() == table.slots.len()
            && slots.last().is_none_or(|slot| *slot < SLOTS_MAX);
        is_valid.then_some(table)
    }

    /// The first address that has no slot.
    pub(super) fn limit(&self) -> u64 {
        (self.begin / self.segment_bytes + self.slots.len() as u64) * self.segment_bytes
    }

    /// The size of the file, up to the last slot in use.
    pub(super) fn file_bytes(&self) -> u64 {
        let count = self.slots.iter().max().map_or(0, |slot| u64::from(*slot) + 1);
        2 * TABLE_BYTES + count * self.segment_bytes
    }

    /// The parts of the file that hold these addresses, which must lie between `begin` and the limit.
    pub(super) fn locate(&self, addresses: Range<u64>) -> Vec<Range<u64>> {
        let mut parts: Vec<Range<u64>> = Vec::new();
        let mut at = addresses.start;
        while at < addresses.end {
            let slot = self.slots[(at / self.segment_bytes - self.begin / self.segment_bytes) as usize];
            let offset = 2 * TABLE_BYTES + u64::from(slot) * self.segment_bytes + at % self.segment_bytes;
            let bytes = (self.segment_bytes - at % self.segment_bytes).min(addresses.end - at);
            match parts.last_mut() {
                Some(last) if last.end == offset => last.end += bytes,
                _ => parts.push(offset..offset + bytes),
            }
            at += bytes;
        }
        parts
    }

    /// The room below which the table is renewed, while frames have this size.
    pub(super) fn reserve_bytes(&self, frame_bytes: u64) -> u64 {
        let least_bytes = SPARE_SLOTS_MIN as u64 * self.segment_bytes;
        (RESERVE_FRAMES * frame_bytes).clamp(least_bytes, RESERVE_SLOTS_MAX * self.segment_bytes)
    }

    /// The slots of a table for these addresses, which moves none that this table has. It prefers free slots at the
    /// start of the file, which can therefore shrink. Returns none if no table has that many slots.
    pub(super) fn plan(&self, addresses: Range<u64>) -> Option<Vec<u16>> {
        let first = addresses.start / self.segment_bytes;
        let dropped = (first - self.begin / self.segment_bytes) as usize;
        let kept = self.slots.len() - dropped;
        let needed = kept.max((addresses.end.div_ceil(self.segment_bytes) - first) as usize);
        if needed > SLOTS_MAX {
            return None;
        }
        let present = ((self.file_bytes() - 2 * TABLE_BYTES) / self.segment_bytes) as usize;
        let spare = (needed / 2).clamp(SPARE_SLOTS_MIN, SPARE_SLOTS_GROWN_MAX);
        let wanted = present.clamp(needed + spare, needed + SPARE_SLOTS_MAX);
        let mut slots = self.slots[dropped..].to_vec();
        let used: BTreeSet<u16> = slots.iter().copied().collect();
        slots.extend((0..SLOTS_MAX as u16).filter(|slot| !used.contains(slot)).take(wanted - kept));
        Some(slots)
    }
}
