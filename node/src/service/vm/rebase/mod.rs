//! Prepares a rebase on a separate thread, so that the running VM keeps taking snapshots.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::{io, thread};

use sustain_proto::ServiceName;
use sustain_store::{PreparedRebase, RebaseError, RebaseOptions, Store};

use super::cancel::Cancel;

/// A rebase that is being prepared. Dropping it cancels it.
pub(super) struct BackgroundRebase {
    cancelled: Arc<AtomicBool>,
    thread: Option<JoinHandle<Result<PreparedRebase, RebaseError>>>,
}

impl BackgroundRebase {
    pub(super) fn start(store: Store, service: ServiceName, options: RebaseOptions) -> io::Result<Self> {
        let cancelled = Arc::new(AtomicBool::new(false));
        let cancel = Cancel(cancelled.clone());
        let prepare = move || store.prepare_rebase_with(&service, options, &cancel);
        let thread = thread::Builder::new().name("rebase".to_owned()).spawn(prepare)?;
        Ok(Self { cancelled, thread: Some(thread) })
    }

    /// Returns the outcome exactly once, after the thread has finished.
    pub(super) fn outcome(&mut self) -> Option<Result<PreparedRebase, RebaseError>> {
        let done = self.thread.take_if(|thread| thread.is_finished())?;
        // A panic in the thread is a bug, and is propagated.
        Some(done.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    }

    #[cfg(test)]
    pub(super) fn is_finished(&self) -> bool {
        self.thread.as_ref().is_some_and(JoinHandle::is_finished)
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Acquire)
    }

    /// Cancels the rebase without waiting for it.
    pub(super) fn cancel(&self) {
        self.cancelled.store(true, Ordering::Release);
    }
}

impl Drop for BackgroundRebase {
    /// Waits for the thread, so that an abandoned rebase neither holds the store nor blocks another rebase.
    fn drop(&mut self) {
        self.cancel();
        if let Some(thread) = self.thread.take() {
            if thread.join().is_err() {
                tracing::error!("the rebase thread panicked");
            }
        }
    }
}

#[cfg(test)]
mod tests;
