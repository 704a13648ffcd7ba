//! Small files of JSON in a service's folder, with what is to be known again after a restart.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sustain_gossip::replace_file;
use tokio_util::task::TaskTracker;

/// One such file.
#[derive(Debug)]
pub(super) struct StateFile {
    path: PathBuf,
    /// How often it was to be written.
    asked: u64,
    /// Which of these was the last that was done.
    done: Arc<Mutex<u64>>,
}

impl StateFile {
    pub(super) fn new(folder: &Path, name: &str) -> Self {
        Self { path: folder.join(name), asked: 0, done: Arc::default() }
    }

    /// What it says; nothing if there is none, or if it cannot be read.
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

    /// Writes it apart from the service's task: syncing may take longer than a heartbeat may stay out. Of several
    /// writes at once the last one stands.
    pub(super) fn write(&mut self, tasks: &TaskTracker, value: &impl Serialize) {
        self.asked += 1;
        let (asked, path, done) = (self.asked, self.path.clone(), self.done.clone());
        let bytes = serde_json::to_vec(value).map_err(io::Error::from);
        tasks.spawn_blocking(move || {
            let mut done = done.lock();
            if *done > asked {
                return;
            }
            let written = bytes.and_then(|bytes| {
                path.parent().map_or(Ok(()), fs::create_dir_all)?;
                replace_file(&path, &bytes)
            });
            match written {
                Ok(()) => *done = asked,
                Err(error) => tracing::warn!(file = %path.display(), %error, "cannot write the state file"),
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// They shared a temporary file, and whichever ended last stood.
    #[tokio::test]
    async fn of_many_writes_at_once_the_last_one_stands() {
        let folder = tempfile::tempdir().unwrap();
        let mut file = StateFile::new(&folder.path().join("new"), "notes.json");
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
