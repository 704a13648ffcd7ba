//! The disk under a node's store. While a service takes its last snapshot, writes may draw on that service's reserve.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use sustain_store::disk::{Disk, DiskEntry, DiskFile, DiskLock, DiskStamp};
use sustain_vmdriver::SpaceReserve;

/// Clones share the list of reserves and the count of syncs.
#[derive(Debug, Clone)]
pub(crate) struct ReserveDisk {
    disk: Arc<dyn Disk>,
    reserves: Arc<Mutex<Vec<Arc<SpaceReserve>>>>,
    syncs: Arc<AtomicU64>,
}

impl ReserveDisk {
    pub(crate) fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk, reserves: Arc::default(), syncs: Arc::default() }
    }

    /// The number of file syncs that have begun.
    pub(super) fn syncs(&self) -> u64 {
        self.syncs.load(Ordering::Relaxed)
    }

    /// Allows or forbids drawing on a reserve.
    pub(super) fn allow(&self, reserve: &Arc<SpaceReserve>, is_allowed: bool) {
        let mut reserves = self.reserves.lock();
        reserves.retain(|other| !Arc::ptr_eq(other, reserve));
        reserves.extend(is_allowed.then(|| reserve.clone()));
    }

    fn cover<T>(&self, bytes: usize, write: impl Fn() -> io::Result<T>) -> io::Result<T> {
        let mut outcome = write();
        if outcome.as_ref().is_err_and(|error| crate::service::vm::is_out_of_space(error)) {
            let reserves = self.reserves.lock().clone();
            for reserve in reserves {
                outcome = outcome.or_else(|_| reserve.cover(bytes, &write));
            }
        }
        outcome
    }
}

impl Disk for ReserveDisk {
    fn create_folder(&self, path: &Path) -> io::Result<()> {
        self.cover(0, || self.disk.create_folder(path))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(ReserveFile { file: self.cover(0, || self.disk.create(path))?, disk: self.clone() }))
    }

    fn open(&self, path: &Path, write: bool) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(ReserveFile { file: self.disk.open(path, write)?, disk: self.clone() }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.cover(0, || self.disk.rename(from, to))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<DiskEntry>> {
        self.disk.list(path)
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
        self.cover(0, || self.disk.link(from, to))
    }

    fn free_bytes(&self, dir: &Path) -> Option<u64> {
        self.disk.free_bytes(dir)
    }
}

#[derive(Debug)]
struct ReserveFile {
    file: Box<dyn DiskFile>,
    disk: ReserveDisk,
}

impl DiskFile for ReserveFile {
    fn write_at(&self, offset: u64, buf: &[u8]) -> io::Result<()> {
        self.disk.cover(buf.len(), || self.file.write_at(offset, buf))
    }

    fn write_bulk(&self, offset: u64, buf: &[u8]) -> io::Result<()> {
        self.disk.cover(buf.len(), || self.file.write_bulk(offset, buf))
    }

    fn number(&self) -> io::Result<u64> {
        self.file.number()
    }

    fn bytes(&self) -> io::Result<u64> {
        self.file.bytes()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.file.read_at(offset, buf)
    }

    fn set_bytes(&self, bytes: u64) -> io::Result<()> {
        self.file.set_bytes(bytes)
    }

    fn punch(&self, offset: u64, bytes: u64) -> io::Result<()> {
        self.file.punch(offset, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.syncs.fetch_add(1, Ordering::Relaxed);
        self.file.sync()
    }

    fn forget_cached(&self) {
        self.file.forget_cached();
    }
}
