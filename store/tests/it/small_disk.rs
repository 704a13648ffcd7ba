//! A store that fills most of its file system.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use sustain_proto::limits::CHUNK_BYTES;
use sustain_store::disk::{Disk, DiskEntry, DiskFile, DiskLock, DiskStamp, RealDisk};
use sustain_store::{KeySource, NoProgress, Store, StoreOptions};

use crate::common::*;

/// A disk that reports the free space of a small file system.
#[derive(Debug)]
pub(crate) struct Small {
    directory: PathBuf,
    pub(crate) bytes: AtomicU64,
}

impl Small {
    /// Creates a store of a node on such a file system.
    pub(crate) fn with_store(directory: &Path, bytes: u64) -> (Arc<Self>, Store) {
        let disk = Arc::new(Self { directory: directory.into(), bytes: bytes.into() });
        let key = KeySource::Given([3; 32]);
        let options = StoreOptions { key, create: true, disk: disk.clone(), ..StoreOptions::default() };
        (disk, Store::open(directory, options).unwrap())
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        files(&self.directory).iter().map(|file| file.metadata().map_or(0, |it| it.len())).sum()
    }
}

impl Disk for Small {
    fn create_folder(&self, path: &Path) -> io::Result<()> {
        RealDisk.create_folder(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DiskEntry>> {
        RealDisk.list(dir)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        RealDisk.create(path)
    }

    fn open(&self, path: &Path, write: bool) -> io::Result<Box<dyn DiskFile>> {
        RealDisk.open(path, write)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove(path)
    }

    fn sync_folder(&self, path: &Path) -> io::Result<()> {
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

    fn free_bytes(&self, _: &Path) -> Option<u64> {
        Some(self.bytes.load(SeqCst).saturating_sub(self.used_bytes()))
    }
}

#[test]
fn scattered_overwrites_fit_beside_data_that_fills_four_fifths_of_the_disk() {
    const PART_CHUNKS: usize = 16;
    const CHUNKS: usize = 40 * PART_CHUNKS;
    let directory = tempfile::tempdir().unwrap();
    let disk_bytes = (CHUNKS * CHUNK_BYTES * 5 / 4) as u64;
    let (disk, store) = Small::with_store(directory.path(), disk_bytes);
    let mut data = vec![0; CHUNKS * CHUNK_BYTES];
    let save = |data: &[u8]| {
        push(&store, "mail", &regions(&[("disk", data.to_vec())]));
        if store.rebase_estimate(&service("mail")).unwrap().is_required {
            let prepared = store.prepare_rebase(&service("mail"), None, &NoProgress).unwrap();
            assert!(disk.used_bytes() < disk_bytes, "a rebase needs {} bytes", disk.used_bytes());
            prepared.commit(Duration::ZERO).unwrap();
        }
        assert!(disk.used_bytes() < disk_bytes, "a snapshot needs {} bytes", disk.used_bytes());
    };
    for part in 0..CHUNKS / PART_CHUNKS {
        let bytes = PART_CHUNKS * CHUNK_BYTES;
        data[part * bytes..][..bytes].copy_from_slice(&noise(part as u64, bytes));
        save(&data);
    }
    for write in 0..CHUNKS {
        let page = write * 4_099 % (CHUNKS * 16);
        data[page * 4_096..][..4_096].copy_from_slice(&noise(1_000 + write as u64, 4_096));
        if write % 8 == 7 {
            save(&data);
        }
    }
    let newest = store.snapshots(None).unwrap().pop().unwrap().id;
    assert!(restore(&store, newest) == regions(&[("disk", data)]));
    verify_good(&store);
}
