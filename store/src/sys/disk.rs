//! The store's interface to the disk. It is small, so that tests can inject a failure or a power cut at every call.

use std::fmt::Debug;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

use procfs::LockType;
use rustix::fs::OFlags;

use crate::error::{DiskContext, Fault};

/// An entry of a directory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DiskEntry {
    /// The file name. Names that are not UTF-8 never belong to the store and are omitted.
    pub name: String,
    /// Whether it is a directory.
    pub folder: bool,
    /// The size, if it is a file.
    pub bytes: u64,
}

/// The identity and size of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskStamp {
    /// The inode number. It is unique while the file has a name or is open.
    pub number: u64,
    /// The size in bytes.
    pub bytes: u64,
}

/// A guard that keeps a file or directory locked until it is dropped or its process exits.
pub trait DiskLock: Debug + Send + Sync {}

/// All file system operations that the store uses.
pub trait Disk: Debug + Send + Sync {
    /// Creates a directory and its parents. The directory may already exist.
    ///
    /// # Errors
    /// Any I/O error.
    fn create_folder(&self, path: &Path) -> io::Result<()>;

    /// Lists a directory in no particular order.
    ///
    /// # Errors
    /// Any I/O error.
    fn list(&self, dir: &Path) -> io::Result<Vec<DiskEntry>>;

    /// Creates a new file that only its owner can read. The file must not exist.
    ///
    /// # Errors
    /// Any I/O error.
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;

    /// Opens a file for reading and, optionally, writing.
    ///
    /// # Errors
    /// ENXIO, without blocking, for a pipe, a socket or a device; otherwise any I/O error.
    fn open(&self, path: &Path, write: bool) -> io::Result<Box<dyn DiskFile>>;

    /// Renames a file, replacing the target.
    ///
    /// # Errors
    /// Any I/O error.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    /// Any I/O error.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Makes a directory's entries durable.
    ///
    /// # Errors
    /// Any I/O error.
    fn sync_folder(&self, path: &Path) -> io::Result<()>;

    /// Removes an empty directory.
    ///
    /// # Errors
    /// Any I/O error.
    fn remove_folder(&self, path: &Path) -> io::Result<()>;

    /// Returns the identity and size of the file at a path.
    ///
    /// # Errors
    /// Any I/O error.
    fn stamp(&self, path: &Path) -> io::Result<DiskStamp>;

    /// Locks a file or directory against other processes and other handles.
    ///
    /// # Errors
    /// `WouldBlock` if the lock is held; otherwise as for [`Disk::open`].
    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>>;

    /// Returns the process that holds a lock, if it can be determined.
    fn lock_holder(&self, path: &Path) -> Option<u32>;

    /// Gives a file a further name, which must not exist.
    ///
    /// # Errors
    /// Any I/O error. Some file systems have no such links.
    fn link(&self, _from: &Path, _to: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// The space that any user can still fill in a directory, if it is known.
    fn free_bytes(&self, _dir: &Path) -> Option<u64> {
        None
    }
}

/// An open file that several threads can use.
#[allow(clippy::len_without_is_empty)]
pub trait DiskFile: Debug + Send + Sync {
    /// Returns the inode number, as in [`DiskStamp`].
    ///
    /// # Errors
    /// Any I/O error.
    fn number(&self) -> io::Result<u64>;

    /// Returns the size in bytes.
    ///
    /// # Errors
    /// Any I/O error.
    fn bytes(&self) -> io::Result<u64>;

    /// Fills the buffer from this offset.
    ///
    /// # Errors
    /// `UnexpectedEof` if the file is too short.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()>;

    /// Writes the entire buffer at this offset.
    ///
    /// # Errors
    /// Any I/O error.
    fn write_at(&self, offset: u64, buf: &[u8]) -> io::Result<()>;

    /// Like [`DiskFile::write_at`], for data that is not read soon. It may bypass the kernel's cache.
    ///
    /// # Errors
    /// Any I/O error.
    fn write_bulk(&self, offset: u64, buf: &[u8]) -> io::Result<()> {
        self.write_at(offset, buf)
    }

    /// Truncates the file or extends it with zeros.
    ///
    /// # Errors
    /// Any I/O error.
    fn set_bytes(&self, bytes: u64) -> io::Result<()>;

    /// Punches a hole. Does nothing if the file system does not support holes.
    ///
    /// # Errors
    /// Any I/O error.
    fn punch(&self, offset: u64, bytes: u64) -> io::Result<()>;

    /// Makes the file's data durable.
    ///
    /// # Errors
    /// Any I/O error.
    fn sync(&self) -> io::Result<()>;

    /// Asks the kernel to drop the file's clean pages, so that later reads come from the device.
    fn forget_cached(&self) {}
}

/// The local file system.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk;

#[derive(Debug)]
struct RealLock {
    // Closing the file releases the lock, even if the process is killed.
    _locked: File,
}

impl DiskLock for RealLock {}

impl Disk for RealDisk {
    fn create_folder(&self, path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DiskEntry>> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let Ok(name) = entry.file_name().into_string() else {
                continue;
            };
            // A file may be removed after it was listed.
            let Ok(metadata) = entry.metadata() else {
                continue;
            };
            entries.push(DiskEntry { name, folder: metadata.is_dir(), bytes: metadata.len() });
        }
        Ok(entries)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(path)?;
        Ok(Box::new(RealFile(file)))
    }

    fn open(&self, path: &Path, write: bool) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(RealFile(open_regular(path, write)?)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_folder(&self, path: &Path) -> io::Result<()> {
        open_regular(path, false)?.sync_all()
    }

    fn remove_folder(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir(path)
    }

    fn stamp(&self, path: &Path) -> io::Result<DiskStamp> {
        let metadata = fs::metadata(path)?;
        Ok(DiskStamp { number: metadata.ino(), bytes: metadata.len() })
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        let file = open_regular(path, false)?;
        rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive)?;
        Ok(Box::new(RealLock { _locked: file }))
    }

    fn lock_holder(&self, path: &Path) -> Option<u32> {
        let number = fs::metadata(path).ok()?.ino();
        // Some file systems report another device there than in `stat`. A holder is listed before those who wait.
        let locks = procfs::locks().ok()?;
        let held = locks.iter().find(|lock| lock.lock_type == LockType::FLock && lock.inode == number)?;
        u32::try_from(held.pid?).ok().filter(|process| *process > 0)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::hard_link(from, to)
    }

    fn free_bytes(&self, dir: &Path) -> Option<u64> {
        let space = rustix::fs::statvfs(dir).ok()?;
        if space.f_blocks == 0 { None } else { Some(space.f_bavail.saturating_mul(space.f_frsize)) }
    }
}

/// Opens a regular file or a directory. Anything else is refused, without waiting for the other end of a pipe.
fn open_regular(path: &Path, write: bool) -> io::Result<File> {
    let open =
        |flags: OFlags| File::options().read(true).write(write).custom_flags(flags.bits() as i32).open(path);
    let file = match open(OFlags::NONBLOCK) {
        // Another process holds a lease on the file (fcntl(2)). A blocking open waits until the lease is broken.
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => open(OFlags::empty())?,
        outcome => outcome?,
    };
    let kind = file.metadata()?.file_type();
    if kind.is_file() || kind.is_dir() { Ok(file) } else { Err(rustix::io::Errno::NXIO.into()) }
}

#[derive(Debug)]
struct RealFile(File);

impl DiskFile for RealFile {
    fn number(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.ino())
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(buf, offset)
    }

    fn write_at(&self, offset: u64, buf: &[u8]) -> io::Result<()> {
        self.0.write_all_at(buf, offset)
    }

    fn write_bulk(&self, offset: u64, buf: &[u8]) -> io::Result<()> {
        sustain_base::write_bulk(&self.0, offset, buf)
    }

    fn set_bytes(&self, bytes: u64) -> io::Result<()> {
        self.0.set_len(bytes)
    }

    fn punch(&self, offset: u64, bytes: u64) -> io::Result<()> {
        use rustix::fs::{FallocateFlags, fallocate};
        if bytes == 0 {
            return Ok(());
        }
        match fallocate(&self.0, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, bytes) {
            Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => Ok(()),
            outcome => Ok(outcome?),
        }
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn forget_cached(&self) {
        // The call is advice, which some file systems ignore anyway.
        let _ = rustix::fs::fadvise(&self.0, 0, None, rustix::fs::Advice::DontNeed);
    }
}

/// Lists a directory, or returns `None` if it does not exist.
pub(crate) fn list_if_exists(disk: &dyn Disk, dir: &Path) -> Result<Option<Vec<DiskEntry>>, Fault> {
    match disk.list(dir) {
        Ok(entries) => Ok(Some(entries)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Fault::listing(dir, error)),
    }
}

impl dyn Disk + '_ {
    /// Like [`Disk::create_folder`], with the path in the error.
    pub(crate) fn create_dir(&self, dir: &Path) -> Result<(), Fault> {
        self.create_folder(dir).during("create", dir)
    }

    /// Like [`Disk::sync_folder`], with the path in the error.
    pub(crate) fn sync_dir(&self, dir: &Path) -> Result<(), Fault> {
        self.sync_folder(dir).during("sync", dir)
    }

    /// Reads a file of at most `bytes_max` bytes. A larger file counts as damaged; `what` names it in the error.
    pub(crate) fn read_file(&self, path: &Path, bytes_max: usize, what: &str) -> Result<Vec<u8>, Fault> {
        let reading = |error| Fault::reading(path, error);
        let file = self.open(path, false).map_err(reading)?;
        let bytes = file.bytes().map_err(reading)?;
        if bytes > bytes_max as u64 {
            return Err(Fault::damaged(path, format!("{bytes} bytes is not a valid size for a {what}")));
        }
        let mut contents = vec![0; bytes as usize];
        file.read_at(0, &mut contents).map_err(reading)?;
        Ok(contents)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_holder_of_a_lock_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let lock = RealDisk.lock(dir.path()).unwrap();
        assert_eq!(RealDisk.lock(dir.path()).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        assert_eq!(RealDisk.lock_holder(dir.path()), Some(std::process::id()));
        drop(lock);
        assert_eq!(RealDisk.lock_holder(dir.path()), None);
    }
}
