//! Counts the clients that wait at this node for a primary, and lets them wait through an update.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Clones share the count, and the time at which an update was last known to be in progress.
#[derive(Debug, Clone, Default)]
pub(crate) struct WaitingClients(Arc<Mutex<Option<Instant>>>);

impl WaitingClients {
    /// A client waits until the returned value is dropped.
    pub(crate) fn enter(&self) -> Weak<dyn Send + Sync> {
        Arc::downgrade(&self.0) as _
    }

    pub(crate) fn any(&self) -> bool {
        Arc::weak_count(&self.0) > 0
    }

    /// Records that a live primary is updating the service now, which has a timeout of its own.
    pub(crate) fn note_update(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    /// Returns a later deadline for a wait that has run out, if an update was in progress less than `patience` ago.
    pub(super) fn extension(&self, patience: Duration) -> Option<Instant> {
        let deadline = self.0.lock().as_ref()?.checked_add(patience)?;
        (deadline > Instant::now()).then_some(deadline)
    }
}
