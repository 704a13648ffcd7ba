//! A base that fetches chunks on demand and caches them.
//!
//! ```text
//! read ── cached? ── no ── fetch in flight? ── no ── fetch, write, mark
//!                                           └ yes: wait for it
//! prefetch: chunks in order, up to a limit; skips holes, yields to waiting reads, and waits for chunks in transit
//! ```

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::layer::Layer;
use super::map::{Geometry, Unit};
use super::read_timeout::ReadTimeout;
use crate::driver::{BlockSource, ChunkContent, Unavailable, chunk_bytes};
use crate::limits::{
    DEMAND_LOOK_INTERVAL, DEMAND_RETRY_INTERVAL, PREFETCH_REST_FACTOR, PREFETCH_RETRY_MAX, PREFETCH_RETRY_MIN,
};

/// File name of the cache, which is a layer whose units are chunks.
pub(crate) const CACHE: &str = "base";

/// The geometry of the cache layer.
pub(crate) fn cache_geometry(disk_bytes: u64) -> Geometry {
    Geometry { layer: 0, disk_bytes, unit_bytes: sustain_proto::limits::CHUNK_BYTES as u64 }
}

/// Whether the chunk is now cached. A prefetch gets `false` while the chunk is in transit.
type Fetched = Result<bool, Unavailable>;

/// A fetch in flight, which other readers can wait for.
#[derive(Debug, Default)]
struct Flight {
    result: Mutex<Option<Fetched>>,
    finished: Condvar,
}

/// The start times of reads that are waiting for a chunk, in arrival order.
#[derive(Debug, Default)]
struct Waits {
    next_ticket: u64,
    since: BTreeMap<u64, Instant>,
}

/// The chunk cache and its source.
pub(crate) struct Lazy {
    cache: Layer,
    disk_bytes: u64,
    source: Box<dyn BlockSource>,
    flights: Mutex<BTreeMap<u64, Arc<Flight>>>,
    waits: Mutex<Waits>,
    timeout: Arc<ReadTimeout>,
    last_error: Mutex<Option<String>>,
}

impl Lazy {
    /// Opens the cache in this directory.
    pub(crate) fn open(
        dir: &Path,
        disk_bytes: u64,
        source: Box<dyn BlockSource>,
        timeout: Arc<ReadTimeout>,
    ) -> io::Result<Self> {
        let cache = Layer::open(dir, CACHE, cache_geometry(disk_bytes))?;
        cache.map().count()?;
        Ok(Self {
            cache,
            disk_bytes,
            source,
            flights: Mutex::new(BTreeMap::new()),
            waits: Mutex::default(),
            timeout,
            last_error: Mutex::new(None),
        })
    }

    /// The size of the base, which is less than that of a disk that has grown.
    pub(crate) fn bytes(&self) -> u64 {
        self.disk_bytes
    }

    fn chunks(&self) -> u64 {
        cache_geometry(self.disk_bytes).units()
    }

    /// The number of cached chunks, and the total.
    pub(crate) fn progress(&self) -> (u64, u64) {
        let (data, zero) = self.cache.map().count().unwrap_or_default();
        (data + zero, self.chunks())
    }

    /// The error of the last fetch, if it failed.
    pub(crate) fn last_error(&self) -> Option<String> {
        self.last_error.lock().clone()
    }

    /// How long the oldest pending read has waited, if there is one.
    pub(crate) fn waiting(&self) -> Option<Duration> {
        self.waits.lock().since.values().next().map(Instant::elapsed)
    }

    /// Fills the buffer, waiting for missing chunks.
    ///
    /// # Errors
    /// If a chunk is still unavailable when the read timeout expires.
    pub(crate) fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let size = self.cache.unit_bytes();
        let end = offset + buffer.len() as u64;
        let mut at = offset;
        while at < end {
            let chunk = at / size;
            let stop = end.min((chunk + 1) * size);
            let part = &mut buffer[(at - offset) as usize..(stop - offset) as usize];
            match self.ensure(chunk)? {
                Unit::Data => self.cache.read(at, part)?,
                _ => part.fill(0),
            }
            at = stop;
        }
        Ok(())
    }

    /// The end of the part at the start of a byte range, and whether it is known to be zero.
    pub(crate) fn next_part(&self, range: Range<u64>) -> io::Result<(u64, bool)> {
        let size = self.cache.unit_bytes();
        let run = self.cache.map().runs(range.start / size..range.end.div_ceil(size)).next().transpose()?;
        Ok(run.map_or((range.end, false), |(chunks, state)| {
            (self.cache.bytes_of(chunks).end, state == Unit::Zero)
        }))
    }

    /// Asks the source which chunks in a byte range are zero, without fetching any.
    pub(crate) fn find_holes(&self, range: Range<u64>) -> io::Result<()> {
        let size = self.cache.unit_bytes();
        let (mut chunk, end) = (range.start / size, range.end.min(self.disk_bytes) / size);
        while let Some(absent) = self.next_absent(chunk..end)? {
            chunk = self.mark_hole(absent)?.max(absent + 1);
        }
        Ok(())
    }

    /// Frees the cached chunks that a layer has zeroed, once it is folded into the lowest one. That layer hides them
    /// from every reader for good.
    pub(crate) fn release_zeroed(&self, folded: &Layer) -> io::Result<()> {
        let size = self.cache.unit_bytes();
        for run in folded.map().present() {
            let (units, state) = run?;
            let bytes = folded.bytes_of(units);
            let chunks = bytes.start.div_ceil(size)..bytes.end.min(self.disk_bytes) / size;
            if state == Unit::Zero && !chunks.is_empty() {
                self.cache.zero_units(chunks)?;
            }
        }
        Ok(())
    }

    /// The first of these chunks that is not cached.
    fn next_absent(&self, mut chunks: Range<u64>) -> io::Result<Option<u64>> {
        while !chunks.is_empty() {
            if self.cache.map().get(chunks.start)? == Unit::Absent {
                return Ok(Some(chunks.start));
            }
            let cached = self.cache.map().runs(chunks.clone()).next().transpose()?;
            chunks.start = cached.map_or(chunks.end, |(cached, _)| cached.end);
        }
        Ok(None)
    }

    /// Caches the source's hole that begins at this chunk, if there is one. Returns its end.
    fn mark_hole(&self, chunk: u64) -> io::Result<u64> {
        let end = self.source.next_data(chunk).min(self.chunks()).max(chunk);
        self.cache.map().set(chunk..end, Unit::Zero).map(|()| end)
    }

    fn is_cached(&self, chunk: u64) -> Fetched {
        self.cache.map().get(chunk).map(|state| state != Unit::Absent).map_err(Unavailable::new)
    }

    /// Fetches a chunk unless it is cached.
    fn ensure(&self, chunk: u64) -> io::Result<Unit> {
        let known = self.cache.map().get(chunk)?;
        if known != Unit::Absent {
            return Ok(known);
        }
        let ticket = {
            let mut waits = self.waits.lock();
            waits.next_ticket += 1;
            let ticket = waits.next_ticket;
            waits.since.insert(ticket, Instant::now());
            ticket
        };
        let result = self.demand(chunk);
        self.waits.lock().since.remove(&ticket);
        result.and_then(|()| self.cache.map().get(chunk))
    }

    fn demand(&self, chunk: u64) -> io::Result<()> {
        let since = Instant::now();
        loop {
            match self.fetch(chunk, Some(since)) {
                Ok(true) => return Ok(()),
                // The fetch in flight was a prefetch, which has now yielded.
                Ok(false) => {}
                Err(error) if self.timeout.is_over(since, Instant::now()) => {
                    return Err(io::Error::other(error));
                }
                Err(_) => std::thread::sleep(DEMAND_RETRY_INTERVAL),
            }
        }
    }

    /// Fetches a chunk, or joins a fetch in flight. `waiting_since` is `None` for a prefetch.
    fn fetch(&self, chunk: u64, waiting_since: Option<Instant>) -> Fetched {
        let flight = {
            let mut flights = self.flights.lock();
            if self.is_cached(chunk)? {
                return Ok(true);
            }
            if let Some(flight) = flights.get(&chunk) {
                let flight = Arc::clone(flight);
                drop(flights);
                return flight
                    .wait(|| waiting_since.is_some_and(|since| self.timeout.is_over(since, Instant::now())));
            }
            let flight = Arc::new(Flight::default());
            flights.insert(chunk, Arc::clone(&flight));
            flight
        };
        let result = self.fetch_alone(chunk, waiting_since.is_none());
        *self.last_error.lock() = result.as_ref().err().map(|error| error.reason.clone());
        self.flights.lock().remove(&chunk);
        *flight.result.lock() = Some(result.clone());
        flight.finished.notify_all();
        result
    }

    fn fetch_alone(&self, chunk: u64, prefetch: bool) -> Fetched {
        let bytes = chunk_bytes(chunk, self.disk_bytes)
            .ok_or_else(|| Unavailable::new("the disk has no such chunk"))?;
        let mut buffer = vec![0; bytes];
        let content = if prefetch {
            let Some(content) = self.source.prefetch_chunk(chunk, &mut buffer)? else { return Ok(false) };
            content
        } else {
            self.source.read_chunk(chunk, &mut buffer)?
        };
        let kept = match content {
            ChunkContent::Data => self.cache.write_units(chunk, &buffer),
            ChunkContent::Zero => self.cache.map().set(chunk..chunk + 1, Unit::Zero),
        };
        kept.map_err(|error| Unavailable::new(format_args!("cannot cache the chunk: {error}")))?;
        Ok(true)
    }

    /// Fetches missing chunks in order, until all are cached, the cache holds `bytes_max`, or `stop` is set.
    pub(crate) fn prefetch(&self, bytes_max: u64, stop: &AtomicBool) -> io::Result<()> {
        let mut pause = PREFETCH_RETRY_MIN;
        let mut next = 0;
        while self.cache.map().count()?.0 * self.cache.unit_bytes() < bytes_max {
            let Some(chunk) = self.next_absent(next..self.chunks())? else {
                // Chunks that failed get another round.
                if std::mem::take(&mut next) == 0 {
                    break;
                }
                continue;
            };
            next = chunk + 1;
            let began = Instant::now();
            match self.prefetch_one(chunk, stop) {
                Ok(false) => break,
                Ok(true) => {
                    std::thread::sleep((began.elapsed() * PREFETCH_REST_FACTOR).min(PREFETCH_RETRY_MIN));
                    pause = PREFETCH_RETRY_MIN;
                    if self.cache.map().get(chunk)? == Unit::Zero {
                        next = self.mark_hole(next)?;
                    }
                }
                Err(error) => {
                    tracing::debug!(chunk, %error, "prefetch failed; will retry");
                    std::thread::sleep(pause);
                    pause = (pause * 2).min(PREFETCH_RETRY_MAX);
                }
            }
        }
        Ok(())
    }

    /// Fetches a chunk once the source has it ready. Returns false if `stop` is set.
    fn prefetch_one(&self, chunk: u64, stop: &AtomicBool) -> Fetched {
        while !stop.load(Ordering::Relaxed) {
            if self.is_cached(chunk)? {
                return Ok(true);
            }
            if self.waiting().is_some() {
                std::thread::sleep(crate::limits::POLL_INTERVAL);
            } else if self.fetch(chunk, None)? {
                return Ok(true);
            } else {
                std::thread::sleep(PREFETCH_RETRY_MIN);
            }
        }
        Ok(false)
    }
}

impl Flight {
    fn wait(&self, is_over: impl Fn() -> bool) -> Fetched {
        let mut result = self.result.lock();
        loop {
            if let Some(result) = &*result {
                return result.clone();
            }
            if is_over() {
                return Err(Unavailable::new("the fetch timed out"));
            }
            self.finished.wait_for(&mut result, DEMAND_LOOK_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests;
