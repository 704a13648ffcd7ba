//! Logic: limits on the total work for an image, whose structures may refer to the same blocks any number of times.

use std::cell::Cell;

use super::{Ext4Fault, damaged};

/// The number of things of one kind that may still be read.
pub(crate) struct Budget {
    things: &'static str,
    left: Cell<u64>,
}

impl Budget {
    pub(crate) const fn new(things: &'static str, count: u64) -> Self {
        Self { things, left: Cell::new(count) }
    }

    /// Deducts `count`, or fails if less is left.
    pub(crate) fn spend(&self, count: u64) -> Result<(), Ext4Fault> {
        let left = self.left.get().checked_sub(count);
        self.left.set(left.ok_or_else(|| damaged(format!("too many {}", self.things)))?);
        Ok(())
    }
}
