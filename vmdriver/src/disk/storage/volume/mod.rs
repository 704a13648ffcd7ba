//! The disk as NBD clients see it: reads, writes, zeroing and block status.
//!
//! Writes to the same chunk are mutually exclusive, because a partial block write must copy the rest of the block
//! from below. Reads take no chunk locks: they use a view of the layers, which stays readable while it is held.
//!
//! Each change is added to the disk's stream under the same locks, so the stream has the order of the layers.
//!
//! An eviction frees what a read may just have located, so a read that overlaps one is repeated.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use sustain_proto::DiskChange;

use super::base::Base;
use super::fetcher::Fetcher;
use super::layer::Layer;
use super::map::Unit;
use super::read_hold::ReadHold;
use super::read_list::ReadList;
use super::stack::Stack;
use super::trim_queue::TrimQueue;
use super::view::{Location, View};
use crate::disk::stream::client::{HoldClient, POSTPONED};
use crate::limits::{DISK_BLOCK_BYTES, TRIM_PORTION_BYTES, WRITE_REPEAT_TIME};

/// Number of chunk locks. Chunks are assigned to them round-robin.
const STRIPES: u64 = 64;
const STRIPE_BYTES: u64 = sustain_proto::limits::CHUNK_BYTES as u64;
/// Maximum bytes written or zeroed per lock acquisition, which bounds the wait of a freeze.
const WRITE_BYTES_MAX: u64 = 1 << 20;
const ZERO_BYTES_MAX: u64 = 64 << 20;

/// A run of bytes that is either data or a hole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Extent {
    /// The length.
    pub(crate) bytes: u64,
    /// Not stored, reads as zeros.
    pub(crate) is_hole: bool,
}

/// A stack of layers over a base.
pub(crate) struct Volume {
    bytes: u64,
    stack: RwLock<Stack>,
    base: Base,
    stripes: Vec<Mutex<()>>,
    syncs: bool,
    /// The number of evictions so far.
    evictions: AtomicU64,
    /// Until then, a write may be the repetition of a postponed one.
    repeats_until: Mutex<Option<Instant>>,
    /// The source of evicted blocks.
    pub(crate) fetcher: Option<Arc<Fetcher>>,
    pub(crate) hold: HoldClient,
    pub(crate) read_hold: ReadHold,
    pub(crate) reads: Mutex<ReadList>,
    pub(crate) trims: TrimQueue,
}

impl Volume {
    /// Creates a volume. With `syncs`, a flush syncs to stable storage.
    pub(crate) fn new(bytes: u64, stack: Stack, base: Base, syncs: bool) -> Self {
        let stripes = (0..STRIPES).map(|_| Mutex::new(())).collect();
        let hold = HoldClient::absent(stack.active().id());
        Self {
            bytes,
            stack: RwLock::new(stack),
            base,
            stripes,
            syncs,
            evictions: AtomicU64::new(0),
            repeats_until: Mutex::default(),
            fetcher: None,
            hold,
            read_hold: ReadHold::default(),
            reads: Mutex::default(),
            trims: TrimQueue::default(),
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn base(&self) -> &Base {
        &self.base
    }

    /// Locks the stack for reading, which blocks freezes.
    pub(crate) fn stack(&self) -> RwLockReadGuard<'_, Stack> {
        self.stack.read()
    }

    /// Modifies the stack while no write is in progress.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut Stack) -> T) -> T {
        change(&mut self.stack.write())
    }

    /// Fills the buffer.
    ///
    /// # Errors
    /// If a file cannot be read or a missing chunk is unavailable.
    pub(crate) fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let view = self.stack().view();
        self.read_in(&view, offset, buffer)
    }

    /// Whether bytes that were read at this offset include a lost sector.
    pub(crate) fn has_lost(&self, offset: u64, bytes: &[u8]) -> io::Result<bool> {
        self.fetcher.as_ref().map_or(Ok(false), |fetcher| fetcher.has_lost(offset, bytes))
    }

    fn read_in(&self, view: &View, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let stored =
            |at, part: &mut [u8]| self.fetcher.as_ref().ok_or(io::ErrorKind::NotConnected)?.read(at, part);
        self.between_evictions(|| view.read(offset, buffer, |at, part| self.base.read(at, part), stored))
    }

    /// Repeats a read of the layers and the base until no eviction overlaps it.
    fn between_evictions<T>(&self, mut read: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        loop {
            let before = self.evictions.load(Ordering::SeqCst);
            let result = read()?;
            if self.evictions.load(Ordering::SeqCst) == before {
                return Ok(result);
            }
        }
    }

    /// Makes later reads take these ranges of whole chunks from the stored snapshot, unless a layer above the lowest
    /// has them. Their space may be freed afterwards.
    pub(crate) fn evict(&self, ranges: &[Range<u64>]) -> io::Result<()> {
        let is_boundary = |at: u64| at == self.bytes || (at < self.bytes && at.is_multiple_of(STRIPE_BYTES));
        if !ranges
            .iter()
            .all(|range| range.start < range.end && is_boundary(range.start) && is_boundary(range.end))
        {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "only whole chunks can be evicted"));
        }
        // What was fetched so far may come from an earlier snapshot.
        self.fetcher.as_ref().ok_or(io::ErrorKind::NotConnected)?.forget();
        let lower = Arc::clone(self.stack().lower());
        let mark = |range: &Range<u64>| {
            lower
                .map()
                .set(range.start / DISK_BLOCK_BYTES..range.end.div_ceil(DISK_BLOCK_BYTES), Unit::Stored)
        };
        let marked = ranges.iter().try_for_each(mark);
        self.evictions.fetch_add(1, Ordering::SeqCst);
        marked
    }

    /// The whole chunks from the first to the last evicted block, whose space an earlier server may not have freed.
    pub(crate) fn evicted_span(&self) -> io::Result<Option<Range<u64>>> {
        let lower = Arc::clone(self.stack().lower());
        let mut span: Option<Range<u64>> = None;
        for run in lower.map().present() {
            let (units, Unit::Stored) = run? else { continue };
            let bytes = lower.bytes_of(units);
            span.get_or_insert(bytes.start - bytes.start % STRIPE_BYTES..bytes.end).end = bytes.end;
        }
        Ok(span)
    }

    /// Frees the space of the evicted blocks in a range. No layer may be folded meanwhile.
    pub(crate) fn free_evicted(&self, range: Range<u64>) -> io::Result<()> {
        let lower = Arc::clone(self.stack().lower());
        for run in lower.map().runs(range.start / DISK_BLOCK_BYTES..range.end.div_ceil(DISK_BLOCK_BYTES)) {
            let (units, Unit::Stored) = run? else { continue };
            lower.free_units(units.clone())?;
            if let Base::Lazy(lazy) = &self.base {
                lazy.release(lower.bytes_of(units))?;
            }
        }
        Ok(())
    }

    /// Describes the start of a range as at most `extents_max` extents.
    pub(crate) fn extents(&self, range: Range<u64>, extents_max: usize) -> io::Result<Vec<Extent>> {
        let view = self.stack().view();
        self.extents_in(&view, range, extents_max)
    }

    fn extents_in(&self, view: &View, range: Range<u64>, extents_max: usize) -> io::Result<Vec<Extent>> {
        self.between_evictions(|| self.list_extents(view, range.clone(), extents_max))
    }

    fn list_extents(&self, view: &View, range: Range<u64>, extents_max: usize) -> io::Result<Vec<Extent>> {
        let mut extents = Vec::new();
        for (run, location) in view.runs(range, extents_max)? {
            let bytes = run.end - run.start;
            match location {
                Location::Layer(_) | Location::Stored => extents.push(Extent { bytes, is_hole: false }),
                Location::Zero => extents.push(Extent { bytes, is_hole: true }),
                Location::Base => {
                    let mut at = run.start;
                    for (end, is_hole) in self.base.parts(run.clone(), extents_max)? {
                        extents.push(Extent { bytes: end - at, is_hole });
                        at = end;
                    }
                    if at < run.end {
                        // The limit truncated this run, so later extents would not be contiguous.
                        break;
                    }
                }
            }
            if extents.len() >= extents_max {
                break;
            }
        }
        extents.truncate(extents_max);
        Ok(extents)
    }

    /// Writes bytes at any offset.
    ///
    /// # Errors
    /// If a file cannot be written, or the rest of a partially written block is unavailable. As with any disk, part
    /// of the data may have been written.
    pub(crate) fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.trims.cancel(offset..offset + bytes.len() as u64);
        let done = self.repeated_bytes(offset, bytes);
        let mut at = offset + done as u64;
        let mut rest = &bytes[done..];
        while !rest.is_empty() {
            let end = (at / WRITE_BYTES_MAX + 1) * WRITE_BYTES_MAX;
            let admitted = self.hold.admit(DiskChange::Data, (end - at).min(rest.len() as u64));
            if admitted.as_ref().is_err_and(|error| error.kind() == POSTPONED) {
                *self.repeats_until.lock() = Some(Instant::now() + WRITE_REPEAT_TIME);
            }
            let (part, later) = rest.split_at(admitted? as usize);
            self.write_part(at, part)?;
            at += part.len() as u64;
            rest = later;
        }
        Ok(())
    }

    /// The start of a write that an earlier attempt has completed. Without it, a slow write that every pause
    /// interrupts would never end.
    fn repeated_bytes(&self, offset: u64, bytes: &[u8]) -> usize {
        if self.repeats_until.lock().is_none_or(|until| Instant::now() > until) {
            return 0;
        }
        let mut buffer = [0; DISK_BLOCK_BYTES as usize];
        let mut done = 0;
        for block in bytes.chunks(buffer.len()) {
            let present = &mut buffer[..block.len()];
            if self.read(offset + done as u64, present).is_err() || present != block {
                break;
            }
            done += block.len();
        }
        done
    }

    /// Writes whole blocks if that needs no wait for the node. Returns `None` otherwise, and then changes nothing.
    pub(crate) fn try_write(&self, offset: u64, bytes: &[u8]) -> Option<io::Result<()>> {
        let length = bytes.len() as u64;
        let is_aligned =
            length > 0 && offset.is_multiple_of(DISK_BLOCK_BYTES) && length.is_multiple_of(DISK_BLOCK_BYTES);
        if !is_aligned || self.trims.has_work() || !self.hold.try_admit(length / DISK_BLOCK_BYTES) {
            return None;
        }
        self.trims.cancel(offset..offset + length);
        Some(self.write_part(offset, bytes))
    }

    fn write_part(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let end = offset + bytes.len() as u64;
        let units = {
            let stack = self.stack();
            let unit_bytes = stack.active().unit_bytes();
            offset / unit_bytes..end.div_ceil(unit_bytes)
        };
        let aligned = self.stack().active().bytes_of(units.clone());
        // Fetch any missing chunks before taking locks.
        let mut edge = [0];
        if aligned.start < offset {
            self.read(aligned.start, &mut edge)?;
        }
        if end < aligned.end {
            self.read(end, &mut edge)?;
        }
        let _stripes = self.lock(&aligned);
        let stack = self.stack();
        // After an error the layer may have part of the data, which the stream would lack.
        self.write_locked(&stack, units, offset, bytes)
            .inspect_err(|_| self.hold.abandon(stack.active().id()))
    }

    /// Writes to these blocks of the active layer, whose chunks are locked, and adds them to the stream.
    fn write_locked(&self, stack: &Stack, units: Range<u64>, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let active = stack.active();
        let aligned = active.bytes_of(units.clone());
        let end = offset + bytes.len() as u64;
        let has_data = active.has_data(units.clone())?;
        if aligned == (offset..end) {
            if has_data {
                active.overwrite(offset, bytes)?;
            } else {
                active.write_units(units.start, bytes)?;
            }
            self.hold.record_data(units.start, bytes);
            return Ok(());
        }
        if has_data && !self.hold.is_streaming() {
            return active.overwrite(offset, bytes);
        }
        let mut buffer = vec![0; (aligned.end - aligned.start) as usize];
        let (first, last) = ((offset - aligned.start) as usize, (end - aligned.start) as usize);
        let view = stack.view();
        let unit_bytes = active.unit_bytes() as usize;
        if first > 0 {
            let head = unit_bytes.min(buffer.len());
            self.read_in(&view, aligned.start, &mut buffer[..head])?;
        }
        if last < buffer.len() {
            let tail = last / unit_bytes * unit_bytes;
            self.read_in(&view, aligned.start + tail as u64, &mut buffer[tail..])?;
        }
        buffer[first..last].copy_from_slice(bytes);
        active.write_units(units.start, &buffer)?;
        self.hold.record_data(units.start, &buffer);
        Ok(())
    }

    /// Zeroes blocks of the active layer, whose chunks are locked, and adds them to the stream.
    fn zero_locked(&self, active: &Layer, units: Range<u64>) -> io::Result<()> {
        active.zero_units(units.clone()).inspect_err(|_| self.hold.abandon(active.id()))?;
        self.hold.record_zeros(units);
        Ok(())
    }

    /// Zeroes a range and frees its space.
    ///
    /// # Errors
    /// As for [`Volume::write`].
    pub(crate) fn zero(&self, range: Range<u64>) -> io::Result<()> {
        let unit_bytes = self.stack().active().unit_bytes();
        // The disk's last block may be short.
        let is_end = |at: u64| at.is_multiple_of(unit_bytes) || at == self.bytes;
        let first = range.start.next_multiple_of(unit_bytes).min(range.end);
        let last = if is_end(range.end) { range.end } else { range.end / unit_bytes * unit_bytes };
        let zeros = vec![0; unit_bytes as usize];
        if last <= first {
            // The range covers no complete block.
            self.write(range.start, &zeros[..(first - range.start) as usize])?;
            return self.write(first, &zeros[..(range.end - first) as usize]);
        }
        self.write(range.start, &zeros[..(first - range.start) as usize])?;
        self.write(last, &zeros[..(range.end - last) as usize])?;
        self.zero_blocks(first..last, unit_bytes).map(drop)
    }

    /// Zeroes the complete blocks in a range, now or later, and leaves partial blocks at either end unchanged.
    pub(crate) fn trim(&self, range: Range<u64>) -> io::Result<()> {
        let unit_bytes = self.stack().active().unit_bytes();
        let first = range.start.next_multiple_of(unit_bytes);
        let last = if range.end == self.bytes { range.end } else { range.end / unit_bytes * unit_bytes };
        if self.trims.defer(Instant::now(), first..last) {
            return Ok(());
        }
        self.zero_blocks(first..last, unit_bytes).map(drop)
    }

    /// Waits until a piece of a queued trim is due, and zeroes it.
    pub(crate) fn continue_trims(&self) {
        self.trims.run_next(|piece| {
            self.zero_blocks(piece, DISK_BLOCK_BYTES).unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot free blocks that the guest has trimmed");
                // These blocks keep their space. The next piece waits for a checkpoint, so errors cannot spin.
                TRIM_PORTION_BYTES
            })
        });
    }

    /// Returns the size of the chunks that have changed. Holes are left alone, so that trimming the free space of a
    /// large disk adds nothing to the next snapshot.
    fn zero_blocks(&self, range: Range<u64>, unit_bytes: u64) -> io::Result<u64> {
        let mut changed_chunks = 0;
        let mut next_chunk = 0;
        let mut at = range.start;
        while at < range.end {
            let end = range.end.min((at / ZERO_BYTES_MAX + 1) * ZERO_BYTES_MAX);
            if let Base::Lazy(lazy) = &self.base {
                lazy.find_holes(at..end)?;
            }
            let end = self.admit_zeros(at..end, unit_bytes)?;
            let _stripes = self.lock(&(at..end));
            let stack = self.stack();
            let mut start = at;
            for Extent { bytes, is_hole } in self.extents_in(&stack.view(), at..end, usize::MAX)? {
                if !is_hole {
                    self.zero_locked(
                        stack.active(),
                        start / unit_bytes..(start + bytes).div_ceil(unit_bytes),
                    )?;
                    let first_chunk = (start / STRIPE_BYTES).max(next_chunk);
                    next_chunk = (start + bytes).div_ceil(STRIPE_BYTES);
                    changed_chunks += next_chunk - first_chunk;
                }
                start += bytes;
            }
            at = end;
        }
        Ok(changed_chunks * STRIPE_BYTES)
    }

    /// Waits until the start of a range may be zeroed, and returns the end of that part. Leading holes cost nothing.
    fn admit_zeros(&self, range: Range<u64>, unit_bytes: u64) -> io::Result<u64> {
        let extents = self.extents(range.clone(), usize::MAX)?;
        let hole_bytes: u64 = extents.iter().take_while(|it| it.is_hole).map(|it| it.bytes).sum();
        if range.start + hole_bytes >= range.end {
            return Ok(range.end);
        }
        let data_start = range.start + hole_bytes / unit_bytes * unit_bytes;
        Ok(data_start + self.hold.admit(DiskChange::Zeros, range.end - data_start)?)
    }

    /// Reports the flush to the node, and syncs all layers if the volume is configured to. Acknowledged writes already
    /// survive the death of this process.
    pub(crate) fn flush(&self) -> io::Result<()> {
        self.hold.flush()?;
        if !self.syncs {
            return Ok(());
        }
        let view = self.stack().view();
        view.layers.iter().try_for_each(|layer| layer.sync())
    }

    /// Locks the chunks of a range, always in the same order.
    fn lock(&self, range: &Range<u64>) -> Vec<MutexGuard<'_, ()>> {
        let first = range.start / STRIPE_BYTES;
        let count = range.end.div_ceil(STRIPE_BYTES).saturating_sub(first).min(STRIPES);
        let mut numbers: Vec<u64> = (first..first + count).map(|chunk| chunk % STRIPES).collect();
        numbers.sort_unstable();
        let stripes = numbers.into_iter().map(|number| &self.stripes[number as usize]);
        stripes.map(|stripe| stripe.lock()).collect()
    }
}

#[cfg(test)]
mod tests;
