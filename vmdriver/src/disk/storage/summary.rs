//! Logic: the summary of a layer's map, with one bit for each section of the map that may contain marks.
//!
//! A scan of a map skips the other sections. `SEEK_DATA` can find them too, but ZFS commits its whole pool before it
//! answers that for a file with recent writes.

use std::ops::Range;

use crate::limits::{DISK_BLOCK_BYTES, DISK_BYTES_MAX};

/// The size of a summary, which fits into the header of a map.
pub(super) const SUMMARY_BYTES: usize = 2_048;

/// The units in a section, which has four pages of the map.
pub(super) const SECTION_UNITS: u64 = 1 << 16;

// A summary covers the largest disk.
const _: () = assert!(DISK_BYTES_MAX / DISK_BLOCK_BYTES <= SUMMARY_BYTES as u64 * 8 * SECTION_UNITS);

/// The sections of a map that may contain marks. All units of the other sections are absent.
#[derive(Debug)]
pub(super) struct Summary(pub(super) Box<[u8]>);

impl Summary {
    pub(super) fn empty() -> Self {
        Self(vec![0; SUMMARY_BYTES].into())
    }

    /// Records that these units may be marked.
    pub(super) fn add(&mut self, units: &Range<u64>) {
        for section in units.start / SECTION_UNITS..units.end.div_ceil(SECTION_UNITS) {
            if let Some(byte) = self.0.get_mut((section / 8) as usize) {
                *byte |= 1 << (section % 8);
            }
        }
    }

    /// The first of these units that may be marked.
    pub(super) fn first_in(&self, units: &Range<u64>) -> Option<u64> {
        let mut sections = units.start / SECTION_UNITS..units.end.div_ceil(SECTION_UNITS);
        let section = sections.find(|section| self.contains(*section))?;
        Some(units.start.max(section * SECTION_UNITS))
    }

    fn contains(&self, section: u64) -> bool {
        self.0.get((section / 8) as usize).is_none_or(|byte| byte & (1 << (section % 8)) != 0)
    }
}
