//! A real disk whose changes take seeded times, so that commits, pruning and takeovers overlap in many orders.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use sustain_store::disk::{Disk, DiskEntry, DiskFile, DiskLock, DiskStamp, RealDisk};

use super::host::{Handicap, Host};

#[derive(Debug, Clone)]
pub(super) struct TiredDisk {
    random: Arc<Mutex<StdRng>>,
    delay_ms_max: u64,
    host: Host,
}

impl TiredDisk {
    pub(super) fn new(random: StdRng, delay_ms_max: u64, host: Host) -> Self {
        Self { random: Arc::new(Mutex::new(random)), delay_ms_max, host }
    }

    fn delay(&self) {
        let ms = self.random.lock().random_range(0..=self.delay_ms_max);
        std::thread::sleep(Duration::from_millis(ms));
    }

    /// Delays one sync in eight.
    fn delay_sync(&self) {
        let is_slow = self.random.lock().random_ratio(1, 8);
        if is_slow {
            self.delay();
        }
    }

    /// Delays every change to a pack, because those of a real guest are much larger than the fake's.
    fn delay_pack(&self, path: &Path) {
        if path.extension().is_some_and(|extension| extension == "pack") {
            self.delay();
            while self.host.has(Handicap::StalledStore) {
                std::thread::sleep(Duration::from_millis(20));
            }
        }
    }

    fn wrap(&self, file: Box<dyn DiskFile>) -> Box<dyn DiskFile> {
        Box::new(TiredFile { file, disk: self.clone() })
    }
}

impl Disk for TiredDisk {
    fn create_folder(&self, path: &Path) -> io::Result<()> {
        RealDisk.create_folder(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<DiskEntry>> {
        RealDisk.list(path)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        RealDisk.create(path).map(|file| self.wrap(file))
    }

    fn open(&self, path: &Path, write: bool) -> io::Result<Box<dyn DiskFile>> {
        RealDisk.open(path, write).map(|file| self.wrap(file))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.delay_pack(to);
        RealDisk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.delay_pack(path);
        RealDisk.remove(path)
    }

    fn sync_folder(&self, path: &Path) -> io::Result<()> {
        self.delay_sync();
        RealDisk.sync_folder(path)
    }

    fn remove_folder(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove_folder(path)
    }

    fn stamp(&self, path: &Path) -> io::Result<DiskStamp> {
        RealDisk.stamp(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        RealDisk.lock(path)
    }

    fn lock_holder(&self, path: &Path) -> Option<u32> {
        RealDisk.lock_holder(path)
    }
}

#[derive(Debug)]
struct TiredFile {
    file: Box<dyn DiskFile>,
    disk: TiredDisk,
}

impl DiskFile for TiredFile {
    fn number(&self) -> io::Result<u64> {
        self.file.number()
    }

    fn bytes(&self) -> io::Result<u64> {
        self.file.bytes()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, buffer: &[u8]) -> io::Result<()> {
        self.file.write_at(offset, buffer)
    }

    fn set_bytes(&self, bytes: u64) -> io::Result<()> {
        self.file.set_bytes(bytes)
    }

    fn punch(&self, offset: u64, bytes: u64) -> io::Result<()> {
        self.file.punch(offset, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.delay_sync();
        self.file.sync()
    }
}
