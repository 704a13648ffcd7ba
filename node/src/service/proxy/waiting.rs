//! Counts the clients that wait at this node for a primary.

use std::sync::{Arc, Weak};

/// Clones share the count.
#[derive(Debug, Clone, Default)]
pub(crate) struct WaitingClients(Arc<()>);

impl WaitingClients {
    /// A client waits until the returned value is dropped.
    pub(crate) fn enter(&self) -> Weak<()> {
        Arc::downgrade(&self.0)
    }

    pub(crate) fn any(&self) -> bool {
        Arc::weak_count(&self.0) > 0
    }
}
