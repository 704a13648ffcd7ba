//! What keeps this node from writing what it is to keep to its disk, for people to see.

use parking_lot::Mutex;

use std::collections::BTreeMap;

/// What is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Written {
    /// What must outlive the process. Nothing else is done before it is written.
    Records,
    /// Parts of packs.
    Parts,
}

/// What went wrong when it was last tried.
#[derive(Debug, Default)]
pub(super) struct Troubles(Mutex<BTreeMap<Written, String>>);

impl Troubles {
    pub(super) fn begin(&self, written: Written, what: String) {
        self.0.lock().insert(written, what);
    }

    pub(super) fn end(&self, written: Written) {
        self.0.lock().remove(&written);
    }

    /// The one that holds up the most.
    pub(super) fn first(&self) -> Option<String> {
        self.0.lock().values().next().cloned()
    }
}
