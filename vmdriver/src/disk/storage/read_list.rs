//! Lists what the guest has read, so that a checkpoint can find those blocks in its memory.
//!
//! The list is only a hint. A read that it lacks makes a checkpoint larger, and the node hashes the blocks itself.

use std::ops::Range;

use crate::limits::{LISTED_READ_BYTES_MAX, LISTED_READS_MAX};

#[derive(Debug, Default)]
pub(crate) struct ReadList {
    pub(crate) ranges: Vec<Range<u64>>,
    pub(crate) bytes: u64,
}

impl ReadList {
    /// Adds a read, unless the list is full.
    pub(crate) fn add(&mut self, range: Range<u64>) {
        if self.ranges.len() >= LISTED_READS_MAX || self.bytes >= LISTED_READ_BYTES_MAX {
            return;
        }
        self.bytes += range.end - range.start;
        match self.ranges.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => self.ranges.push(range),
        }
    }
}
