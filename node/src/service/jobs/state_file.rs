//! Small JSON files in a service's directory, for state that survives a restart.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sustain_base::replace_file;
use tokio_util::task::TaskTracker;

#[derive(Debug)]
pub(super) struct StateFile {
    path: PathBuf,
    queue: Arc<Mutex<Queue>>,
}

#[derive(Debug, Default)]
struct Queue {
    /// The newest contents, unless their write has begun.
    next: Option<io::Result<Vec<u8>>>,
    has_writer: bool,
}

impl Queue {
    /// The writer's next contents. Without any, it must end.
    fn take(queue: &Mutex<Self>) -> Option<io::Result<Vec<u8>>> {
        let mut queue = queue.lock();
        queue.has_writer = queue.next.is_some();
        queue.next.take()
    }
}

impl StateFile {
    pub(super) fn new(directory: &Path, name: &str) -> Self {
        Self { path: directory.join(name), queue: Arc::default() }
    }

    /// Returns the default value if the file is missing or unreadable.
    pub(super) fn read<T: DeserializeOwned + Default>(&self) -> T {
        let error = match fs::read(&self.path) {
            Ok(bytes) => match serde_json::from_slice(&bytes) {
                Ok(value) => return value,
                Err(error) => io::Error::from(error),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => return T::default(),
            Err(error) => error,
        };
        tracing::warn!(file = %self.path.display(), %error, "cannot read the state file; ignoring it");
        T::default()
    }

    /// Writes in the background, because a sync may take longer than the heartbeat timeout. Of the contents that arrive
    /// meanwhile, only the last are written.
    pub(super) fn write(&mut self, tasks: &TaskTracker, value: &impl Serialize) {
        let mut queue = self.queue.lock();
        queue.next = Some(serde_json::to_vec(value).map_err(io::Error::from));
        if std::mem::replace(&mut queue.has_writer, true) {
            return;
        }
        let (path, queue) = (self.path.clone(), self.queue.clone());
        tasks.spawn_blocking(move || {
            while let Some(bytes) = Queue::take(&queue) {
                let written = bytes.and_then(|bytes| {
                    path.parent().map_or(Ok(()), fs::create_dir_all)?;
                    replace_file(&path, &bytes)
                });
                if let Err(error) = written {
                    tracing::warn!(file = %path.display(), %error, "cannot write the state file");
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Concurrent writes once shared a temporary file, and whichever finished last won.
    #[tokio::test]
    async fn the_last_of_concurrent_writes_wins() {
        let directory = tempfile::tempdir().unwrap();
        let mut file = StateFile::new(&directory.path().join("new"), "notes.json");
        assert_eq!(file.read::<Vec<u32>>(), Vec::<u32>::new());
        let tasks = TaskTracker::new();
        (0..50_u32).for_each(|number| file.write(&tasks, &vec![number; 1_000]));
        tasks.close();
        tasks.wait().await;
        assert_eq!(file.read::<Vec<u32>>(), vec![49; 1_000]);
        fs::write(&file.path, "[1, ").unwrap();
        assert_eq!(file.read::<Vec<u32>>(), Vec::<u32>::new());
    }
}
