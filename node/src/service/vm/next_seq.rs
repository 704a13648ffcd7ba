//! Which snapshot is the next one, told without asking the thread that takes them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of the next snapshot to begin, for those who ask while one is taken; 0 where none is going to be.
#[derive(Default)]
pub(crate) struct NextSeq(pub(crate) Arc<AtomicU64>);

impl Drop for NextSeq {
    fn drop(&mut self) {
        self.0.store(0, Ordering::SeqCst);
    }
}
