//! Writes files back to disk while they are being filled, so that the final sync is short.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use parking_lot::{Condvar, Mutex};

use crate::limits;

/// The state shared with the write-back thread.
#[derive(Debug, Default)]
struct Shared {
    files: Vec<File>,
    ended: bool,
    /// The first sync error. It must be kept, because a later sync may succeed.
    failed: Option<io::Error>,
}

/// A thread that syncs files repeatedly until this is dropped.
#[derive(Debug, Default)]
pub(crate) struct WriteBack {
    shared: Arc<(Mutex<Shared>, Condvar)>,
    thread: Option<JoinHandle<()>>,
}

impl WriteBack {
    /// Adds a file. If no thread can be spawned, all syncing is left to the caller of [`end`](Self::end).
    pub(crate) fn add(&mut self, file: File) {
        self.shared.0.lock().files.push(file);
        if self.thread.is_none() {
            let shared = self.shared.clone();
            self.thread = thread::Builder::new().spawn(move || run(&shared.0, &shared.1)).ok();
        }
    }

    /// Stops the thread. The most recent writes are not synced yet.
    ///
    /// # Errors
    /// If a sync has failed, in which case data may be lost.
    pub(crate) fn end(&mut self) -> io::Result<()> {
        let lock = || self.shared.0.lock();
        lock().ended = true;
        self.shared.1.notify_all();
        if let Some(thread) = self.thread.take() {
            // A panic in the thread is a bug, so propagate it.
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        }
        lock().failed.take().map_or(Ok(()), Err)
    }
}

impl Drop for WriteBack {
    fn drop(&mut self) {
        // The files are no longer needed, so the result does not matter.
        let _ = self.end();
    }
}

fn run(shared: &Mutex<Shared>, ended: &Condvar) {
    loop {
        let mut guard = shared.lock();
        let is_running = |shared: &mut Shared| !shared.ended && shared.failed.is_none();
        ended.wait_while_for(&mut guard, is_running, limits::WRITE_BACK_EVERY);
        if guard.ended || guard.failed.is_some() {
            return;
        }
        // A file whose handle cannot be duplicated is left to the final sync.
        let files: Vec<File> = guard.files.iter().filter_map(|file| file.try_clone().ok()).collect();
        drop(guard);
        if let Some(error) = files.iter().find_map(|file| file.sync_data().err()) {
            shared.lock().failed = Some(error);
            ended.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Syncing a socket always fails.
    #[test]
    fn a_failed_sync_is_reported_at_the_end() {
        let (one, _other) = std::os::unix::net::UnixStream::pair().unwrap();
        let mut write_back = WriteBack::default();
        write_back.add(File::from(std::os::fd::OwnedFd::from(one)));
        let shared = write_back.shared.clone();
        let mut guard = shared.0.lock();
        // Let the thread discover the failure itself.
        shared.1.wait_while_for(&mut guard, |shared| shared.failed.is_none(), limits::WRITE_BACK_EVERY * 500);
        drop(guard);
        assert!(write_back.end().is_err());
    }

    #[test]
    fn files_are_left_as_they_are() {
        let file = tempfile::tempfile().unwrap();
        let mut write_back = WriteBack::default();
        write_back.add(file.try_clone().unwrap());
        file.set_len(5).unwrap();
        write_back.end().unwrap();
        write_back.end().unwrap();
        assert_eq!(file.metadata().unwrap().len(), 5);
    }
}
