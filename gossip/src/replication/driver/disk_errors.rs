//! The current disk errors of replication, for the status.

use parking_lot::Mutex;

use std::collections::BTreeMap;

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
pub(super) struct DiskErrors(Mutex<BTreeMap<Written, String>>);

impl DiskErrors {
    pub(super) fn begin(&self, written: Written, what: String) {
        self.0.lock().insert(written, what);
    }

    pub(super) fn end(&self, written: Written) {
        self.0.lock().remove(&written);
    }

    /// The error that blocks the most work.
    pub(super) fn first(&self) -> Option<String> {
        self.0.lock().values().next().cloned()
    }
}
