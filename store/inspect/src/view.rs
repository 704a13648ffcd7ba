//! File-like access to a region: reads of any range through a chunk cache, and seeks to data and holes.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use quick_cache::sync::Cache;
use quick_cache::{OptionsBuilder, Weighter};
use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{ChunkId, RegionName, chunk_bytes_at};
use sustain_store::{ChunkRead, ReadError, SnapshotReader};

use crate::limits;

#[derive(Clone)]
struct Bytes;

impl Weighter<ChunkId, Arc<[u8]>> for Bytes {
    fn weight(&self, _: &ChunkId, plain: &Arc<[u8]>) -> u64 {
        plain.len() as u64
    }
}

/// Decoded chunks that several readers share.
pub(crate) struct Chunks {
    cache: Cache<ChunkId, Arc<[u8]>, Bytes>,
    /// A thread holds a group's lock while decoding it, so that others wait and then hit the cache.
    decoding: [Mutex<()>; limits::DECODING_LOCKS],
}

impl fmt::Debug for Chunks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Chunks").field("bytes", &self.bytes()).finish_non_exhaustive()
    }
}

impl Chunks {
    /// Creates an empty cache of at most `bytes_max`.
    pub(crate) fn new(bytes_max: usize) -> Self {
        // Chunks that are read ahead have not been used yet, so half of the cache is left for new ones.
        let mut options = OptionsBuilder::new();
        options.shards(1).estimated_items_capacity(bytes_max / CHUNK_BYTES).weight_capacity(bytes_max as u64);
        let cache = match options.hot_allocation(0.5).build() {
            Ok(options) => Cache::with_options(options, Bytes, Default::default(), Default::default()),
            Err(_) => Cache::with_weighter(1, bytes_max as u64, Bytes),
        };
        Self { cache, decoding: std::array::from_fn(|_| Mutex::default()) }
    }

    /// The current size of the cache.
    pub(crate) fn bytes(&self) -> usize {
        self.cache.weight() as usize
    }
}

/// A chunk cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("chunk {position} of region {region} cannot be read")]
pub struct ChunkFault {
    /// The region.
    pub region: RegionName,
    /// The chunk's grid position.
    pub position: u64,
    /// The cause.
    pub source: ReadError,
}

/// A region of an open snapshot.
#[derive(Debug, Clone)]
pub(crate) struct RegionView {
    reader: Arc<SnapshotReader>,
    chunks: Arc<Chunks>,
    region: RegionName,
    bytes: u64,
    /// Whether a read of lost sectors returns their markers instead of failing.
    has_markers: bool,
}

impl RegionView {
    /// Opens a region; `None` if the snapshot has no such region.
    pub(crate) fn new(reader: Arc<SnapshotReader>, chunks: Arc<Chunks>, region: &RegionName) -> Option<Self> {
        let found = reader.regions().iter().find(|known| known.name == *region)?;
        let (region, bytes) = (found.name.clone(), found.bytes);
        Some(Self { reader, chunks, region, bytes, has_markers: false })
    }

    pub(crate) fn with_markers(self) -> Self {
        Self { has_markers: true, ..self }
    }

    /// The size of the region.
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The region's snapshot.
    pub(crate) fn reader(&self) -> &SnapshotReader {
        &self.reader
    }

    /// Fills `buf` from `offset`, up to the end of the region, and returns the number of bytes read. With `ahead`,
    /// also decodes the following chunks into the cache.
    pub(crate) fn read_at(&self, offset: u64, buf: &mut [u8], ahead: bool) -> Result<usize, ChunkFault> {
        let wanted = self.bytes.saturating_sub(offset).min(buf.len() as u64) as usize;
        let mut done = 0;
        while done < wanted {
            let at = offset + done as u64;
            let (position, within) = (at / CHUNK_BYTES as u64, (at % CHUNK_BYTES as u64) as usize);
            let part = (CHUNK_BYTES - within).min(wanted - done);
            let into = &mut buf[done..done + part];
            match self.chunk(position, ahead)? {
                Some(plain) => {
                    if !self.has_markers {
                        let checked =
                            self.reader.check_intact(&self.region, position, &plain, within..within + part);
                        checked.map_err(|source| ChunkFault {
                            region: self.region.clone(),
                            position,
                            source,
                        })?;
                    }
                    into.copy_from_slice(&plain[within..within + part]);
                }
                None => into.fill(0),
            }
            done += part;
        }
        Ok(wanted)
    }

    /// The chunk at a position; `None` if it is zero.
    fn chunk(&self, position: u64, ahead: bool) -> Result<Option<Arc<[u8]>>, ChunkFault> {
        let Some(id) = self.reader.chunk_id(&self.region, position) else { return Ok(None) };
        if let Some(plain) = self.chunks.cache.get(&id) {
            return Ok(Some(plain));
        }
        let group = position / limits::AHEAD_CHUNKS;
        let lock = &self.chunks.decoding[group as usize % limits::DECODING_LOCKS];
        let _decoding = lock.lock();
        let plain = match self.chunks.cache.get(&id) {
            Some(plain) => plain,
            None => self.decode(position, id)?,
        };
        if ahead {
            self.decode_until(position + 1, (group + 1) * limits::AHEAD_CHUNKS);
        }
        Ok(Some(plain))
    }

    fn decode(&self, position: u64, id: ChunkId) -> Result<Arc<[u8]>, ChunkFault> {
        let mut plain = vec![0; chunk_bytes_at(self.bytes, position)];
        let fault = |source| ChunkFault { region: self.region.clone(), position, source };
        match self.reader.read_chunk(&self.region, position, &mut plain).map_err(fault)? {
            ChunkRead::Data => {}
            // Not expected: the chunk id came from the same index.
            ChunkRead::Zero => plain.fill(0),
        }
        let plain: Arc<[u8]> = plain.into();
        self.chunks.cache.insert(id, plain.clone());
        Ok(plain)
    }

    /// Reads ahead. Errors are ignored here and reported when the chunk is actually read.
    fn decode_until(&self, first: u64, end: u64) {
        let following =
            self.reader.chunks_from(&self.region, first).take_while(|(position, _)| *position < end);
        for (position, id) in following {
            if !self.chunks.cache.contains_key(&id) && self.decode(position, id).is_err() {
                return;
            }
        }
    }

    /// The total size of the non-zero chunks, or the region's size if its index cannot be read.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.reader.data_bytes(&self.region).unwrap_or(self.bytes)
    }

    /// The first offset of data at or after `offset`, if any.
    pub(crate) fn next_data(&self, offset: u64) -> Option<u64> {
        if offset >= self.bytes {
            return None;
        }
        let (position, _) = self.reader.chunks_from(&self.region, offset / CHUNK_BYTES as u64).next()?;
        Some(offset.max(position * CHUNK_BYTES as u64))
    }

    /// The first offset of a hole at or after `offset`. The end of the region counts as a hole; `None` from there on.
    pub(crate) fn next_hole(&self, offset: u64) -> Option<u64> {
        if offset >= self.bytes {
            return None;
        }
        let first = offset / CHUNK_BYTES as u64;
        let mut end = first;
        for (position, _) in self.reader.chunks_from(&self.region, first) {
            if position != end {
                break;
            }
            end += 1;
        }
        Some(offset.max((end * CHUNK_BYTES as u64).min(self.bytes)))
    }
}
