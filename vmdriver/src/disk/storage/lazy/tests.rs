//! On-demand fetching: deduplication, retries, and priority of reads over prefetch.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use parking_lot::Mutex;

use super::*;
use crate::disk::storage::read_timeout::ReadTimeout;
use crate::driver::{BlockSource, ChunkContent, Unavailable};

const CHUNK: u64 = sustain_proto::limits::CHUNK_BYTES as u64;
/// The last chunk is short.
const BYTES: u64 = 9 * CHUNK + 512;

/// A source that records requests, and can be made to fail or block.
#[derive(Default)]
struct Source {
    asked: Mutex<Vec<u64>>,
    fails: AtomicBool,
    /// Prefetches of this and later chunks are deferred.
    near: Option<u64>,
    is_quick: bool,
    gate: Option<(SyncSender<u64>, Mutex<Receiver<()>>)>,
}

impl BlockSource for Arc<Source> {
    fn bytes(&self) -> u64 {
        BYTES
    }

    fn read_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<ChunkContent, Unavailable> {
        self.asked.lock().push(chunk);
        if let Some((sender, gate)) = &self.gate {
            sender.send(chunk).unwrap();
            gate.lock().recv().unwrap();
        }
        if self.fails.load(Ordering::SeqCst) {
            return Err(Unavailable::new("no peer has it"));
        }
        if chunk == 3 {
            return Ok(ChunkContent::Zero);
        }
        buffer.fill(chunk as u8 + 1);
        Ok(ChunkContent::Data)
    }

    fn prefetch_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<Option<ChunkContent>, Unavailable> {
        if self.near.is_some_and(|near| chunk >= near) {
            Ok(None)
        } else {
            self.read_chunk(chunk, buffer).map(Some)
        }
    }

    fn is_quick(&self, _: u64) -> bool {
        self.is_quick
    }
}

fn open(dir: &Path, source: &Arc<Source>) -> Lazy {
    let timeout = Arc::new(ReadTimeout::new(Duration::from_millis(50)));
    Lazy::open(dir, BYTES, Arc::new(Fetcher::new(Box::new(Arc::clone(source)), BYTES, timeout))).unwrap()
}

fn make(source: Source) -> (tempfile::TempDir, Arc<Source>, Lazy) {
    let dir = tempfile::tempdir().unwrap();
    Layer::create(dir.path(), CACHE, cache_geometry(BYTES), true).unwrap();
    let source = Arc::new(source);
    let lazy = open(dir.path(), &source);
    (dir, source, lazy)
}

#[test]
fn only_chunks_that_are_zeroed_entirely_leave_the_cache() {
    let (dir, _, lazy) = make(Source::default());
    let mut expected = vec![0; BYTES as usize];
    lazy.read(0, &mut expected).unwrap();
    let geometry = Geometry { layer: 1, disk_bytes: 2 * BYTES, unit_bytes: CHUNK / 16 };
    let folded = Layer::create(dir.path(), "folded", geometry, true).unwrap();
    folded.zero_units(1..47).unwrap();
    folded.zero_units(200..250).unwrap();
    let (cached, _) = lazy.cache.map().count().unwrap();
    lazy.release_zeroed(&folded).unwrap();
    assert_eq!(lazy.cache.map().count().unwrap().0, cached - 1);
    expected[CHUNK as usize..2 * CHUNK as usize].fill(0);
    let mut found = vec![0; BYTES as usize];
    lazy.read(0, &mut found).unwrap();
    assert!(found == expected);
}

#[test]
fn each_chunk_is_fetched_once_and_kept_across_a_restart() {
    let (dir, source, lazy) = make(Source::default());
    let mut buffer = vec![9; 2 * CHUNK as usize];
    lazy.read(2 * CHUNK + 5, &mut buffer).unwrap();
    let (two, rest) = buffer.split_at(CHUNK as usize - 5);
    let (three, four) = rest.split_at(CHUNK as usize);
    assert!(two.iter().all(|b| *b == 3) && three.iter().all(|b| *b == 0) && four == [5; 5]);
    assert_eq!((lazy.progress(), lazy.next_part(3 * CHUNK..BYTES).unwrap()), ((3, 10), (4 * CHUNK, true)));
    drop(lazy);
    let lazy = open(dir.path(), &source);
    assert_eq!(lazy.progress(), (3, 10));
    lazy.prefetch(u64::MAX, &AtomicBool::new(false)).unwrap();
    assert_eq!(lazy.progress(), (10, 10));
    source.fails.store(true, Ordering::SeqCst);
    let mut last = [0; 512];
    lazy.read(9 * CHUNK, &mut last).unwrap();
    assert_eq!(last, [10; 512]);
    assert_eq!(*source.asked.lock(), [2, 3, 4, 0, 1, 5, 6, 7, 8, 9]);
}

#[test]
fn the_prefetch_ends_at_its_limit_and_the_rest_is_read_on_demand() {
    let (_dir, source, lazy) = make(Source::default());
    lazy.prefetch(4 * CHUNK, &AtomicBool::new(false)).unwrap();
    let mut byte = [0];
    lazy.read(8 * CHUNK, &mut byte).unwrap();
    assert_eq!((byte, source.asked.lock().as_slice()), ([9], [0, 1, 2, 3, 4, 8].as_slice()));
}

#[test]
fn an_unavailable_chunk_times_out_and_can_be_read_later() {
    let (_dir, source, lazy) = make(Source::default());
    source.fails.store(true, Ordering::SeqCst);
    let error = lazy.read(0, &mut [0]).unwrap_err();
    assert!(error.to_string().contains("no peer has it"), "{error}");
    assert!(lazy.fetcher.last_error().is_some());
    source.fails.store(false, Ordering::SeqCst);
    let mut byte = [0];
    lazy.read(0, &mut byte).unwrap();
    assert_eq!((byte, lazy.fetcher.last_error()), ([1], None));
}

#[test]
fn readers_of_one_chunk_share_one_fetch() {
    let (sender, asked) = sync_channel(8);
    let (open_gate, gate) = sync_channel(8);
    let (_dir, source, lazy) = make(Source { gate: Some((sender, Mutex::new(gate))), ..Source::default() });
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let mut byte = [0];
                lazy.read(7 * CHUNK, &mut byte).unwrap();
                assert_eq!(byte, [8]);
            });
        }
        assert_eq!(asked.recv().unwrap(), 7);
        // All four readers are waiting, one of them on the source.
        while lazy.fetcher.waiting_count() < 4 {
            std::thread::yield_now();
        }
        assert!(lazy.fetcher.waiting().is_some());
        open_gate.send(()).unwrap();
    });
    assert_eq!((source.asked.lock().as_slice(), lazy.fetcher.waiting()), ([7].as_slice(), None));
}

#[test]
fn prefetch_yields_to_a_waiting_reader() {
    let (sender, asked) = sync_channel(16);
    let (open_gate, gate) = sync_channel(16);
    let (_dir, source, lazy) = make(Source { gate: Some((sender, Mutex::new(gate))), ..Source::default() });
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| lazy.read(8 * CHUNK, &mut [0]).unwrap());
        assert_eq!(asked.recv().unwrap(), 8);
        scope.spawn(|| lazy.prefetch(u64::MAX, &stop).unwrap());
        assert!(
            asked.recv_timeout(Duration::from_millis(50)).is_err(),
            "prefetch ran while a reader was waiting"
        );
        for _ in 0..10 {
            open_gate.send(()).unwrap();
        }
    });
    assert_eq!(*source.asked.lock(), [8, 0, 1, 2, 3, 4, 5, 6, 7, 9]);
}

/// Regression: a prefetch that requested chunks from peers one by one delayed the guest's reads.
#[test]
fn prefetch_waits_for_chunks_in_transit_but_a_reader_does_not() {
    let (_dir, source, lazy) = make(Source { near: Some(5), ..Source::default() });
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| lazy.prefetch(u64::MAX, &stop).unwrap());
        while lazy.progress().0 < 5 {
            std::thread::yield_now();
        }
        let mut byte = [0];
        lazy.read(7 * CHUNK, &mut byte).unwrap();
        assert_eq!((byte, lazy.progress(), lazy.fetcher.last_error()), ([8], (6, 10), None));
        stop.store(true, Ordering::Relaxed);
    });
    assert_eq!(*source.asked.lock(), [0, 1, 2, 3, 4, 7]);
}

/// Regression: a read blocked for as long as its source did, which prolonged the snapshot pause.
#[test]
fn a_read_does_not_wait_for_a_fetch_that_hangs() {
    let (sender, asked) = sync_channel(1);
    let (open_gate, gate) = sync_channel(1);
    let (_dir, _source, lazy) = make(Source { gate: Some((sender, Mutex::new(gate))), ..Source::default() });
    std::thread::scope(|scope| {
        scope.spawn(|| lazy.fetcher.fetch(4, None).unwrap());
        assert_eq!(asked.recv().unwrap(), 4);
        let error = lazy.read(4 * CHUNK, &mut [0]).unwrap_err();
        assert!(error.to_string().contains("timed out"), "{error}");
        open_gate.send(()).unwrap();
    });
    let mut byte = [0];
    lazy.read(4 * CHUNK, &mut byte).unwrap();
    assert_eq!(byte, [5]);
}

#[test]
fn a_quick_chunk_is_kept_in_memory_but_not_on_the_disk() {
    let (_dir, source, lazy) = make(Source { is_quick: true, ..Source::default() });
    for offset in [0, 4_096] {
        let mut byte = [0];
        lazy.read(7 * CHUNK + offset, &mut byte).unwrap();
        assert_eq!(byte, [8]);
    }
    assert_eq!((source.asked.lock().as_slice(), lazy.progress().0), ([7].as_slice(), 0));
}

#[test]
fn a_sequential_reader_is_served_ahead() {
    let (_dir, source, lazy) = make(Source { is_quick: true, ..Source::default() });
    lazy.read(0, &mut vec![0; 5 * CHUNK as usize]).unwrap();
    (0..4).for_each(|_| lazy.fetcher.read_ahead());
    source.fails.store(true, Ordering::SeqCst);
    let mut byte = [0];
    lazy.read(8 * CHUNK, &mut byte).unwrap();
    assert_eq!((byte, source.asked.lock().len()), ([9], 9));
}

#[test]
fn a_fetch_from_before_an_eviction_serves_no_later_read() {
    let (sender, asked) = sync_channel(2);
    let (open_gate, gate) = sync_channel(2);
    let (_dir, source, lazy) = make(Source { gate: Some((sender, Mutex::new(gate))), ..Source::default() });
    std::thread::scope(|scope| {
        scope.spawn(|| lazy.fetcher.demand(4).unwrap());
        assert_eq!(asked.recv().unwrap(), 4);
        lazy.fetcher.forget();
        (0..2).for_each(|_| open_gate.send(()).unwrap());
    });
    lazy.fetcher.demand(4).unwrap();
    assert_eq!(*source.asked.lock(), [4, 4]);
}
