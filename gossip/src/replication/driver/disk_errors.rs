//! The current disk errors of replication, for the status.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;

/// The kind of data whose write failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Written {
    /// The claim and the catalogs. Everything else waits for them.
    Records,
    /// Parts of packs.
    Parts,
}

/// The error of the last attempt, for each kind that is failing.
#[derive(Debug, Default)]
pub(super) struct DiskErrors {
    errors: Mutex<BTreeMap<Written, String>>,
    /// Whether a task waits for the end of a shortage of space.
    pub(super) is_awaiting_room: AtomicBool,
}

impl DiskErrors {
    pub(super) fn begin(&self, written: Written, what: String) {
        self.errors.lock().insert(written, what);
    }

    pub(super) fn end(&self, written: Written) {
        self.errors.lock().remove(&written);
    }

    /// The error that blocks the most work.
    pub(super) fn first(&self) -> Option<String> {
        self.errors.lock().values().next().cloned()
    }
}
