//! The real disk, with a count of the work that is done on it.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_store::disk::{Disk, DiskEntry, DiskFile, DiskLock, DiskStamp, RealDisk};

/// An amount of work. Each entry of a listed directory counts as a call.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Work {
    pub(crate) calls: u64,
    /// Bytes read or written.
    pub(crate) bytes: u64,
    /// Syncs of files and directories.
    pub(crate) syncs: u64,
    pub(crate) bytes_written: u64,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Counting(Arc<Mutex<Work>>, Arc<Mutex<BTreeSet<PathBuf>>>);

impl Counting {
    /// Returns the work since the last call, and forgets which files were opened.
    pub(crate) fn take(&self) -> Work {
        self.1.lock().clear();
        std::mem::take(&mut self.0.lock())
    }

    pub(crate) fn has_opened(&self, path: &Path) -> bool {
        self.1.lock().contains(path)
    }

    fn count<T>(&self, bytes: usize, outcome: T) -> T {
        let mut work = self.0.lock();
        work.calls += 1;
        work.bytes += bytes as u64;
        outcome
    }

    fn file(&self, file: io::Result<Box<dyn DiskFile>>) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(CountingFile(self.clone(), self.count(0, file)?)))
    }
}

impl Disk for Counting {
    fn create_folder(&self, path: &Path) -> io::Result<()> {
        self.count(0, RealDisk.create_folder(path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DiskEntry>> {
        self.count(0, RealDisk.list(dir)).inspect(|entries| self.0.lock().calls += entries.len() as u64)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.file(RealDisk.create(path))
    }

    fn open(&self, path: &Path, write: bool) -> io::Result<Box<dyn DiskFile>> {
        self.1.lock().insert(path.to_owned());
        self.file(RealDisk.open(path, write))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.count(0, RealDisk.rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.count(0, RealDisk.remove(path))
    }

    fn sync_folder(&self, path: &Path) -> io::Result<()> {
        self.0.lock().syncs += 1;
        self.count(0, RealDisk.sync_folder(path))
    }

    fn remove_folder(&self, path: &Path) -> io::Result<()> {
        self.count(0, RealDisk.remove_folder(path))
    }

    fn stamp(&self, path: &Path) -> io::Result<DiskStamp> {
        self.count(0, RealDisk.stamp(path))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        self.count(0, RealDisk.lock(path))
    }

    fn lock_holder(&self, path: &Path) -> Option<u32> {
        RealDisk.lock_holder(path)
    }
}

#[derive(Debug)]
struct CountingFile(Counting, Box<dyn DiskFile>);

impl DiskFile for CountingFile {
    fn number(&self) -> io::Result<u64> {
        self.0.count(0, self.1.number())
    }

    fn bytes(&self) -> io::Result<u64> {
        self.0.count(0, self.1.bytes())
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.0.count(buf.len(), self.1.read_at(offset, buf))
    }

    fn write_at(&self, offset: u64, buf: &[u8]) -> io::Result<()> {
        self.0.0.lock().bytes_written += buf.len() as u64;
        self.0.count(buf.len(), self.1.write_at(offset, buf))
    }

    fn set_bytes(&self, bytes: u64) -> io::Result<()> {
        self.0.count(0, self.1.set_bytes(bytes))
    }

    fn punch(&self, offset: u64, bytes: u64) -> io::Result<()> {
        self.0.count(0, self.1.punch(offset, bytes))
    }

    fn sync(&self) -> io::Result<()> {
        self.0.0.lock().syncs += 1;
        self.0.count(0, self.1.sync())
    }
}
