//! Evicting what a stored snapshot has, from the lowest layer, the image and the cache of a restored disk.

use std::ops::Range;
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use sustain_vmdriver::disk::{Disk, DiskOrigin};
use sustain_vmdriver::mark_disposable;

use crate::client::Client;
use crate::support::{MIB, MemorySource, kill_server, options, wait_for};

/// The last chunk is short.
const BYTES: usize = 6 * MIB as usize + 1_024;

/// The tests never change the disk below this offset.
const CONSTANT_BYTES: usize = MIB as usize;

struct Bench {
    disk: Disk,
    client: Client,
    model: Vec<u8>,
    random: StdRng,
    directory: tempfile::TempDir,
}

#[derive(Clone, Copy, PartialEq)]
enum Origin {
    UsersImage,
    ImportedImage,
    Snapshot,
}

impl Bench {
    fn new(origin: Origin, seed: u64) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut random = StdRng::seed_from_u64(seed);
        let mut model = vec![0; BYTES];
        random.fill_bytes(&mut model);
        let image = directory.path().join("image");
        std::fs::write(&image, &model).unwrap();
        if origin == Origin::ImportedImage {
            mark_disposable(&image).unwrap();
        }
        let origin = match origin {
            Origin::Snapshot => DiskOrigin::Blocks(Arc::new(MemorySource::new(model.clone()))),
            Origin::UsersImage | Origin::ImportedImage => DiskOrigin::Image(image),
        };
        let disk = Disk::create(&directory.path().join("disk"), origin, &options()).unwrap();
        Self { client: Client::connect(disk.socket()).unwrap(), disk, model, random, directory }
    }

    /// Writes or zeroes some sectors, and returns their ranges.
    fn change(&mut self) -> Vec<Range<u64>> {
        let change = |_| {
            let bytes = [512, 4_096, 70_144, 600_064][self.random.random_range(0..4)];
            let offset = self.random.random_range(CONSTANT_BYTES / 512..=(BYTES - bytes) / 512) * 512;
            let data = &mut self.model[offset..][..bytes];
            if self.random.random_ratio(1, 5) {
                data.fill(0);
                assert_eq!(self.client.zero(offset as u64, bytes as u32).unwrap(), 0);
            } else {
                self.random.fill_bytes(data);
                assert_eq!(self.client.write(offset as u64, data).unwrap(), 0);
            }
            offset as u64..(offset + bytes) as u64
        };
        (0..5).map(change).collect()
    }

    /// Freezes and folds a layer, and checks what a snapshot would read.
    fn freeze(&mut self) {
        let layer = self.disk.freeze().unwrap();
        let mut frozen = vec![0; BYTES];
        self.disk.frozen(layer).unwrap().source().read_at(0, &mut frozen).unwrap();
        assert!(frozen == self.model);
        self.disk.taken(layer);
        wait_for("end of folding", || self.disk.status().unwrap().frozen.is_empty());
    }

    fn snapshot(&mut self) -> Arc<MemorySource> {
        self.freeze();
        self.disk.committed();
        Arc::new(MemorySource::new(self.model.clone()))
    }

    fn check(&mut self) {
        assert!(self.client.read(0, BYTES).unwrap().unwrap() == self.model);
    }
}

#[test]
fn an_eviction_frees_all_space_but_that_of_a_users_image() {
    for origin in [Origin::UsersImage, Origin::ImportedImage, Origin::Snapshot] {
        let mut bench = Bench::new(origin, 0);
        let image = bench.model.clone();
        bench.check();
        bench.change();
        bench.change();
        let stored = bench.snapshot();
        assert!(bench.disk.cached_bytes() > MIB / 2);
        assert!(bench.disk.evict(stored, &[], u64::MAX).unwrap() > MIB / 2);
        wait_for("the space", || bench.disk.cached_bytes() < 32 << 10);
        bench.check();
        bench.freeze();
        bench.disk.check_image().unwrap();
        let is_intact = std::fs::read(bench.directory.path().join("image")).unwrap() == image;
        assert_eq!(is_intact, origin != Origin::ImportedImage);
    }
}

#[test]
fn nothing_is_evicted_before_the_first_snapshot() {
    let mut bench = Bench::new(Origin::ImportedImage, 0);
    bench.freeze();
    bench.disk.evict(Arc::new(MemorySource::new(vec![0; BYTES])), &[], u64::MAX).unwrap();
    bench.check();
}

#[test]
fn evictions_keep_what_no_snapshot_has_and_survive_kills() {
    for (seed, origin) in (0..).zip([Origin::UsersImage, Origin::ImportedImage, Origin::Snapshot]) {
        let mut bench = Bench::new(origin, seed);
        for round in 0..12 {
            bench.change();
            let stored = bench.snapshot();
            // A checkpoint has the first of these changes, a failed snapshot the second, and nothing the third.
            let logged = bench.change();
            bench.snapshot();
            bench.change();
            bench.freeze();
            bench.change();
            bench.disk.evict(stored, &logged, bench.random.random_range(0..8 * MIB)).unwrap();
            if round % 4 == 3 {
                kill_server(&bench.disk);
                bench.client = Client::connect(bench.disk.socket()).unwrap();
            }
            bench.check();
        }
    }
}

#[test]
fn a_read_during_an_eviction_gets_the_data() {
    let mut bench = Bench::new(Origin::UsersImage, 0);
    let constant = bench.model[..CONSTANT_BYTES].to_vec();
    let mut reader = Client::connect(bench.disk.socket()).unwrap();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for _ in 0..60 {
                assert_eq!(bench.client.write(0, &constant).unwrap(), 0);
                let stored = bench.snapshot();
                bench.disk.evict(stored, &[], u64::MAX).unwrap();
            }
        });
        while !writer.is_finished() {
            assert!(reader.read(0, CONSTANT_BYTES).unwrap().unwrap() == constant);
        }
    });
}
