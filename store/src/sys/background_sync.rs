//! Syncs a file on a background thread while the next one is being produced, so that the disk and the CPUs work in
//! parallel.

use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use parking_lot::Mutex;

use super::disk::DiskFile;

/// The progress of a file's sync.
#[derive(Debug)]
enum State {
    /// The first waiter performs the sync.
    NotBegun,
    Running(JoinHandle<io::Result<()>>),
    Done,
    Failed,
}

/// A file that must be synced. Dropping it waits for a running sync.
#[derive(Debug)]
pub(crate) struct BackgroundSync {
    file: Arc<dyn DiskFile>,
    state: Mutex<State>,
}

impl BackgroundSync {
    /// Wraps a file that has been completely written.
    pub(crate) fn new(file: Arc<dyn DiskFile>) -> Self {
        Self { file, state: Mutex::new(State::NotBegun) }
    }

    /// Starts the sync, unless it has already started or no thread can be spawned.
    pub(crate) fn begin(&self) {
        let mut state = self.state.lock();
        if matches!(*state, State::NotBegun) {
            let file = self.file.clone();
            if let Ok(thread) = thread::Builder::new().spawn(move || file.sync()) {
                *state = State::Running(thread);
            }
        }
    }

    /// Waits for the sync, or performs it.
    ///
    /// # Errors
    /// If the sync failed. It is never retried, because the kernel may consider the lost pages clean.
    pub(crate) fn wait(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        // If this is interrupted by a panic, the sync counts as failed.
        let outcome = match std::mem::replace(&mut *state, State::Failed) {
            State::NotBegun => self.file.sync(),
            // A panic in the thread is a bug, so propagate it.
            State::Running(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            State::Done => Ok(()),
            State::Failed => Err(io::Error::other("an earlier sync failed")),
        };
        if outcome.is_ok() {
            *state = State::Done;
        }
        outcome
    }
}

impl Drop for BackgroundSync {
    fn drop(&mut self) {
        let state = self.state.get_mut();
        if let State::Running(thread) = std::mem::replace(state, State::Done) {
            // The file is no longer needed, so the result does not matter.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// A file whose syncs fail and are counted.
    #[derive(Debug, Default)]
    struct Failing(AtomicUsize);

    impl DiskFile for Failing {
        fn number(&self) -> io::Result<u64> {
            Ok(0)
        }

        fn bytes(&self) -> io::Result<u64> {
            Ok(0)
        }

        fn read_at(&self, _: u64, _: &mut [u8]) -> io::Result<()> {
            Ok(())
        }

        fn write_at(&self, _: u64, _: &[u8]) -> io::Result<()> {
            Ok(())
        }

        fn set_bytes(&self, _: u64) -> io::Result<()> {
            Ok(())
        }

        fn punch(&self, _: u64, _: u64) -> io::Result<()> {
            Ok(())
        }

        fn sync(&self) -> io::Result<()> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Err(io::ErrorKind::StorageFull.into())
        }
    }

    /// A second sync would succeed although the data that the first one lost never reaches the disk.
    #[test]
    fn a_failed_sync_is_always_reported_and_never_retried() {
        for begun in [true, false] {
            let file = Arc::new(Failing::default());
            let syncing = BackgroundSync::new(file.clone());
            if begun {
                syncing.begin();
                syncing.begin();
            }
            assert_eq!(syncing.wait().unwrap_err().kind(), io::ErrorKind::StorageFull);
            syncing.begin();
            assert!(syncing.wait().is_err());
            drop(syncing);
            assert_eq!(file.0.load(Ordering::Relaxed), 1, "begun: {begun}");
        }
    }
}
