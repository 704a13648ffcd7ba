//! Seeded histories of pushes, rebases, collections and key changes, compared with plain arrays.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sustain_proto::{PinName, Region, chunk_count};
use sustain_store::{RebasePolicy, RestoreTarget, Retention, StoreFormat};

use super::*;

type State = BTreeMap<&'static str, Image>;

/// Positions on both sides of the boundaries between nodes of each level.
const POSITIONS: [u64; 12] = [0, 1, 2, 3, 127, 128, 129, 16_383, 16_384, 16_385, (1 << 21) - 1, 1 << 21];

struct World {
    dir: tempfile::TempDir,
    store: Store,
    random: StdRng,
    now: State,
    /// The contents of each snapshot, by number.
    history: Vec<State>,
    pinned: BTreeSet<u64>,
}

impl World {
    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.random.random_range(0..from.len())]
    }

    fn size(&mut self) -> u64 {
        (self.pick(&POSITIONS) + 1) * CHUNK - self.pick(&[0, 0, 1, 5_000, CHUNK])
    }

    fn mutate(&mut self) {
        let name = self.pick(&["ram", "ram", "disk", "disk", "device"]);
        let (size, seed) = (self.size(), self.random.random_range(0..40));
        let [from, to] = [(); 2].map(|()| self.pick(&POSITIONS) * CHUNK / PAGE);
        let (page, action) = (to + self.pick(&[0, 1, 15]), self.random.random_range(0..60));
        let earlier = self.history.get(self.random.random_range(0..=self.history.len()));
        let image = self.now.entry(name).or_insert_with(|| Image::zeros((1 << 21) + 1));
        let pages = image.bytes.div_ceil(PAGE);
        match action {
            0..3 => image.resize(size),
            3..6 => image.resize(image.bytes.max(size)),
            6 => drop(self.now.remove(name)),
            7..11 => self.now = earlier.cloned().unwrap_or_default(),
            11..16 => image.pages.retain(|page, _| !(to..to + 16).contains(page)),
            16..24 if (to + 16) * PAGE <= image.bytes => {
                let copied: Vec<_> = image
                    .pages
                    .range(from..from + 16)
                    .map(|(at, data)| (at - from + to, data.clone()))
                    .collect();
                image.pages.retain(|page, _| !(to..to + 16).contains(page));
                image.pages.extend(copied);
            }
            // More chunks than a rebase rewrites for an older snapshot.
            24 => (0..pages).step_by(16).take(270).for_each(|page| _ = image.write(page, page + seed, 8)),
            _ if page < pages => _ = image.write(page, seed, 700),
            _ => {}
        }
    }

    fn push(&mut self) {
        (0..self.random.random_range(0..8)).for_each(|_| self.mutate());
        let mut push = begin_at(&self.store, "mail", self.history.len() as u64 * 1_000_000);
        let mut names: Vec<_> = self.now.keys().copied().collect();
        names.rotate_left(self.random.random_range(0..20) / 19 % self.now.len().max(1));
        for name in names {
            let (new, old) = (&self.now[name], self.history.last().and_then(|state| state.get(name)));
            let Some(old) = old.filter(|old| old.bytes <= new.bytes && self.random.random_bool(0.7)) else {
                push.ingest(&region(name), new).unwrap();
                continue;
            };
            let pages =
                old.pages.keys().chain(new.pages.keys()).filter(|at| old.pages.get(at) != new.pages.get(at));
            let changed: Vec<_> = pages.map(|page| page * PAGE..(page + 1) * PAGE).collect();
            if old.bytes < new.bytes {
                push.ingest_grown(&region(name), new, &changed).unwrap();
            } else {
                // A stale first pass, as when memory is copied while the guest runs.
                let stale = &self.history[self.random.random_range(0..self.history.len())];
                let stale = stale.get(name).filter(|stale| stale.bytes == new.bytes).unwrap_or(old);
                push.ingest_changes(&region(name), stale, &changed).unwrap();
                push.ingest_changes(&region(name), new, &changed).unwrap();
            }
        }
        assert_eq!(push.commit().unwrap().seq, self.history.len() as u64 + 1);
        self.history.push(self.now.clone());
    }

    fn rebase(&mut self) {
        let all = self.store.snapshots(None).unwrap();
        let options = RebaseOptions {
            promote: Some(all[all.len().saturating_sub(self.pick(&[1, 1, 1, 2, 3, 6]))].id),
            retention: Retention { keep_last: self.pick(&[0, 1, 3]), keep_hourly: 2, ..Retention::NOTHING },
            now_ms: u64::MAX,
            policy: RebasePolicy { dead_percent: self.pick(&[0, 30, 100]), ..RebasePolicy::default() },
            is_followed: self.random.random(),
            ..RebaseOptions::default()
        };
        if self.random.random_bool(0.2) {
            let options = RebaseOptions { promote: None, ..options };
            let prepared = self.store.prepare_gc(&service("mail"), options, &NoProgress).unwrap();
            prepared.commit(Duration::ZERO).unwrap();
            return;
        }
        let mut prepared = self.store.prepare_rebase_with(&service("mail"), options, &NoProgress).unwrap();
        for _ in 0..self.pick(&[0, 0, 1, 2]) {
            self.push();
            if self.random.random() {
                let staged = prepared.stage(&NoProgress).unwrap();
                assert!(staged.iter().all(|pack| self.store.read_pack(pack.id).is_ok()));
            }
        }
        prepared.commit(Duration::ZERO).unwrap();
    }

    fn step(&mut self) {
        match self.random.random_range(0..40) {
            0..9 => self.rebase(),
            9 => _ = self.store.change_key(&service("mail")).unwrap(),
            10 => {
                let seq = self.history.len() as u64;
                let name = PinName::new(format!("pin-{seq}")).unwrap();
                self.store.pin(self.store.resolve("mail@latest").unwrap(), &name).unwrap();
                self.pinned.insert(seq);
            }
            11..14 => self.store = create(self.dir.path()),
            14..16 => {
                self.store.upgrade().unwrap();
                if self.random.random() {
                    self.store.upgrade_service(&service("mail"), &NoProgress).unwrap();
                }
            }
            _ => self.push(),
        }
    }

    fn check(&self, id: SnapshotId) -> SnapshotReader {
        let reader = self.store.open_snapshot(id).unwrap();
        let state = &self.history[reader.manifest().seq as usize - 1];
        let sizes: BTreeMap<_, _> = reader.regions().iter().map(|it| (it.name.as_str(), it.bytes)).collect();
        assert_eq!(sizes, state.iter().map(|(name, image)| (*name, image.bytes)).collect());
        for (name, image) in state {
            let written = image.written();
            assert!(
                reader.data_positions(&region(name)).all(|position| written.binary_search(&position).is_ok())
            );
            let sample =
                written.iter().enumerate().filter(|(number, at)| number % 50 == 0 || POSITIONS.contains(at));
            image.check_at(&reader, name, sample.map(|(_, position)| *position));
        }
        reader
    }

    /// Checks every snapshot by a restore, and the differences between neighbours.
    fn check_all(&self) {
        let all = self.store.snapshots(None).unwrap();
        assert!(self.pinned.iter().all(|seq| all.iter().any(|info| info.seq == *seq)));
        assert!(self.store.pins().unwrap().iter().all(|pin| pin.snapshot.is_some()));
        let readers: Vec<_> = all.iter().map(|info| self.check(info.id)).collect();
        for (reader, info) in readers.iter().zip(&all) {
            let (files, state) = (Files::default(), &self.history[info.seq as usize - 1]);
            let report = reader.restore(&files, &NoProgress).unwrap();
            let mut chunks = 0;
            for (name, image) in state {
                for (position, expected) in image.written().into_iter().map(|at| (at, image.chunk(at))) {
                    let mut found = vec![0; expected.len()];
                    files.0.lock()[*name].read_exact_at(&mut found, position * CHUNK).unwrap();
                    assert!(found == expected, "chunk {position} of {name} in {reader:?}");
                    chunks += u64::from(!sustain_proto::is_zero(&expected));
                }
            }
            assert_eq!(report.chunks, chunks);
        }
        for pair in readers.windows(2) {
            for name in ["ram", "disk", "device"].map(region) {
                let with_data: BTreeSet<u64> =
                    pair.iter().flat_map(|reader| reader.data_positions(&name)).collect();
                let differs = |at: &u64| pair[0].chunk_id(&name, *at) != pair[1].chunk_id(&name, *at);
                let found = pair[0].differing(&pair[1], &name).unwrap();
                assert!(found.into_iter().flatten().eq(with_data.into_iter().filter(differs)));
            }
        }
        verify_good(&self.store);
    }
}

/// Restores into sparse anonymous files.
#[derive(Default)]
struct Files(parking_lot::Mutex<BTreeMap<String, std::fs::File>>);

impl RestoreTarget for Files {
    fn open(&self, region: &Region) -> io::Result<Option<std::fs::File>> {
        assert!(chunk_count(region.bytes) <= (1 << 21) + 1);
        let file = std::fs::File::from(rustix::fs::memfd_create("region", rustix::fs::MemfdFlags::CLOEXEC)?);
        self.0.lock().insert(region.name.to_string(), file.try_clone()?);
        Ok(Some(file))
    }
}

fn run(seed: u64, steps: usize) {
    eprintln!("seed {seed}");
    let dir = tempfile::tempdir().unwrap();
    let format = if seed.is_multiple_of(3) { StoreFormat::V1 } else { StoreFormat::V2 };
    let store =
        Store::open_as(dir.path(), StoreOptions { create: true, ..StoreOptions::default() }, format).unwrap();
    let (now, history, pinned) = Default::default();
    let mut world = World { dir, store, random: StdRng::seed_from_u64(seed), now, history, pinned };
    world.push();
    for step in 1..=steps {
        world.step();
        world.check(world.store.resolve("mail@latest").unwrap());
        if step % 30 == 0 {
            world.check_all();
        }
    }
    assert_eq!(world.store.remove_unlisted(true).unwrap().packs, 0);
}

#[test]
fn any_history_matches_plain_arrays() {
    (0..3).for_each(|seed| run(seed, 60));
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_any_history_matches_plain_arrays() {
    (3..60).for_each(|seed| run(seed, 150));
}
