//! The interface to a guest's serial console.

use std::time::Duration;

use crate::error::ControlError;

/// A guest's first serial port. The handle can be used on any thread, by any number of readers, and stays valid
/// across power cycles. Output is addressed by its offset since the first boot; only the most recent is kept.
pub trait Console: Send + Sync {
    /// Returns at most `bytes_max` bytes of output from `offset` on, waiting up to `wait` if there are none yet. An
    /// offset before the history starts at the oldest byte, and one beyond the end starts at the end: 0 reads all
    /// history, and `u64::MAX` none.
    fn read(&self, offset: u64, bytes_max: usize, wait: Duration) -> ConsoleOutput;

    /// Types these bytes, and returns how many were accepted: fewer if the guest has not read earlier input. Does not
    /// block.
    ///
    /// # Errors
    /// If the VM is powered off or gone.
    fn write(&self, input: &[u8]) -> Result<usize, ControlError>;
}

/// The result of [`Console::read`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ConsoleOutput {
    /// The offset of the first byte. The next read continues at this offset plus the number of bytes.
    pub offset: u64,
    /// The output, unfiltered.
    pub bytes: Vec<u8>,
    /// The VM is gone from this host, and these bytes end its output.
    pub is_closed: bool,
}
