//! The mark of a node's store whose checkpoint logs may have format 2. It is an empty file, and is never removed.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::sys::disk::Disk;

const FILE_NAME: &str = "log-format-2";

pub(crate) struct LogFormatMark {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    is_set: AtomicBool,
}

impl LogFormatMark {
    pub(crate) fn read(disk: Arc<dyn Disk>, directory: &Path) -> Self {
        let is_set = AtomicBool::new(disk.stamp(&directory.join(FILE_NAME)).is_ok());
        Self { disk, directory: directory.to_owned(), is_set }
    }

    pub(crate) fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Relaxed)
    }

    pub(crate) fn set(&self) -> io::Result<()> {
        match self.disk.create(&self.directory.join(FILE_NAME)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => self.disk.sync_folder(&self.directory)?,
        }
        self.is_set.store(true, Ordering::Relaxed);
        Ok(())
    }
}
