//! The interface through which a node delays a guest's outbound traffic.

use std::fmt::Debug;
use std::sync::{Arc, Weak};

/// Delays a guest's output until a checkpoint that includes it is committed.
pub trait OutputHold: Send + Sync + Debug {
    /// Requests a checkpoint that begins after this call, and returns its ticket. Tickets never decrease. Cheap.
    fn ticket(&self) -> u64;
    /// Output with a ticket up to this one may leave. Never decreases. Cheap.
    fn released(&self) -> u64;
    /// Calls `wake` whenever `released` has grown, as long as it can be upgraded.
    fn watch(&self, wake: Weak<dyn Fn() + Send + Sync>);
}

/// An [`OutputHold`] in a spec. Two are equal if they are the same object.
#[derive(Debug, Clone)]
pub struct SharedHold(pub Arc<dyn OutputHold>);

impl PartialEq for SharedHold {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for SharedHold {}
