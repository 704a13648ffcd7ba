//! Followed memory equals a full restore.

use std::fs;
use std::os::unix::fs::FileExt;
use std::sync::atomic::AtomicBool;

use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{NodeId, ServiceName};
use sustain_store::{
    DirectoryTarget, FileSource, NoProgress, PushLineage, PushRequest, SnapshotReader, Store, StoreOptions,
};

use super::memory::{FollowedMemory, ram};

/// Spans several leaves of the index, and ends with a short chunk.
const BYTES: usize = 150 * CHUNK_BYTES + 4_096;

struct Guest {
    directory: tempfile::TempDir,
    store: Store,
    service: ServiceName,
}

impl Guest {
    fn new(bytes: usize) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let options = StoreOptions { create: true, ..StoreOptions::default() };
        let store = Store::open(&directory.path().join("store"), options).unwrap();
        let guest = Self { directory, store, service: ServiceName::new("memory").unwrap() };
        guest.memory().set_len(bytes as u64).unwrap();
        guest
    }

    fn memory(&self) -> fs::File {
        let path = self.directory.path().join("guest");
        fs::File::options().write(true).create(true).truncate(false).open(path).unwrap()
    }

    /// Writes to some chunks, and zeroes others.
    fn run(&self, random: &mut StdRng) {
        for _ in 0..random.random_range(0..8) {
            let offset = [0, 1, 2, 63, 64, 65, 128, 149, 150][random.random_range(0..9)] * CHUNK_BYTES;
            let mut chunk = vec![0; CHUNK_BYTES.min(BYTES - offset)];
            let data_bytes = [0, 1, 4_096][random.random_range(0..3)];
            random.fill_bytes(&mut chunk[..data_bytes]);
            self.memory().write_all_at(&chunk, offset as u64).unwrap();
        }
    }

    fn save(&self) -> SnapshotReader {
        let lineage = PushLineage::ContinueNewest { node: NodeId::from_bytes([1; 32]), nonce: 1 };
        let request = PushRequest { service: self.service.clone(), lineage, time_ms: 0 };
        let mut push = self.store.begin_push(request).unwrap();
        push.ingest(&ram().unwrap(), &FileSource::open(&self.directory.path().join("guest")).unwrap())
            .unwrap();
        self.store.open_snapshot(push.commit().unwrap().snapshot).unwrap()
    }

    fn newest(&self) -> SnapshotReader {
        self.store.open_snapshot(self.store.resolve("memory@latest").unwrap()).unwrap()
    }

    fn follow(&self) -> FollowedMemory {
        let file = tempfile::tempfile().unwrap();
        file.set_len(BYTES as u64).unwrap();
        FollowedMemory::new(file, self.newest()).unwrap()
    }

    fn restored(&self, reader: &SnapshotReader) -> Vec<u8> {
        let directory = self.directory.path().join("restored");
        reader.restore(&DirectoryTarget::new(&directory), &NoProgress).unwrap();
        fs::read(directory.join("ram")).unwrap()
    }
}

#[test]
fn followed_memory_equals_a_restore_of_any_snapshot() {
    for seed in 0..3 {
        let (guest, mut random) = (Guest::new(BYTES), StdRng::seed_from_u64(seed));
        guest.run(&mut random);
        let mut history = vec![guest.save()];
        let mut followers: Vec<_> = (0..4).map(|_| guest.follow()).collect();
        for step in 0..10 {
            guest.run(&mut random);
            history.push(guest.save());
            if step == 5 {
                guest.store.change_key(&guest.service).unwrap();
                // The old key is gone, so no takeover can choose these.
                history.clear();
            }
            if step == 5 || random.random_ratio(1, 5) {
                guest.store.rebase(&guest.service, None).unwrap();
            }
            // A follower skips snapshots, and is interrupted before it has caught up.
            for memory in &mut followers {
                if random.random_ratio(3, 4) {
                    memory.aim(guest.newest()).unwrap();
                }
                memory.advance(random.random_range(0..8)).unwrap();
            }
        }
        for memory in followers {
            let chosen = &history[random.random_range(0..history.len())];
            let (loaded, mut bytes) =
                (memory.complete(chosen, &AtomicBool::new(false)).unwrap(), vec![1; BYTES]);
            loaded.file.read_exact_at(&mut bytes, 0).unwrap();
            assert!(bytes == guest.restored(chosen), "seed {seed}, snapshot {}", chosen.manifest().seq);
        }
    }
}

#[test]
fn only_changes_are_read_and_another_size_is_refused() {
    let guest = Guest::new(BYTES);
    guest.memory().write_all_at(&vec![7; 3 * CHUNK_BYTES], 0).unwrap();
    guest.save();
    let (mut memory, other) = (guest.follow(), guest.follow());
    assert_eq!(memory.behind(), 3);
    memory.advance(3).unwrap();
    guest.memory().write_all_at(&[8], 0).unwrap();
    guest.save();
    guest.store.rebase(&guest.service, None).unwrap();
    assert_eq!(memory.complete(&guest.newest(), &AtomicBool::new(false)).unwrap().chunks_read, 1);

    guest.memory().set_len(BYTES as u64 + 4_096).unwrap();
    assert!(other.complete(&guest.save(), &AtomicBool::new(false)).is_err());
}
