//! Calls into a file system that may stop answering, such as a network share.
//!
//! Nothing interrupts such a call, so it runs on a thread that its caller can abandon. Later calls for the same folder
//! wait for that thread. Threads therefore do not accumulate, and a late write cannot disturb the next upload.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::limits;

/// The calls of this process that have lost their callers.
static ABANDONED: Mutex<Vec<Call>> = Mutex::new(Vec::new());

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// An operation of the archive, which may be slow on a healthy file system.
    Operation,
    /// A question that a healthy file system answers at once.
    Probe,
}

#[derive(Clone)]
struct Call {
    folder: PathBuf,
    purpose: Purpose,
    began: Instant,
    /// The thread holds this until it has finished.
    thread: Weak<()>,
}

/// Records a call as abandoned, unless it has finished when this is dropped.
struct Pending(Call);

impl Drop for Pending {
    fn drop(&mut self) {
        if self.0.thread.strong_count() > 0 {
            ABANDONED.lock().push(self.0.clone());
        }
    }
}

/// Runs an operation for as long as it takes, unless the folder's file system is silent for `silence_max`.
pub(crate) async fn watch<T: Send + 'static>(
    folder: &Path,
    silence_max: Duration,
    operation: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    for call in abandoned(folder) {
        if call.purpose == Purpose::Probe && call.began.elapsed() >= silence_max {
            return Err(silence(call.began.elapsed()));
        }
    }
    let in_turn = async {
        while !abandoned(folder).is_empty() {
            sleep(limits::FOLDER_ABANDONED_POLL).await;
        }
        on_thread(folder, Purpose::Operation, operation).await
    };
    tokio::select! {
        biased;
        outcome = in_turn => outcome,
        () = until_silent(folder, silence_max) => Err(silence(silence_max)),
    }
}

/// A folder's abandoned calls that have not returned.
fn abandoned(folder: &Path) -> Vec<Call> {
    let mut calls = ABANDONED.lock();
    calls.retain(|call| call.thread.strong_count() > 0);
    calls.iter().filter(|call| call.folder == folder).cloned().collect()
}

/// Tells a slow operation from one that hangs. No cache answers the question about free space.
async fn until_silent(folder: &Path, silence_max: Duration) {
    loop {
        sleep(limits::FOLDER_PROBE_INTERVAL).await;
        let path = folder.to_owned();
        let probe = on_thread(folder, Purpose::Probe, move || Ok(rustix::fs::statvfs(&path)?));
        if timeout(silence_max, probe).await.is_err() {
            return;
        }
    }
}

async fn on_thread<T: Send + 'static>(
    folder: &Path,
    purpose: Purpose,
    operation: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let running = Arc::new(());
    let call =
        Call { folder: folder.to_owned(), purpose, began: Instant::now(), thread: Arc::downgrade(&running) };
    let _pending = Pending(call);
    let (sender, receiver) = oneshot::channel();
    std::thread::Builder::new().name("archive-folder".to_owned()).spawn(move || {
        let outcome = operation();
        drop(running);
        // The caller may have given up.
        let _ = sender.send(outcome);
    })?;
    receiver.await.map_err(io::Error::other)?
}

fn silence(time: Duration) -> io::Error {
    let what = format!(
        "its file system has not answered for {} s; restore the share, or end its waiting calls with `umount --force`",
        time.as_secs()
    );
    io::Error::new(io::ErrorKind::TimedOut, what)
}
