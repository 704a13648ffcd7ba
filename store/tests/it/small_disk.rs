//! A store that fills most of its file system.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use sustain_store::disk::{Disk, DiskEntry, DiskFile, DiskLock, DiskStamp, RealDisk};
use sustain_store::{KeySource, NoProgress, RebaseOptions, Store, StoreOptions};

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

const MIB: usize = 1 << 20;
const DATA_BYTES: usize = 384 * MIB;

/// Fills four fifths of a disk, and then overwrites this many scattered pages in the second half of the data. With
/// `is_pinned`, a pin keeps the state between these.
fn fill_and_overwrite(pages: usize, is_pinned: bool) {
    let directory = tempfile::tempdir().unwrap();
    let disk_bytes = DATA_BYTES as u64 * 5 / 4;
    let (disk, store) = Small::with_store(directory.path(), disk_bytes);
    let mut data = vec![0; DATA_BYTES];
    push(&store, "mail", &regions(&[("disk", data.clone())]));
    let mut write = |parts: &[(usize, Vec<u8>)]| {
        parts.iter().for_each(|(at, bytes)| data[*at..][..bytes.len()].copy_from_slice(bytes));
        let changed: Vec<_> = parts.iter().map(|(at, bytes)| *at as u64..(at + bytes.len()) as u64).collect();
        let mut push = begin(&store, "mail").unwrap();
        push.ingest_changes(&region("disk"), &Bytes(&data), &changed).unwrap();
        let snapshot = push.commit().unwrap().snapshot;
        assert!(disk.used_bytes() < disk_bytes, "a snapshot needs {} bytes", disk.used_bytes());
        if store.rebase_estimate(&service("mail")).unwrap().is_required {
            let prepared = store.prepare_rebase(&service("mail"), None, &NoProgress).unwrap();
            assert!(disk.used_bytes() < disk_bytes, "a rebase needs {} bytes", disk.used_bytes());
            prepared.commit(Duration::ZERO).unwrap();
        }
        snapshot
    };
    for at in (0..DATA_BYTES).step_by(8 * MIB) {
        write(&[(at, noise(at as u64, 8 * MIB))]);
    }
    if is_pinned {
        store.rebase(&service("mail"), None).unwrap();
        store.pin(write(&[(0, vec![1])]), &"kept".parse().unwrap()).unwrap();
        // The pin differs by too much to be rewritten.
        write(&[(0, vec![0; 17 * MIB])]);
    }
    let half = DATA_BYTES / 2;
    let page = |number: usize| (half + number * 4_099 * 4_096 % half, noise(number as u64 + 1, 4_096));
    for first in (0..pages).step_by(64) {
        write(&(first..first + 64).map(page).collect::<Vec<_>>());
    }
    assert!(disk.used_bytes() < disk_bytes / 100 * 95, "{} bytes remain in use", disk.used_bytes());
    let newest = store.snapshots(None).unwrap().iter().max_by_key(|info| info.seq).unwrap().id;
    assert!(restore(&store, newest) == regions(&[("disk", data)]));
}

#[test]
fn scattered_overwrites_fit_beside_data_that_fills_four_fifths_of_the_disk() {
    fill_and_overwrite(3_072, false);
}

#[test]
fn compaction_does_not_fill_the_disk_with_copies_of_what_a_pin_keeps() {
    fill_and_overwrite(768, true);
}

/// Regression test: the collection copied the deleted data into a delta for the pin, and failed for lack of space.
#[test]
fn a_collection_rewrites_a_retained_snapshot_only_if_that_fits() {
    let directory = tempfile::tempdir().unwrap();
    let (disk, store) = Small::with_store(directory.path(), 64 * MIB as u64);
    let kept = regions(&[("disk", noise(1, 48 * MIB))]);
    push(&store, "mail", &kept);
    let pinned = store.snapshots(None).unwrap()[0].id;
    store.pin(pinned, &"kept".parse().unwrap()).unwrap();
    push(&store, "mail", &regions(&[("disk", vec![0; 48 * MIB])]));
    let options = RebaseOptions::default();
    let prepared = store.prepare_thorough_rebase(&service("mail"), options, &NoProgress).unwrap();
    assert!(disk.used_bytes() < disk.bytes.load(SeqCst), "the collection needs {} bytes", disk.used_bytes());
    prepared.commit(Duration::ZERO).unwrap();
    assert!(restore(&store, store.pins().unwrap()[0].snapshot.unwrap()) == kept);
}

/// Regression test: a full standby could not fetch the copies, without which it frees nothing.
#[test]
fn a_collection_copies_only_what_the_fullest_replica_can_fetch() {
    let directory = tempfile::tempdir().unwrap();
    let (_, store) = Small::with_store(directory.path(), u64::MAX);
    let mut data = noise(1, 48 * MIB);
    push(&store, "mail", &regions(&[("disk", data.clone())]));
    data.chunks_mut(MIB).for_each(|part| part[..MIB / 4 * 3].fill(0));
    push(&store, "mail", &regions(&[("disk", data)]));
    let copied_bytes = |replica_free_bytes| {
        let options = RebaseOptions { replica_free_bytes, ..RebaseOptions::default() };
        let prepared = store.prepare_thorough_rebase(&service("mail"), options, &NoProgress).unwrap();
        prepared.preview().unwrap().bytes_rewritten
    };
    assert!(copied_bytes(None) > 8 * MIB as u64);
    assert!(copied_bytes(Some(8 * MIB as u64)) < 4 * MIB as u64);
}
