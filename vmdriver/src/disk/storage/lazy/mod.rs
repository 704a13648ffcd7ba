//! A base whose chunks are fetched on demand, and cached in a file unless fetching them is quick.
//!
//! The prefetch caches chunks in order, up to a limit. It skips holes, yields to waiting reads, and waits for chunks in
//! transit.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use super::fetcher::{Chunk, Fetcher, for_each_chunk};
use super::layer::Layer;
use super::map::{Geometry, Unit};
use crate::limits::{PREFETCH_REST_FACTOR, PREFETCH_RETRY_MAX, PREFETCH_RETRY_MIN};

/// File name of the cache, which is a layer whose units are chunks.
pub(crate) const CACHE: &str = "base";

/// The geometry of the cache layer.
pub(crate) fn cache_geometry(disk_bytes: u64) -> Geometry {
    Geometry { layer: 0, disk_bytes, unit_bytes: sustain_proto::limits::CHUNK_BYTES as u64 }
}

/// The chunk cache and its source.
pub(crate) struct Lazy {
    cache: Layer,
    disk_bytes: u64,
    fetcher: Arc<Fetcher>,
}

impl Lazy {
    /// Opens the cache in this directory.
    pub(crate) fn open(dir: &Path, disk_bytes: u64, fetcher: Arc<Fetcher>) -> io::Result<Self> {
        let cache = Layer::open(dir, CACHE, cache_geometry(disk_bytes))?;
        cache.map().count()?;
        Ok(Self { cache, disk_bytes, fetcher })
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

    /// Fills the buffer, waiting for missing chunks.
    ///
    /// # Errors
    /// If a chunk is still unavailable when the read timeout expires.
    pub(crate) fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        for_each_chunk(offset, buffer, |number, at, part| {
            match self.cache.map().get(number)? {
                Unit::Data => self.cache.read(at, part)?,
                Unit::Zero => part.fill(0),
                Unit::Absent | Unit::Stored => {
                    let chunk = self.fetcher.demand(number)?;
                    chunk.read(at, part);
                    if !chunk.is_quick {
                        // A read must also succeed on a full disk.
                        let _ = self.keep(number, &chunk);
                    }
                }
            }
            Ok(())
        })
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
        for run in folded.map().present() {
            let (units, state) = run?;
            if state == Unit::Zero {
                self.release(folded.bytes_of(units))?;
            }
        }
        Ok(())
    }

    /// Frees the cached chunks within a byte range that the lowest layer hides.
    pub(crate) fn release(&self, bytes: Range<u64>) -> io::Result<()> {
        let size = self.cache.unit_bytes();
        let end = if bytes.end >= self.disk_bytes { self.chunks() } else { bytes.end / size };
        let chunks = bytes.start.div_ceil(size)..end;
        if chunks.is_empty() { Ok(()) } else { self.cache.zero_units(chunks) }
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
        let end = self.fetcher.next_data(chunk).min(self.chunks()).max(chunk);
        self.cache.map().set(chunk..end, Unit::Zero).map(|()| end)
    }

    /// Caches a chunk, or the part of it that lies within the base.
    fn keep(&self, number: u64, chunk: &Chunk) -> io::Result<()> {
        if chunk.has_markers() {
            return Err(io::Error::other("the chunk has lost sectors"));
        }
        let range = self.cache.bytes_of(number..number + 1);
        match &chunk.bytes {
            Some(bytes) => self.cache.write_units(number, &bytes[..(range.end - range.start) as usize]),
            None => self.cache.map().set(number..number + 1, Unit::Zero),
        }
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
    fn prefetch_one(&self, chunk: u64, stop: &AtomicBool) -> io::Result<bool> {
        while !stop.load(Ordering::Relaxed) {
            if self.cache.map().get(chunk)? != Unit::Absent {
                return Ok(true);
            }
            if self.fetcher.waiting().is_some() {
                std::thread::sleep(crate::limits::POLL_INTERVAL);
            } else if let Some(fetched) = self.fetcher.fetch(chunk, None).map_err(io::Error::other)? {
                return self.keep(chunk, &fetched).map(|()| true);
            } else {
                std::thread::sleep(PREFETCH_RETRY_MIN);
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests;
