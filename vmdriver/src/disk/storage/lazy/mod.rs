//! A base that fetches chunks on demand and caches them.
//!
//! ```text
//! read ── cached? ── no ── fetch in flight? ── no ── fetch, write, mark
//!                                           └ yes: wait for it
//! prefetch: every chunk in order; yields to waiting reads, and waits for chunks in transit
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::layer::Layer;
use super::map::{Geometry, Unit};
use super::read_timeout::ReadTimeout;
use crate::driver::{BlockSource, ChunkContent, Unavailable, chunk_bytes};
use crate::limits::{DEMAND_LOOK_INTERVAL, DEMAND_RETRY_INTERVAL, PREFETCH_RETRY_MAX, PREFETCH_RETRY_MIN};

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
    fetched: AtomicU64,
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
        let (data, zero) = cache.map().count();
        Ok(Self {
            cache,
            disk_bytes,
            source,
            flights: Mutex::new(BTreeMap::new()),
            fetched: AtomicU64::new(data + zero),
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
        (self.fetched.load(Ordering::Relaxed), self.chunks())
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

    /// Whether a chunk is known to be zero.
    pub(crate) fn is_zero_at(&self, offset: u64) -> bool {
        self.cache.map().get(offset / self.cache.unit_bytes()) == Unit::Zero
    }

    /// Fetches a chunk unless it is cached.
    fn ensure(&self, chunk: u64) -> io::Result<Unit> {
        let known = self.cache.map().get(chunk);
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
        result.map(|()| self.cache.map().get(chunk))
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
            if self.cache.map().get(chunk) != Unit::Absent {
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
        self.fetched.fetch_add(1, Ordering::Relaxed);
        Ok(true)
    }

    /// Fetches all missing chunks in order, until done or until `stop` is set.
    pub(crate) fn prefetch(&self, stop: &AtomicBool) {
        let mut pause = PREFETCH_RETRY_MIN;
        loop {
            let mut failed = false;
            for chunk in 0..self.chunks() {
                match self.prefetch_one(chunk, stop) {
                    Ok(false) => return,
                    Ok(true) => pause = PREFETCH_RETRY_MIN,
                    Err(error) => {
                        failed = true;
                        tracing::debug!(chunk, %error, "prefetch failed; will retry");
                        std::thread::sleep(pause);
                        pause = (pause * 2).min(PREFETCH_RETRY_MAX);
                    }
                }
            }
            if !failed {
                return;
            }
        }
    }

    /// Fetches a chunk once the source has it ready. Returns false if `stop` is set.
    fn prefetch_one(&self, chunk: u64, stop: &AtomicBool) -> Fetched {
        while !stop.load(Ordering::Relaxed) {
            if self.cache.map().get(chunk) != Unit::Absent {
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
