//! Progress reporting and cancellation for long operations.

/// Called by long operations from any of their threads.
pub trait Progress: Sync {
    /// Reports the total bytes to process. Called once, before the first [`advance`](Self::advance).
    fn total(&self, bytes: u64);
    /// Reports that this many more bytes have been processed.
    fn advance(&self, bytes: u64);
    /// Whether to cancel. The operation then undoes its work and fails.
    fn cancelled(&self) -> bool {
        false
    }
}

/// Ignores progress and never cancels.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoProgress;

impl Progress for NoProgress {
    fn total(&self, _bytes: u64) {}
    fn advance(&self, _bytes: u64) {}
}
