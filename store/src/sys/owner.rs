//! Keeps a store accessible to its owner when root uses it, for example to push a block device.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_gid, set_thread_uid};

use super::disk::{Disk, DiskEntry, DiskFile, DiskLock, DiskStamp};

/// A disk that creates files and directories as the owner of the store's directory.
#[derive(Debug)]
struct OwnerDisk {
    disk: Arc<dyn Disk>,
    user: Uid,
    group: Gid,
}

/// Wraps the disk if this process is root and the store's directory belongs to another user.
pub(crate) fn preserve_owner(disk: Arc<dyn Disk>, store: &Path) -> Arc<dyn Disk> {
    match store.metadata() {
        Ok(dir) if geteuid().is_root() && dir.uid() != 0 => {
            Arc::new(OwnerDisk { disk, user: Uid::from_raw(dir.uid()), group: Gid::from_raw(dir.gid()) })
        }
        _ => disk,
    }
}

impl OwnerDisk {
    /// Runs `create` on a short-lived thread with the owner's credentials, which Linux keeps per thread. With `chown`
    /// instead, a concurrent process of the owner could find a root-owned file, and a crash could leave one behind.
    fn as_owner<T: Send>(&self, create: impl Fn() -> io::Result<T> + Sync) -> io::Result<T> {
        let created = std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, || {
                let switched = set_thread_gid(self.group).and_then(|()| set_thread_uid(self.user));
                switched.map_err(|_| io::ErrorKind::PermissionDenied)?;
                create()
            })?;
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        match created {
            // Root must still be able to use a store that its owner cannot write, such as a copy in root's home.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => create(),
            created => created,
        }
    }
}

impl Disk for OwnerDisk {
    fn create_folder(&self, path: &Path) -> io::Result<()> {
        self.as_owner(|| self.disk.create_folder(path))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.as_owner(|| self.disk.create(path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DiskEntry>> {
        self.disk.list(dir)
    }

    fn open(&self, path: &Path, write: bool) -> io::Result<Box<dyn DiskFile>> {
        self.disk.open(path, write)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(path)
    }

    fn sync_folder(&self, path: &Path) -> io::Result<()> {
        self.disk.sync_folder(path)
    }

    fn remove_folder(&self, path: &Path) -> io::Result<()> {
        self.disk.remove_folder(path)
    }

    fn stamp(&self, path: &Path) -> io::Result<DiskStamp> {
        self.disk.stamp(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        self.disk.lock(path)
    }

    fn lock_holder(&self, path: &Path) -> Option<u32> {
        self.disk.lock_holder(path)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.as_owner(|| self.disk.link(from, to))
    }

    fn free_bytes(&self, dir: &Path) -> Option<u64> {
        self.disk.free_bytes(dir)
    }
}
