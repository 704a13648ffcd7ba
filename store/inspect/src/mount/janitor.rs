//! A thread that closes idle snapshots, so that their packs can be deleted.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread::{Builder, JoinHandle};
use std::time::Instant;

use crate::limits;
use crate::readers::Readers;

/// The thread's handle. Dropping it stops the thread.
#[derive(Debug)]
pub(crate) struct Janitor {
    thread: Option<JoinHandle<()>>,
    /// Dropped to stop the thread.
    stop: Option<SyncSender<()>>,
}

impl Janitor {
    /// Starts the thread.
    pub(crate) fn start(readers: Arc<Readers>) -> io::Result<Self> {
        let (stop, stopped) = sync_channel::<()>(1);
        let thread = Builder::new().name("mount-janitor".to_owned()).spawn(move || {
            while stopped.recv_timeout(limits::JANITOR_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                readers.expire(Instant::now());
            }
        })?;
        Ok(Self { thread: Some(thread), stop: Some(stop) })
    }
}

impl Drop for Janitor {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // A panic has already been reported by the panic hook.
            let _ = thread.join();
        }
    }
}
