//! A file that follows the memory of one snapshot after another.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{io, thread};

use rustix::fs::{FallocateFlags, fallocate};
use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{RegionName, chunk_bytes_at};
use sustain_store::{ChunkRead, SnapshotReader};
use sustain_vmdriver::REGION_RAM;
use sustain_vmdriver::disk::{BlockSource, ChunkContent, Unavailable};

/// The fewest chunks for which a takeover starts a further thread.
const THREAD_CHUNKS_MIN: usize = 64;

/// The name of the region that is followed.
pub(in crate::service::vm) fn ram() -> io::Result<RegionName> {
    RegionName::new(REGION_RAM).map_err(io::Error::other)
}

/// The size of a snapshot's memory; none if the VM is powered off.
pub(super) fn ram_bytes(reader: &SnapshotReader) -> Option<u64> {
    reader.regions().iter().find(|region| region.name.as_str() == REGION_RAM).map(|region| region.bytes)
}

/// The file equals the reader's memory at all positions that are not stale, also after an error.
pub(in crate::service::vm) struct FollowedMemory {
    file: File,
    bytes: u64,
    reader: SnapshotReader,
    stale: BTreeSet<u64>,
    loaded_seq: u64,
}

impl FollowedMemory {
    /// `file` has the size of the snapshot's memory, and contains only zeros.
    pub(super) fn new(file: File, reader: SnapshotReader) -> io::Result<Self> {
        let (bytes, stale) = (file.metadata()?.len(), reader.data_positions(&ram()?).collect());
        Ok(Self { file, bytes, reader, stale, loaded_seq: 0 })
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The number of chunks that remain to be read.
    pub(super) fn behind(&self) -> usize {
        self.stale.len()
    }

    /// The number of the last snapshot that the file has equalled, or 0.
    pub(super) const fn loaded_seq(&self) -> u64 {
        self.loaded_seq
    }

    pub(super) fn held_bytes(&self) -> u64 {
        self.file.metadata().map_or(0, |metadata| metadata.blocks() * 512)
    }

    /// Follows another snapshot from now on, which may be older. The packs of the previous one are released.
    pub(super) fn aim(&mut self, reader: SnapshotReader) -> io::Result<()> {
        self.add_differences(&reader)?;
        self.reader = reader;
        Ok(())
    }

    fn add_differences(&mut self, other: &SnapshotReader) -> io::Result<()> {
        if ram_bytes(other) != Some(self.bytes) {
            return Err(io::Error::other("the snapshot's memory has another size"));
        }
        self.stale
            .extend(self.reader.differing(other, &ram()?).map_err(io::Error::other)?.into_iter().flatten());
        Ok(())
    }

    /// Reads at most this many stale chunks.
    pub(super) fn advance(&mut self, chunks: usize) -> io::Result<()> {
        let positions: Vec<u64> = self.stale.iter().take(chunks).copied().collect();
        self.copy(&self.reader, &positions, &AtomicBool::new(false))?;
        for position in positions {
            self.stale.remove(&position);
        }
        if self.stale.is_empty() {
            self.loaded_seq = self.reader.manifest().seq;
        }
        Ok(())
    }

    /// Makes the file equal to a snapshot's memory, on all cores.
    pub(in crate::service::vm) fn complete(
        mut self,
        reader: &SnapshotReader,
        cancelled: &AtomicBool,
    ) -> io::Result<LoadedMemory> {
        self.add_differences(reader)?;
        let positions: Vec<u64> = self.stale.iter().copied().collect();
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let parts = positions.chunks(positions.len().div_ceil(cores).max(THREAD_CHUNKS_MIN));
        let copy = &|part| self.copy(reader, part, cancelled);
        thread::scope(|scope| {
            let start = |part| thread::Builder::new().spawn_scoped(scope, move || copy(part));
            let threads = parts.map(start).collect::<io::Result<Vec<_>>>()?;
            let failed = |_| Err(io::Error::other("a thread has failed"));
            threads.into_iter().try_for_each(|thread| thread.join().unwrap_or_else(failed))
        })?;
        Ok(LoadedMemory { file: self.file, bytes: self.bytes, chunks_read: positions.len() })
    }

    fn copy(&self, reader: &SnapshotReader, positions: &[u64], cancelled: &AtomicBool) -> io::Result<()> {
        let (ram, mut buffer) = (ram()?, vec![0; CHUNK_BYTES]);
        for &position in positions {
            if cancelled.load(Ordering::Acquire) {
                return Err(io::Error::other("the takeover was cancelled"));
            }
            let chunk = &mut buffer[..chunk_bytes_at(self.bytes, position)];
            let offset = position * CHUNK_BYTES as u64;
            match reader.read_chunk(&ram, position, chunk).map_err(io::Error::other)? {
                ChunkRead::Data => self.file.write_all_at(chunk, offset)?,
                ChunkRead::Zero => {
                    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                    fallocate(&self.file, hole, offset, chunk.len() as u64)?;
                }
            }
        }
        Ok(())
    }
}

/// A file that equals a snapshot's memory.
pub(in crate::service::vm) struct LoadedMemory {
    pub(in crate::service::vm) file: File,
    bytes: u64,
    /// The chunks that were stale when the takeover began.
    pub(in crate::service::vm) chunks_read: usize,
}

impl BlockSource for LoadedMemory {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<ChunkContent, Unavailable> {
        let read = self.file.read_exact_at(buffer, chunk * CHUNK_BYTES as u64);
        read.map(|()| ChunkContent::Data).map_err(|error| Unavailable::new(error.to_string()))
    }
}
