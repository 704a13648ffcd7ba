//! A snapshot in the local store as the source of a disk's blocks.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::{PackId, RegionName};
use sustain_store::{ChunkRead, ReadError, SnapshotReader, damaged_pack};

use super::Abandoned;
use crate::driver::{BlockSource, ChunkContent, REGION_DISK, Unavailable};

/// Refetches an unreadable pack.
type Repair = dyn Fn(PackId) -> Result<(), Unavailable> + Send + Sync;

/// The disk of a snapshot that is complete in the local store. The snapshot stays pinned while this exists.
pub struct SnapshotBlocks {
    reader: SnapshotReader,
    region: RegionName,
    bytes: u64,
    /// Locked so that one pack is repaired at a time.
    repair: Option<Mutex<Box<Repair>>>,
    abandoned: Arc<Abandoned>,
}

impl fmt::Debug for SnapshotBlocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotBlocks").field("reader", &self.reader).finish_non_exhaustive()
    }
}

impl SnapshotBlocks {
    /// Serves the region [`REGION_DISK`]. Returns `None` if the snapshot has no disk.
    #[must_use]
    pub fn new(reader: SnapshotReader) -> Option<Self> {
        Self::of_region(reader, REGION_DISK)
    }

    /// Serves another region. Returns `None` if the snapshot lacks it.
    #[must_use]
    pub fn of_region(reader: SnapshotReader, name: &str) -> Option<Self> {
        let region = reader.regions().iter().find(|region| region.name.as_str() == name)?.clone();
        Some(Self {
            reader,
            region: region.name,
            bytes: region.bytes,
            repair: None,
            abandoned: Arc::default(),
        })
    }

    /// Sets a function that repairs a missing or corrupt pack. If it succeeds, the read is retried.
    #[must_use]
    pub fn mended_by(
        self,
        repair: impl Fn(PackId) -> Result<(), Unavailable> + Send + Sync + 'static,
    ) -> Self {
        Self { repair: Some(Mutex::new(Box::new(repair))), ..self }
    }

    /// Sets the packs whose unreadable chunks are read as markers.
    #[must_use]
    pub fn without(self, abandoned: Arc<Abandoned>) -> Self {
        Self { abandoned, ..self }
    }

    fn read(&self, chunk: u64, buffer: &mut [u8]) -> Result<ChunkContent, ReadError> {
        match self.reader.read_chunk(&self.region, chunk, buffer) {
            Ok(ChunkRead::Data) => Ok(ChunkContent::Data),
            Ok(ChunkRead::Zero) => Ok(ChunkContent::Zero),
            Err(error) => match damaged_pack(&error) {
                Some(pack) if self.abandoned.mark(pack, chunk, buffer) => Ok(ChunkContent::Data),
                _ => Err(error),
            },
        }
    }
}

impl BlockSource for SnapshotBlocks {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<ChunkContent, Unavailable> {
        let error = match self.read(chunk, buffer) {
            Ok(content) => return Ok(content),
            Err(error) => error,
        };
        let Some(repair) = &self.repair else { return Err(unavailable(&error)) };
        let repair = repair.lock();
        // Another reader may have repaired the pack meanwhile.
        if let Ok(content) = self.read(chunk, buffer) {
            return Ok(content);
        }
        for pack in self.reader.packs_of(&self.region, chunk) {
            repair(pack.id)?;
        }
        self.read(chunk, buffer).map_err(|error| unavailable(&error))
    }

    fn next_data(&self, chunk: u64) -> u64 {
        self.reader.chunks_from(&self.region, chunk).next().map_or(u64::MAX, |(position, _)| position)
    }

    fn is_quick(&self, chunk: u64) -> bool {
        self.reader.is_read_alone(&self.region, chunk)
    }

    fn may_be_lost(&self, chunk: u64) -> bool {
        self.reader.may_be_lost(&self.region, chunk) || self.abandoned.has_marked(chunk)
    }
}

fn unavailable(error: &ReadError) -> Unavailable {
    Unavailable::new(sustain_base::error_chain(error))
}
