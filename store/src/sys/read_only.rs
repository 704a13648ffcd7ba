//! Allows a store on a read-only file system to be opened, by applying recovery's changes in memory.
//!
//! Every call goes to the disk first. Only calls that the disk refuses as read-only are emulated, and only while the
//! store is being opened. After that, the errors are passed on.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};

use super::disk::{Disk, DiskEntry, DiskFile, DiskLock, DiskStamp};
use crate::limits;

/// The inode number of every in-memory file. Such a file replaces a disk file once and is never replaced itself.
const IN_MEMORY: u64 = u64::MAX;

/// The differences from the underlying disk.
#[derive(Debug, Default)]
struct Shadow {
    /// Files written in memory; `None` marks a removed file.
    files: BTreeMap<PathBuf, Option<MemoryFile>>,
    dirs: BTreeSet<PathBuf>,
}

/// A disk that emulates writes to a read-only file system until it is frozen.
#[derive(Debug)]
pub(crate) struct ReadOnlyOverlay {
    inner: Arc<dyn Disk>,
    shadow: Mutex<Shadow>,
    frozen: Arc<AtomicBool>,
}

impl ReadOnlyOverlay {
    pub(crate) fn over(inner: Arc<dyn Disk>) -> Arc<Self> {
        Arc::new(Self { inner, shadow: Mutex::default(), frozen: Arc::default() })
    }

    /// Ends the emulation once the store is open. From now on, only real writes succeed.
    pub(crate) fn freeze(&self) {
        self.frozen.store(true, Ordering::Release);
    }

    /// Whether this failed call should be emulated.
    fn refused<T>(&self, outcome: &io::Result<T>) -> bool {
        let read_only =
            outcome.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ReadOnlyFilesystem);
        read_only && !self.frozen.load(Ordering::Acquire)
    }

    fn keep(&self, path: &Path, bytes: Vec<u8>) -> Box<dyn DiskFile> {
        let file = MemoryFile { bytes: Arc::new(Mutex::new(bytes)), frozen: self.frozen.clone() };
        self.shadow.lock().files.insert(path.to_owned(), Some(file.clone()));
        Box::new(file)
    }
}

impl Disk for ReadOnlyOverlay {
    fn create_folder(&self, path: &Path) -> io::Result<()> {
        let outcome = self.inner.create_folder(path);
        if !self.refused(&outcome) {
            return outcome;
        }
        self.shadow.lock().dirs.insert(path.to_owned());
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DiskEntry>> {
        let outcome = self.inner.list(dir);
        let shadow = self.shadow.lock();
        let mut entries = match outcome {
            Err(error) if error.kind() == io::ErrorKind::NotFound && shadow.dirs.contains(dir) => Vec::new(),
            outcome => outcome?,
        };
        entries.retain(|entry| !shadow.files.contains_key(&dir.join(&entry.name)));
        for (path, file) in shadow.files.iter().filter(|(path, _)| path.parent() == Some(dir)) {
            if let (Some(file), Some(name)) = (file, path.file_name().and_then(|name| name.to_str())) {
                entries.push(DiskEntry { name: name.to_owned(), folder: false, bytes: file.bytes()? });
            }
        }
        Ok(entries)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let in_memory = path.parent().is_some_and(|dir| self.shadow.lock().dirs.contains(dir));
        let outcome = if in_memory { Err(rustix::io::Errno::ROFS.into()) } else { self.inner.create(path) };
        if self.refused(&outcome) { Ok(self.keep(path, Vec::new())) } else { outcome }
    }

    fn open(&self, path: &Path, write: bool) -> io::Result<Box<dyn DiskFile>> {
        match self.shadow.lock().files.get(path) {
            Some(Some(file)) => return Ok(Box::new(file.clone())),
            Some(None) => return Err(io::ErrorKind::NotFound.into()),
            None => {}
        }
        let outcome = self.inner.open(path, write);
        if !write || !self.refused(&outcome) {
            return outcome;
        }
        let file = self.inner.open(path, false)?;
        let bytes = file.bytes()?;
        if bytes > limits::READ_ONLY_COPY_BYTES_MAX {
            return outcome;
        }
        let mut copy = vec![0; usize::try_from(bytes).map_err(io::Error::other)?];
        file.read_at(0, &mut copy)?;
        Ok(self.keep(path, copy))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut shadow = self.shadow.lock();
        if let Some(file) = shadow.files.remove(from) {
            shadow.files.insert(to.to_owned(), file);
            return Ok(());
        }
        drop(shadow);
        self.inner.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        if let Some(file) = self.shadow.lock().files.get_mut(path) {
            return file.take().map(drop).ok_or_else(|| io::ErrorKind::NotFound.into());
        }
        let outcome = self.inner.remove(path);
        if !self.refused(&outcome) {
            return outcome;
        }
        self.inner.open(path, false)?;
        self.shadow.lock().files.insert(path.to_owned(), None);
        Ok(())
    }

    fn sync_folder(&self, path: &Path) -> io::Result<()> {
        let outcome = self.inner.sync_folder(path);
        if self.refused(&outcome) || self.shadow.lock().dirs.contains(path) { Ok(()) } else { outcome }
    }

    fn remove_folder(&self, path: &Path) -> io::Result<()> {
        if self.shadow.lock().dirs.remove(path) { Ok(()) } else { self.inner.remove_folder(path) }
    }

    fn stamp(&self, path: &Path) -> io::Result<DiskStamp> {
        match self.shadow.lock().files.get(path) {
            Some(Some(file)) => Ok(DiskStamp { number: IN_MEMORY, bytes: file.bytes()? }),
            Some(None) => Err(io::ErrorKind::NotFound.into()),
            None => self.inner.stamp(path),
        }
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        match self.shadow.lock().files.get(path) {
            // No other process can see an in-memory file.
            Some(Some(_)) => Ok(Box::new(NoLock)),
            Some(None) => Err(io::ErrorKind::NotFound.into()),
            None => self.inner.lock(path),
        }
    }

    fn lock_holder(&self, path: &Path) -> Option<u32> {
        self.inner.lock_holder(path)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.link(from, to)
    }

    fn free_bytes(&self, dir: &Path) -> Option<u64> {
        self.inner.free_bytes(dir)
    }
}

/// The lock on an in-memory file.
#[derive(Debug)]
struct NoLock;

impl DiskLock for NoLock {}

/// A file that is written in memory while the store is being opened.
#[derive(Debug, Clone)]
struct MemoryFile {
    bytes: Arc<Mutex<Vec<u8>>>,
    frozen: Arc<AtomicBool>,
}

impl MemoryFile {
    /// Locks the bytes for modification, and converts `place` to an index.
    fn change(&self, place: u64) -> io::Result<(MutexGuard<'_, Vec<u8>>, usize)> {
        if self.frozen.load(Ordering::Acquire) {
            return Err(io::ErrorKind::ReadOnlyFilesystem.into());
        }
        if place > limits::READ_ONLY_COPY_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        Ok((self.bytes.lock(), usize::try_from(place).map_err(io::Error::other)?))
    }
}

impl DiskFile for MemoryFile {
    fn number(&self) -> io::Result<u64> {
        Ok(IN_MEMORY)
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(self.bytes.lock().len() as u64)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let all = self.bytes.lock();
        let start = usize::try_from(offset).unwrap_or(usize::MAX);
        let found = start.checked_add(buf.len()).and_then(|end| all.get(start..end));
        buf.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, offset: u64, buf: &[u8]) -> io::Result<()> {
        let (mut all, end) = self.change(offset.saturating_add(buf.len() as u64))?;
        if all.len() < end {
            all.resize(end, 0);
        }
        all[end - buf.len()..end].copy_from_slice(buf);
        Ok(())
    }

    fn set_bytes(&self, bytes: u64) -> io::Result<()> {
        let (mut all, length) = self.change(bytes)?;
        all.resize(length, 0);
        Ok(())
    }

    fn punch(&self, _offset: u64, _bytes: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn sync(&self) -> io::Result<()> {
        if self.frozen.load(Ordering::Acquire) {
            Err(io::ErrorKind::ReadOnlyFilesystem.into())
        } else {
            Ok(())
        }
    }
}
