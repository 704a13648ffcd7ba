//! Writes blocks into pack files, starting a new pack whenever one is full.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use sustain_proto::limits::{CHUNK_BYTES, PACK_BYTES_TARGET, PACK_RECORDS_MAX};
use sustain_proto::{PackId, PackRef};

use crate::error::{DiskContext, Fault};
use crate::format::block::NewBlock;
use crate::format::directory::PackDirectory;
use crate::format::pack_ends;
use crate::format::service_key::ServiceKey;
use crate::limits;
use crate::sys::background_sync::BackgroundSync;
use crate::sys::disk::Disk;
use crate::sys::temporary::TemporaryFile;

/// A written pack that still has its temporary name and may not be synced yet.
#[derive(Debug)]
pub(crate) struct FinishedPack {
    pub(crate) reference: PackRef,
    pub(crate) directory: Arc<PackDirectory>,
    // Declared before `file`, so that a running sync ends before the file is removed.
    syncing: BackgroundSync,
    pub(crate) file: TemporaryFile,
}

impl FinishedPack {
    /// Takes a complete and verified pack that was written in another way.
    pub(crate) fn of(reference: PackRef, directory: Arc<PackDirectory>, file: TemporaryFile) -> Self {
        Self { reference, directory, syncing: BackgroundSync::new(file.share()), file }
    }

    /// Starts syncing the pack on a background thread.
    pub(crate) fn begin_sync(&self) {
        self.syncing.begin();
    }

    /// Waits until the pack is synced.
    pub(crate) fn sync(&self) -> Result<(), Fault> {
        self.syncing.wait().during("sync", self.file.path())
    }
}

/// Distributes blocks over packs.
#[derive(Debug)]
pub(crate) struct PackSink {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    key: ServiceKey,
    current: Option<PackWriter>,
    finished: Vec<FinishedPack>,
    /// The number of records at which a pack is closed.
    records_max: usize,
    /// The number of packs closed.
    closed: u64,
}

impl PackSink {
    /// Creates a sink that writes temporary files into `dir`. The blocks must be encrypted under `key`.
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: PathBuf, key: ServiceKey) -> Self {
        Self { disk, dir, key, current: None, finished: Vec::new(), records_max: PACK_RECORDS_MAX, closed: 0 }
    }

    /// Closes packs at fewer records than the format allows.
    pub(crate) fn limit_records(&mut self, records_max: usize) {
        self.records_max = records_max;
    }

    /// Adds a block.
    pub(crate) fn append(&mut self, block: &NewBlock<'_>) -> Result<(), Fault> {
        self.append_then(block, |_, _| ())
    }

    /// Adds a block, and passes the count of earlier packs and the directory that now ends with it to `then`.
    pub(crate) fn append_then<T>(
        &mut self,
        block: &NewBlock<'_>,
        then: impl FnOnce(u64, &PackDirectory) -> T,
    ) -> Result<T, Fault> {
        let writer = match &mut self.current {
            Some(writer) => writer,
            None => self.current.insert(PackWriter::create(&self.disk, &self.dir, self.key.clone())?),
        };
        writer.append(block)?;
        let outcome = then(self.closed, &writer.directory);
        if is_full(writer.bytes() + writer.directory.encrypted_bytes(), &writer.directory, self.records_max) {
            self.close()?;
            self.sync_behind()?;
        }
        Ok(outcome)
    }

    /// The size of the current pack so far.
    pub(crate) fn current_bytes(&self) -> u64 {
        self.current.as_ref().map_or(0, PackWriter::bytes)
    }

    /// Finishes the current pack, if there is one.
    pub(crate) fn close(&mut self) -> Result<(), Fault> {
        if let Some(writer) = self.current.take() {
            self.finished.push(writer.finish()?);
            self.closed += 1;
        }
        Ok(())
    }

    /// Syncs the last pack in the background while the next is written, and waits if the disk falls behind.
    fn sync_behind(&self) -> Result<(), Fault> {
        if let Some(pack) = self.finished.last() {
            pack.begin_sync();
        }
        let last = self.finished.len().checked_sub(limits::SYNCS_BEHIND_MAX + 1);
        last.and_then(|last| self.finished.get(last)).map_or(Ok(()), FinishedPack::sync)
    }

    /// Takes the packs that have been finished.
    pub(crate) fn take_finished(&mut self) -> Vec<FinishedPack> {
        std::mem::take(&mut self.finished)
    }
}

/// Whether a pack of this size can take no further block.
pub(crate) fn is_full(bytes: u64, directory: &PackDirectory, records_max: usize) -> bool {
    bytes >= PACK_BYTES_TARGET || directory.records() + limits::BLOCK_CHUNKS_MAX > records_max
}

#[derive(Debug)]
struct PackWriter {
    file: TemporaryFile,
    hasher: blake3::Hasher,
    buffer: Vec<u8>,
    flushed: u64,
    directory: PackDirectory,
}

impl PackWriter {
    fn create(disk: &Arc<dyn Disk>, dir: &Path, key: ServiceKey) -> Result<Self, Fault> {
        let mut buffer = Vec::with_capacity(limits::PACK_BUFFER_BYTES + CHUNK_BYTES);
        buffer.extend_from_slice(&pack_ends::header());
        let file = TemporaryFile::create(disk, dir, "pack")?;
        let hasher = blake3::Hasher::new();
        Ok(Self { file, hasher, buffer, flushed: 0, directory: PackDirectory::new(key) })
    }

    fn bytes(&self) -> u64 {
        self.flushed + self.buffer.len() as u64
    }

    fn append(&mut self, block: &NewBlock<'_>) -> Result<(), Fault> {
        // A pack is closed at its target size and no block exceeds the index limit, so offsets fit in 32 bits.
        self.directory.push(block, self.bytes() as u32);
        self.put(block.stored)
    }

    fn put(&mut self, bytes: &[u8]) -> Result<(), Fault> {
        for part in bytes.chunks(limits::PACK_BUFFER_BYTES) {
            self.buffer.extend_from_slice(part);
            if self.buffer.len() >= limits::PACK_BUFFER_BYTES {
                self.flush()?;
            }
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Fault> {
        self.hasher.update(&self.buffer);
        self.file.file().write_at(self.flushed, &self.buffer).during("write", self.file.path())?;
        self.flushed += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    fn finish(mut self) -> Result<FinishedPack, Fault> {
        let end = self.directory.seal()?;
        self.put(&end)?;
        self.flush()?;
        let id = PackId::from_bytes(*self.hasher.finalize().as_bytes());
        let reference = PackRef { id, bytes: self.flushed };
        self.directory.shrink();
        let syncing = BackgroundSync::new(self.file.share());
        Ok(FinishedPack { reference, directory: Arc::new(self.directory), syncing, file: self.file })
    }
}
