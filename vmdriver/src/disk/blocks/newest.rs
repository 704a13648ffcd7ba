//! The snapshot from which a disk reads what it was restored from, and what it has evicted.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;

use crate::driver::{BlockSource, ChunkContent, Unavailable, chunk_bytes};

struct State {
    disk_bytes: u64,
    source: Option<Arc<dyn BlockSource>>,
}

/// A replaceable source, followed by zeros up to the disk's size. A disk that has booted has none until it evicts.
pub(crate) struct Newest {
    state: RwLock<State>,
    served: AtomicU64,
}

impl Newest {
    pub(crate) fn new(disk_bytes: u64, source: Option<Arc<dyn BlockSource>>) -> Self {
        Self { state: RwLock::new(State { disk_bytes, source }), served: AtomicU64::new(0) }
    }

    /// The number of chunks that it has read on demand.
    pub(crate) fn served_chunks(&self) -> u64 {
        self.served.load(Ordering::Relaxed)
    }

    pub(crate) fn has_source(&self) -> bool {
        self.state.read().source.is_some()
    }

    /// Turns to a later snapshot of the same disk.
    pub(crate) fn replace(&self, source: Arc<dyn BlockSource>) {
        // Dropping a snapshot's reader may remove files, so the lock is released first.
        let _earlier = self.state.write().source.replace(source);
    }

    pub(crate) fn resize(&self, disk_bytes: u64) {
        self.state.write().disk_bytes = disk_bytes;
    }

    fn source(&self) -> Result<Arc<dyn BlockSource>, Unavailable> {
        self.state.read().source.clone().ok_or_else(|| Unavailable::new("the disk has no stored snapshot"))
    }
}

/// The part of a chunk's buffer that a source fills, if it has that chunk. The rest is zeroed.
fn part_for<'a>(source: &dyn BlockSource, chunk: u64, buffer: &'a mut [u8]) -> Option<&'a mut [u8]> {
    let (part, beyond) = buffer.split_at_mut(chunk_bytes(chunk, source.bytes())?.min(buffer.len()));
    beyond.fill(0);
    Some(part)
}

impl BlockSource for Newest {
    fn bytes(&self) -> u64 {
        self.state.read().disk_bytes
    }

    fn read_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<ChunkContent, Unavailable> {
        let source = self.source()?;
        let Some(part) = part_for(&*source, chunk, buffer) else { return Ok(ChunkContent::Zero) };
        let content = source.read_chunk(chunk, part)?;
        self.served.fetch_add(1, Ordering::Relaxed);
        Ok(content)
    }

    fn prefetch_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<Option<ChunkContent>, Unavailable> {
        let source = self.source()?;
        let part = part_for(&*source, chunk, buffer);
        part.map_or(Ok(Some(ChunkContent::Zero)), |part| source.prefetch_chunk(chunk, part))
    }

    fn next_data(&self, chunk: u64) -> u64 {
        let Ok(source) = self.source() else { return chunk };
        let next =
            if chunk_bytes(chunk, source.bytes()).is_some() { source.next_data(chunk) } else { u64::MAX };
        if chunk_bytes(next, source.bytes()).is_some() { next } else { u64::MAX }
    }

    fn is_quick(&self, chunk: u64) -> bool {
        self.source().is_ok_and(|source| source.is_quick(chunk))
    }

    fn may_be_lost(&self, chunk: u64) -> bool {
        self.source().is_ok_and(|source| source.may_be_lost(chunk))
    }
}
