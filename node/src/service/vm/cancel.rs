//! Cancellation of blocking work through a shared flag.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use sustain_store::Progress;

/// Cancels a store operation when the flag is set, and ignores its progress.
pub(super) struct Cancel<F>(pub(super) F);

impl<F: Deref<Target = AtomicBool> + Sync> Progress for Cancel<F> {
    fn total(&self, _bytes: u64) {}
    fn advance(&self, _bytes: u64) {}
    fn cancelled(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

/// The owner's end of a cancellation flag. Dropping it sets the flag.
#[derive(Default)]
pub(crate) struct CancelOnDrop(Arc<AtomicBool>);

impl CancelOnDrop {
    /// The flag for the worker to check.
    pub(crate) fn flag(&self) -> Arc<AtomicBool> {
        self.0.clone()
    }

    pub(crate) fn cancel(&self) {
        self.0.store(true, Ordering::Release);
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.cancel();
    }
}
