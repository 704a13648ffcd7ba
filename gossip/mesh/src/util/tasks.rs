//! Tracks the cluster's tasks, so that all of them end when it stops.

use std::future::Future;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

/// Spawns tasks and cancels them together.
#[derive(Debug, Clone)]
pub struct Tasks {
    tracker: TaskTracker,
    token: CancellationToken,
    runtime: Handle,
}

impl Tasks {
    pub fn new(runtime: Handle) -> Self {
        Self { tracker: TaskTracker::new(), token: CancellationToken::new(), runtime }
    }

    /// Spawns a task that is cancelled when the cluster stops. May be called outside the runtime.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if !self.token.is_cancelled() {
            let ends = self.token.clone().run_until_cancelled_owned(task);
            drop(self.tracker.spawn_on(ends, &self.runtime));
        }
    }

    /// Runs `work` on a blocking thread. It cannot be cancelled; it must end when its input or output closes.
    pub fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        self.tracker.spawn_blocking_on(work, &self.runtime)
    }

    /// A guard that cancels the tasks when dropped. The owner of the cluster holds it.
    pub fn stop_on_drop(&self) -> DropGuard {
        self.token.clone().drop_guard()
    }

    /// Whether the cluster is stopping.
    pub fn stopping(&self) -> bool {
        self.token.is_cancelled()
    }

    /// The number of running tasks, including blocking ones.
    #[cfg(any(test, feature = "testing"))]
    pub fn running(&self) -> usize {
        self.tracker.len()
    }

    /// Runs `work` to completion. Returns `None` if the cluster stops first.
    pub async fn until_stopped<F: Future>(&self, work: F) -> Option<F::Output> {
        self.token.run_until_cancelled(work).await
    }

    /// Cancels all tasks. Returns false if blocking work is still running after the timeout.
    pub async fn stop(&self, timeout: Duration) -> bool {
        self.token.cancel();
        self.tracker.close();
        tokio::time::timeout(timeout, self.tracker.wait()).await.is_ok()
    }
}
