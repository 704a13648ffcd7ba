//! Gates: in-memory locks that serialise changes to a service's snapshots within a process.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use sustain_proto::ServiceName;

/// The kinds of work of which a service can have only one at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Work {
    /// An entire push, or the commit of a rebase. A push reads its parent when it starts, and must find the
    /// generation unchanged when it commits.
    Change,
    /// An entire rebase. Pushes can run concurrently, except during its commit.
    Rebase,
}

/// The gates that are currently held.
#[derive(Debug, Default)]
pub(crate) struct Gates {
    taken: Mutex<BTreeSet<(Work, ServiceName)>>,
    freed: Condvar,
}

impl Gates {
    /// Takes a service's gate if it is free.
    pub(crate) fn take(self: &Arc<Self>, work: Work, service: &ServiceName) -> Option<Gate> {
        self.wait(work, service, Duration::ZERO)
    }

    /// Takes a service's gate, waiting up to the timeout.
    pub(crate) fn wait(
        self: &Arc<Self>,
        work: Work,
        service: &ServiceName,
        timeout: Duration,
    ) -> Option<Gate> {
        let key = (work, service.clone());
        let mut taken = self.taken.lock();
        self.freed.wait_while_for(&mut taken, |taken| taken.contains(&key), timeout);
        let free = taken.insert(key.clone());
        drop(taken);
        free.then(|| Gate { gates: self.clone(), key })
    }
}

/// A guard that holds a service's gate.
#[derive(Debug)]
pub(crate) struct Gate {
    gates: Arc<Gates>,
    key: (Work, ServiceName),
}

impl Drop for Gate {
    fn drop(&mut self) {
        self.gates.taken.lock().remove(&self.key);
        self.gates.freed.notify_all();
    }
}
