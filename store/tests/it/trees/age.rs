//! A service that runs for a long time with retention, in accelerated time, must not get larger or slower.

use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sustain_store::Retention;

use super::*;
use crate::pack_lists::counting::Counting;

/// The highest or total figures of a fifth of the run.
#[derive(Debug, Default)]
struct Period {
    bytes: u64,
    packs: usize,
    snapshots: usize,
    disk_calls: u64,
    disk_bytes: u64,
    /// Only reported: other load would make an assertion flaky.
    seconds: f64,
}

/// The bytes that this process has allocated and not freed (mallinfo(3)).
#[expect(unsafe_code, reason = "the statistics of the C library's allocator have no safe wrapper")]
fn allocated_bytes() -> usize {
    #[repr(C)]
    struct Statistics {
        before: [usize; 4],
        in_mappings: usize,
        between: [usize; 2],
        in_arenas: usize,
        after: [usize; 2],
    }
    // SAFETY: This is the declaration of malloc.h, whose result has ten fields of the type `size_t`.
    unsafe extern "C" {
        safe fn mallinfo2() -> Statistics;
    }
    let statistics = mallinfo2();
    statistics.in_mappings + statistics.in_arenas
}

struct Run {
    snapshots: u64,
    step_ms: u64,
    rebase_after: u64,
    retention: Retention,
    disk_chunks: u64,
}

/// Each snapshot changes a page of a small memory and two random pages of a disk. The last fifth of the run is compared
/// with the third, and `measure` is called at the end of both.
fn run(
    Run { snapshots, step_ms, rebase_after, retention, disk_chunks }: Run,
    mut measure: impl FnMut(&Store),
) {
    let (dir, counting) = (tempfile::tempdir().unwrap(), Counting::default());
    let store = open_on(dir.path(), Arc::new(counting.clone()));
    let mut random = StdRng::seed_from_u64(1);
    let (mut ram, mut disk) = (Image::zeros(8), Image::zeros(disk_chunks));
    (0..disk_chunks).for_each(|position| _ = disk.write(position * 16, position, 1_000));
    let mut push = begin_at(&store, "mail", 0);
    push.ingest(&region("ram"), &ram).unwrap();
    push.ingest(&region("disk"), &disk).unwrap();
    push.commit().unwrap();
    let mut periods: [Period; 5] = Default::default();
    for number in 0..snapshots {
        let (period, started) = (&mut periods[(number * 5 / snapshots) as usize], Instant::now());
        let in_ram = [ram.write(random.random_range(0..8) * 16, random.random(), 200)];
        let on_disk =
            [(); 2].map(|()| disk.write(random.random_range(0..disk_chunks) * 16, random.random(), 1_000));
        counting.take();
        let mut push = begin_at(&store, "mail", number * step_ms);
        push.ingest_changes(&region("ram"), &ram, &in_ram).unwrap();
        push.ingest_changes(&region("disk"), &disk, &on_disk).unwrap();
        push.commit().unwrap();
        let is_due = (number + 1) % rebase_after == 0;
        if is_due {
            let now_ms = number * step_ms;
            rebase_with(
                &store,
                RebaseOptions { retention, now_ms, is_followed: true, ..RebaseOptions::default() },
            );
        }
        let work = counting.take();
        period.disk_calls += work.calls;
        period.disk_bytes += work.bytes;
        period.seconds += started.elapsed().as_secs_f64();
        if is_due {
            let all = files(dir.path());
            period.bytes = period.bytes.max(all.iter().map(|file| file.metadata().unwrap().len()).sum());
            period.packs = period.packs.max(store.packs_listed().len());
            period.snapshots = period.snapshots.max(store.snapshots(None).unwrap().len());
        }
        if [snapshots * 3 / 5, snapshots].contains(&(number + 1)) {
            measure(&store);
        }
    }
    periods.iter().for_each(|period| eprintln!("{period:?}"));
    disk.check_at(
        &store.open_snapshot(store.resolve("mail@latest").unwrap()).unwrap(),
        "disk",
        0..disk_chunks,
    );
    verify_good(&store);
    let [_, _, middle, _, last] = periods;
    let is_level = |middle: u64, last: u64| last <= middle + middle / 4;
    assert!(is_level(middle.bytes, last.bytes) && is_level(middle.packs as u64, last.packs as u64));
    assert!(is_level(middle.disk_calls, last.disk_calls) && is_level(middle.disk_bytes, last.disk_bytes));
    // Each retained snapshot may keep its base.
    assert!(last.snapshots as u32 <= 2 * (retention.keep_hourly + retention.keep_daily) + 1);
}

#[test]
fn space_packs_and_work_stay_level() {
    let retention = Retention { keep_hourly: 3, keep_daily: 2, ..Retention::NOTHING };
    run(Run { snapshots: 600, step_ms: 1_800_000, rebase_after: 15, retention, disk_chunks: 60 }, |_| {});
}

/// It covers 23 days. Memory is compared only here, where no other test runs at the same time.
///
/// The block cache holds 32 or 128 MiB, depending on how fast this host pushes, so memory is measured after the store
/// has emptied it. Resident memory would also count what the allocator keeps of that cache and of earlier tests.
#[test]
#[ignore = "long; make test-long runs it"]
fn long_space_packs_memory_and_work_stay_level_over_100_000_snapshots() {
    let retention = Retention { keep_hourly: 24, keep_daily: 7, ..Retention::NOTHING };
    let mut allocated = Vec::new();
    let measure = |store: &Store| {
        std::thread::sleep(Duration::from_secs(60));
        store.shrink_idle_cache();
        allocated.push(allocated_bytes());
    };
    run(
        Run { snapshots: 100_000, step_ms: 20_000, rebase_after: 100, retention, disk_chunks: 4_096 },
        measure,
    );
    eprintln!("allocated bytes: {allocated:?}");
    assert!(allocated[1] <= allocated[0] + (4 << 20));
}
