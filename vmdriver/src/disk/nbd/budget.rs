//! Bounds the memory of requests in flight. A request waits until enough is available.
//!
//! ```text
//! small request ... the client's private budget, or like a large one if only that needs no wait
//! large request ... the client's share of the global budget, then the global budget
//! ```
//! A client that stalls in a request or reads no replies blocks only itself and, until it times out, the large
//! requests of other clients.

use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

use crate::limits::{NBD_MEMORY_BYTES_MAX, NBD_OWN_BYTES_MAX, NBD_SHARE_BYTES_MAX};

/// A counting semaphore of bytes.
#[derive(Debug)]
pub(crate) struct Budget {
    left: Mutex<u64>,
    returned: Condvar,
}

/// The budgets that one client draws on.
#[derive(Debug)]
pub(crate) struct Allowance {
    own: Arc<Budget>,
    share: Arc<Budget>,
    all: Arc<Budget>,
}

/// Bytes taken from a budget, and returned on drop.
#[derive(Debug)]
struct Part {
    budget: Arc<Budget>,
    bytes: u64,
}

/// The memory held by one request.
#[derive(Debug)]
pub(crate) struct Permit {
    _parts: [Option<Part>; 2],
}

impl Budget {
    fn new(bytes: u64) -> Arc<Self> {
        Arc::new(Self { left: Mutex::new(bytes), returned: Condvar::new() })
    }

    /// Creates the budget shared by all clients.
    pub(crate) fn shared() -> Arc<Self> {
        Self::new(NBD_MEMORY_BYTES_MAX)
    }

    /// Waits until `bytes` are available and takes them. `bytes` must not exceed the budget's size.
    fn acquire(self: &Arc<Self>, bytes: u64) -> Part {
        let mut left = self.left.lock();
        self.returned.wait_while(&mut left, |left| *left < bytes);
        *left -= bytes;
        Part { budget: Arc::clone(self), bytes }
    }

    /// Takes `bytes` if they are available now.
    fn try_acquire(self: &Arc<Self>, bytes: u64) -> Option<Part> {
        let mut left = self.left.lock();
        *left = left.checked_sub(bytes)?;
        Some(Part { budget: Arc::clone(self), bytes })
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        *self.budget.left.lock() += self.bytes;
        self.budget.returned.notify_all();
    }
}

impl Allowance {
    /// Creates the budgets of a new client.
    pub(crate) fn new(all: &Arc<Budget>) -> Self {
        let (own, share) = (Budget::new(NBD_OWN_BYTES_MAX), Budget::new(NBD_SHARE_BYTES_MAX));
        Self { own, share, all: Arc::clone(all) }
    }

    /// Waits for the memory of one request.
    pub(crate) fn acquire(&self, bytes: u32) -> Permit {
        let bytes = u64::from(bytes);
        if bytes <= NBD_OWN_BYTES_MAX {
            // A reader that waited here for throttled writes could not take the reads that follow them.
            let shared = || Some([Some(self.share.try_acquire(bytes)?), Some(self.all.try_acquire(bytes)?)]);
            let parts = self.own.try_acquire(bytes).map(|own| [Some(own), None]).or_else(shared);
            return Permit { _parts: parts.unwrap_or_else(|| [Some(self.own.acquire(bytes)), None]) };
        }
        // Take the share first, so that a client at its limit holds no global memory that it cannot use yet.
        let share = self.share.acquire(bytes);
        Permit { _parts: [Some(share), Some(self.all.acquire(bytes))] }
    }
}
