//! Fetches the chunks of a stored snapshot, keeps the latest in memory, and reads ahead of a sequential reader.
//!
//! ```text
//! read ── in memory? ── no ── fetch in flight? ── no ── fetch
//!                                              └ yes: wait for it
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{is_zero, markers};

use super::read_timeout::ReadTimeout;
use crate::driver::{BlockSource, ChunkContent, Unavailable, chunk_bytes};
use crate::limits::{
    DEMAND_LOOK_INTERVAL, DEMAND_RETRY_INTERVAL, READ_AHEAD_CHUNKS_MAX, READ_AHEAD_RUN_MIN, RECENT_CHUNKS_MAX,
};

const CHUNK: u64 = CHUNK_BYTES as u64;

/// Who needs a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    Demand,
    Prefetch,
}

/// The answer to a request for a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Supplied {
    Zero,
    /// The chunk is in the buffer.
    Data,
    /// The same for a chunk that is [quick](BlockSource::is_quick).
    QuickData,
    /// The chunk is in transit. Only a prefetch gets this answer.
    Later,
}

/// A [`BlockSource`] that tells all about a chunk in one answer.
pub(crate) trait Supplier: Send + Sync {
    fn supply(&self, chunk: u64, need: Need, buffer: &mut [u8]) -> Result<Supplied, Unavailable>;

    /// See [`BlockSource::next_data`].
    fn first_data(&self, chunk: u64) -> u64;

    /// See [`BlockSource::may_be_lost`].
    fn is_lossy(&self, chunk: u64) -> Result<bool, Unavailable>;
}

impl<T: BlockSource + ?Sized> Supplier for T {
    fn supply(&self, chunk: u64, need: Need, buffer: &mut [u8]) -> Result<Supplied, Unavailable> {
        let content = match need {
            Need::Demand => Some(self.read_chunk(chunk, buffer)?),
            Need::Prefetch => self.prefetch_chunk(chunk, buffer)?,
        };
        Ok(match content {
            None => Supplied::Later,
            Some(ChunkContent::Zero) => Supplied::Zero,
            Some(ChunkContent::Data) if is_zero(buffer) => Supplied::Zero,
            Some(ChunkContent::Data) if self.is_quick(chunk) => Supplied::QuickData,
            Some(ChunkContent::Data) => Supplied::Data,
        })
    }

    fn first_data(&self, chunk: u64) -> u64 {
        self.next_data(chunk)
    }

    fn is_lossy(&self, chunk: u64) -> Result<bool, Unavailable> {
        Ok(self.may_be_lost(chunk))
    }
}

/// A chunk that has been fetched.
#[derive(Debug)]
pub(crate) struct Chunk {
    /// `None` if it is all zeros.
    pub(super) bytes: Option<Vec<u8>>,
    pub(super) is_quick: bool,
}

impl Chunk {
    /// Whether it may be healed in a later snapshot, so that no cache may keep it.
    pub(super) fn has_markers(&self) -> bool {
        self.bytes.as_ref().is_some_and(|bytes| markers(0, bytes).next().is_some())
    }

    /// Fills a part of the chunk, which begins at this offset of the disk.
    pub(super) fn read(&self, offset: u64, part: &mut [u8]) {
        match &self.bytes {
            Some(bytes) => part.copy_from_slice(&bytes[(offset % CHUNK) as usize..][..part.len()]),
            None => part.fill(0),
        }
    }
}

/// Divides a read at the boundaries of chunks, and passes each part with its chunk's number and its offset.
pub(super) fn for_each_chunk(
    mut offset: u64,
    mut buffer: &mut [u8],
    mut read: impl FnMut(u64, u64, &mut [u8]) -> io::Result<()>,
) -> io::Result<()> {
    while !buffer.is_empty() {
        let (part, rest) = buffer.split_at_mut(buffer.len().min((CHUNK - offset % CHUNK) as usize));
        read(offset / CHUNK, offset, part)?;
        offset += part.len() as u64;
        buffer = rest;
    }
    Ok(())
}

/// The outcome of a fetch. A prefetch gets `None` while the chunk is in transit.
type Fetched = Result<Option<Arc<Chunk>>, Unavailable>;

/// A fetch in flight, which other readers can wait for.
#[derive(Debug, Default)]
struct Flight {
    result: Mutex<Option<Fetched>>,
    finished: Condvar,
}

#[derive(Debug, Default)]
struct State {
    recent: BTreeMap<u64, Arc<Chunk>>,
    /// The numbers of those chunks, oldest first.
    order: VecDeque<u64>,
    flights: BTreeMap<u64, Arc<Flight>>,
    /// The chunks that a sequential reader is about to need.
    ahead: VecDeque<u64>,
    /// The start times of the reads that are waiting for a chunk, in arrival order.
    waits: BTreeMap<u64, Instant>,
    next_ticket: u64,
    last_error: Option<String>,
}

impl State {
    /// Queues as many chunks after this one as precede it in memory. Returns whether it has queued any.
    fn plan_ahead(&mut self, chunk: u64, count: u64) -> bool {
        let earlier = self.recent.range(..chunk).rev().zip((0..chunk).rev());
        let run = earlier
            .take(READ_AHEAD_CHUNKS_MAX)
            .take_while(|((found, _), expected)| *found == expected)
            .count();
        if run < READ_AHEAD_RUN_MIN {
            return false;
        }
        let queued = self.ahead.len();
        // Half of the window is refilled at once, so that a thread is not woken for each chunk.
        let middle = chunk + run as u64 / 2;
        let is_known = |state: &Self, chunk| {
            state.recent.contains_key(&chunk)
                || state.flights.contains_key(&chunk)
                || state.ahead.contains(&chunk)
        };
        if !is_known(self, middle) {
            for next in chunk + 1..count.min(chunk + 1 + run as u64) {
                if self.ahead.len() < 2 * READ_AHEAD_CHUNKS_MAX && !is_known(self, next) {
                    self.ahead.push_back(next);
                }
            }
        }
        self.ahead.len() > queued
    }

    fn remember(&mut self, number: u64, chunk: Arc<Chunk>) {
        if chunk.has_markers() {
            return;
        }
        self.recent.insert(number, chunk);
        self.order.push_back(number);
        if self.order.len() > RECENT_CHUNKS_MAX {
            self.order.pop_front().and_then(|oldest| self.recent.remove(&oldest));
        }
    }
}

pub(crate) struct Fetcher {
    source: Box<dyn Supplier>,
    disk_bytes: u64,
    timeout: Arc<ReadTimeout>,
    state: Mutex<State>,
    queued: Condvar,
}

impl Fetcher {
    pub(crate) fn new(source: Box<dyn Supplier>, disk_bytes: u64, timeout: Arc<ReadTimeout>) -> Self {
        Self { source, disk_bytes, timeout, state: Mutex::default(), queued: Condvar::new() }
    }

    /// The error of the last fetch, if it failed.
    pub(crate) fn last_error(&self) -> Option<String> {
        self.state.lock().last_error.clone()
    }

    /// How long the oldest pending read has waited, if there is one.
    pub(crate) fn waiting(&self) -> Option<Duration> {
        self.state.lock().waits.values().next().map(Instant::elapsed)
    }

    #[cfg(test)]
    pub(super) fn waiting_count(&self) -> usize {
        self.state.lock().waits.len()
    }

    /// See [`BlockSource::next_data`].
    pub(super) fn next_data(&self, chunk: u64) -> u64 {
        self.source.first_data(chunk)
    }

    /// Whether bytes that were read at this offset include a lost sector.
    pub(super) fn has_lost(&self, offset: u64, bytes: &[u8]) -> io::Result<bool> {
        for (at, _) in markers(offset, bytes) {
            if self.source.is_lossy(at / CHUNK).map_err(io::Error::other)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Ensures that later reads get no chunk whose fetch has already begun.
    pub(super) fn forget(&self) {
        let mut state = self.state.lock();
        state.recent.clear();
        state.order.clear();
        state.flights.clear();
    }

    /// Fills the buffer, which must lie within the disk.
    pub(super) fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        for_each_chunk(offset, buffer, |chunk, at, part| self.demand(chunk).map(|chunk| chunk.read(at, part)))
    }

    /// Returns a chunk, and waits for it until the read timeout expires.
    pub(super) fn demand(&self, chunk: u64) -> io::Result<Arc<Chunk>> {
        let mut state = self.state.lock();
        if state.plan_ahead(chunk, self.disk_bytes.div_ceil(CHUNK)) {
            self.queued.notify_all();
        }
        if let Some(found) = state.recent.get(&chunk) {
            return Ok(found.clone());
        }
        let since = Instant::now();
        state.next_ticket += 1;
        let ticket = state.next_ticket;
        state.waits.insert(ticket, since);
        drop(state);
        let result = loop {
            match self.fetch(chunk, Some(since)) {
                Ok(Some(found)) => break Ok(found),
                // The fetch in flight was a prefetch, which has now yielded.
                Ok(None) => {}
                Err(error) if self.timeout.is_over(since, Instant::now()) => {
                    break Err(io::Error::other(error));
                }
                Err(_) => std::thread::sleep(DEMAND_RETRY_INTERVAL),
            }
        };
        self.state.lock().waits.remove(&ticket);
        result
    }

    /// Waits until a chunk is queued for a sequential reader, and fetches it if it is ready.
    pub(crate) fn read_ahead(&self) {
        let mut state = self.state.lock();
        self.queued.wait_while(&mut state, |state| state.ahead.is_empty());
        let Some(chunk) = state.ahead.pop_front().filter(|chunk| !state.flights.contains_key(chunk)) else {
            return;
        };
        drop(state);
        // The reader repeats a fetch that has failed.
        let _ = self.fetch(chunk, None);
    }

    /// Fetches a chunk, or joins a fetch in flight. `waiting_since` is `None` for a prefetch.
    pub(super) fn fetch(&self, chunk: u64, waiting_since: Option<Instant>) -> Fetched {
        let mut state = self.state.lock();
        if let Some(found) = state.recent.get(&chunk) {
            return Ok(Some(found.clone()));
        }
        if let Some(flight) = state.flights.get(&chunk).cloned() {
            drop(state);
            return flight
                .wait(|| waiting_since.is_some_and(|since| self.timeout.is_over(since, Instant::now())));
        }
        let flight = Arc::new(Flight::default());
        state.flights.insert(chunk, Arc::clone(&flight));
        drop(state);
        let result =
            self.fetch_alone(chunk, if waiting_since.is_some() { Need::Demand } else { Need::Prefetch });
        let mut state = self.state.lock();
        state.last_error = result.as_ref().err().map(|error| error.reason.clone());
        if state.flights.get(&chunk).is_some_and(|listed| Arc::ptr_eq(listed, &flight)) {
            state.flights.remove(&chunk);
            if let Ok(Some(fetched)) = &result {
                state.remember(chunk, fetched.clone());
            }
        }
        drop(state);
        *flight.result.lock() = Some(result.clone());
        flight.finished.notify_all();
        result
    }

    fn fetch_alone(&self, chunk: u64, need: Need) -> Fetched {
        let bytes = chunk_bytes(chunk, self.disk_bytes)
            .ok_or_else(|| Unavailable::new("the disk has no such chunk"))?;
        let mut buffer = vec![0; bytes];
        let supplied = self.source.supply(chunk, need, &mut buffer)?;
        let bytes = match supplied {
            Supplied::Later => return Ok(None),
            Supplied::Zero => None,
            Supplied::Data | Supplied::QuickData => Some(buffer),
        };
        Ok(Some(Arc::new(Chunk { bytes, is_quick: supplied == Supplied::QuickData })))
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
