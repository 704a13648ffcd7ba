//! A temporary store, deterministic test data, and mounting where the host allows it.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use sustain_inspect::Mount;
use sustain_proto::{NodeId, RegionName, ServiceName, SnapshotId};
use sustain_store::{PushLineage, PushRequest, RegionSource, Store, StoreOptions};
use sustain_testkit::host::{Need, lacks};
pub(crate) use sustain_testkit::random::noise;

/// The time of the first snapshot; later ones follow at intervals of a minute.
pub(crate) const TIME_MS: u64 = 1_700_000_000_000;

/// An in-memory region.
struct Memory<'a>(&'a [u8]);

impl RegionSource for Memory<'_> {
    fn bytes(&self) -> u64 {
        self.0.len() as u64
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        buf.copy_from_slice(&self.0[offset as usize..offset as usize + buf.len()]);
        Ok(())
    }
}

/// A store in a temporary directory.
pub(crate) struct Fixture {
    pub(crate) directory: tempfile::TempDir,
    pub(crate) store: Store,
}

impl Fixture {
    pub(crate) fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let options = StoreOptions { create: true, ..StoreOptions::default() };
        let store = Store::open(&directory.path().join("store"), options).unwrap();
        Self { directory, store }
    }

    pub(crate) fn push(&self, service: &str, regions: &[(&str, &[u8])]) -> SnapshotId {
        let service = name(service);
        let before = self.store.snapshots(Some(&service)).unwrap().len() as u64;
        let lineage = PushLineage::ContinueNewest { node: NodeId::from_bytes([1; 32]), nonce: 1 };
        let request = PushRequest { service, lineage, time_ms: TIME_MS + before * 60_000 };
        let mut push = self.store.begin_push(request).unwrap();
        for (region, bytes) in regions {
            push.ingest(&RegionName::new(*region).unwrap(), &Memory(bytes)).unwrap();
        }
        push.commit().unwrap().snapshot
    }

    /// Mounts the store. Reports a skip and returns `None` if the host cannot mount.
    pub(crate) fn mount(&self) -> Option<(Mount, PathBuf)> {
        if lacks(Need::Fuse) {
            return None;
        }
        let point = self.directory.path().join("mount");
        std::fs::create_dir_all(&point).unwrap();
        Some((Mount::new(self.store.clone(), &point, false).unwrap(), point))
    }

    /// All files under a subdirectory of the store.
    pub(crate) fn files(&self, subdirectory: &str) -> Vec<PathBuf> {
        let mut files = Vec::new();
        let mut directories = vec![self.store.path().join(subdirectory)];
        while let Some(directory) = directories.pop() {
            for entry in std::fs::read_dir(directory).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() { directories.push(path) } else { files.push(path) }
            }
        }
        files
    }
}

pub(crate) fn name(service: &str) -> ServiceName {
    ServiceName::new(service).unwrap()
}

/// Waits until a condition holds.
pub(crate) fn wait_for(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !holds() {
        assert!(Instant::now() < deadline, "timed out waiting until: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// The sorted names in a directory.
pub(crate) fn names(directory: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(directory).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}
