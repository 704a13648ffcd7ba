//! Restores a snapshot's regions. Every chunk is verified against its id before it is written.

pub(crate) mod device;
pub(crate) mod target;
pub(crate) mod write_back;

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::Serialize;
use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{
    ChunkId, LostChunks, PackId, PackRef, Region, RegionName, SECTOR_BYTES, SnapshotId, markers,
};

use super::chunk_reader::{ChunkReader, Chunks};
use super::content::data_bytes;
use super::reader::SnapshotReader;
use super::view::{View, chunks_in, positions_of};
use crate::error::{ErrorKind, Fault, ReadError, io_kind};
use crate::format::node::WIDTH;
use crate::limits;
use crate::state::catalog::Catalog;
use crate::state::catalog::bad_packs::quarantine_found;
use crate::state::packs::block_cache::BlockCache;
use crate::sys::parallel::{Pace, for_each_batch};
use crate::sys::progress::Progress;
use sustain_base::error_chain;
use target::RestoreTarget;

/// The result of a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RestoreReport {
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// The total size of its regions in bytes, including zeros.
    pub bytes_out: u64,
    /// The number of bytes written; the rest are holes.
    pub bytes_written: u64,
    /// The number of chunks written.
    pub chunks: u64,
    /// The number of bytes written that are markers of lost data.
    pub bytes_lost: u64,
}

/// An error from a restore.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The target cannot be written.
    #[error("could not write region {region}")]
    Target {
        /// The region.
        region: RegionName,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The target's files are complete but cannot be published.
    #[error("could not finish the restored files")]
    Finish {
        /// The underlying error.
        source: std::io::Error,
    },
    /// The operation was cancelled.
    #[error("the restore was cancelled")]
    Cancelled,
    /// The snapshot is absent or cannot be assembled.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A file or journal error.
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl RestoreError {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Target { source, .. } | Self::Finish { source } => io_kind(source),
            Self::Cancelled => ErrorKind::Failed,
            Self::Read(error) => error.kind(),
            Self::Fault(fault) => fault.kind(),
        }
    }
}

/// Positions within one leaf that a worker writes in sequence. Batches run in position order, so a chunk's reference
/// and its block neighbours are needed at about the same time, and each block is decoded about once.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Batch {
    region: usize,
    positions: Range<u64>,
}

/// The rest of a batch that has come to a chunk of an absent pack.
struct Stalled {
    rest: Batch,
    pack: PackRef,
    chunk: ChunkId,
}

/// The resolution at which the progress of regions is compared.
const BATCHES_SCALE: usize = 1 << 20;

struct Restore<'a> {
    view: &'a View,
    /// A region without a file is verified but not written.
    files: Vec<Option<File>>,
    chunks: AtomicU64,
    written: AtomicU64,
    lost_chunks: Option<&'a LostChunks>,
    lost: AtomicU64,
    progress: &'a dyn Progress,
    cache: &'a BlockCache,
}

/// Implements [`Store::restore`](crate::Store::restore).
pub(crate) fn restore(
    catalog: &Arc<Catalog>,
    id: SnapshotId,
    target: &dyn RestoreTarget,
    progress: &dyn Progress,
) -> Result<RestoreReport, RestoreError> {
    let outcome = match SnapshotReader::open(catalog, id) {
        Ok(reader) => reader.restore(target, progress),
        Err(error) => {
            target.abandon();
            Err(error.into())
        }
    };
    if let Err(RestoreError::Fault(fault) | RestoreError::Read(ReadError::Fault(fault))) = &outcome {
        quarantine_found(catalog, fault);
    }
    outcome
}

impl SnapshotReader {
    /// Like [`Store::restore`](crate::Store::restore). For a partly present snapshot, the target must skip the
    /// deferred regions.
    ///
    /// # Errors
    /// As for [`Store::restore`](crate::Store::restore), or if needed data is absent.
    pub fn restore(
        &self,
        target: &dyn RestoreTarget,
        progress: &dyn Progress,
    ) -> Result<RestoreReport, RestoreError> {
        self.restore_as_it_comes(target, progress, &|| false)
    }

    /// Like [`SnapshotReader::restore`], but runs while absent packs are being received, starting with the chunks
    /// that are available. `wait` waits briefly for more packs, and returns `false` if no more will arrive after it
    /// returns.
    ///
    /// # Errors
    /// As for [`SnapshotReader::restore`]. A pack that does not match its supplied directory counts as absent, and
    /// the snapshot must then be opened again.
    pub fn restore_as_it_comes(
        &self,
        target: &dyn RestoreTarget,
        progress: &dyn Progress,
        wait: &dyn Fn() -> bool,
    ) -> Result<RestoreReport, RestoreError> {
        let outcome = run_restore(&self.view, target, progress, wait).and_then(|report| {
            target.finish().map_err(|source| RestoreError::Finish { source })?;
            Ok(report)
        });
        if outcome.is_err() {
            target.abandon();
        }
        outcome
    }
}

fn run_restore(
    view: &View,
    target: &dyn RestoreTarget,
    progress: &dyn Progress,
    wait: &dyn Fn() -> bool,
) -> Result<RestoreReport, RestoreError> {
    let regions = &view.regions;
    let mut files =
        regions.iter().map(|region| open_target(target, region)).collect::<Result<Vec<_>, _>>()?;
    let is_wanted = |region: &usize| files[*region].is_some();
    let wanted: Vec<usize> = (0..regions.len()).filter(is_wanted).collect();
    // Overwriting a device cannot be undone, so the first pass only verifies its chunks.
    let devices: Vec<Option<File>> =
        files.iter_mut().map(|file| file.take_if(|file| device::is_device(file))).collect();
    let passes = |region: usize| if matches!(devices.get(region), Some(Some(_))) { 2 } else { 1 };
    let bytes = wanted.iter().map(|region| match data_bytes(view, &regions[*region]) {
        // Until more of the index arrives, only an upper bound is known.
        Err(ReadError::Elsewhere { .. }) => Ok(passes(*region) * regions[*region].bytes),
        bytes => Ok(passes(*region) * bytes?),
    });
    progress.total(bytes.sum::<Result<u64, ReadError>>()?);
    // The cache is private, so that what is on disk is verified, and its memory is released afterwards.
    let (chunks, written, cache) = (AtomicU64::new(0), AtomicU64::new(0), &BlockCache::sequential());
    let listed = LostChunks::of(&view.snapshot.manifest);
    let lost_chunks = listed.as_ref();
    let restore =
        Restore { view, files, chunks, written, lost_chunks, lost: AtomicU64::new(0), progress, cache };
    restore.run(&wanted, wait)?;
    for (number, device) in devices.into_iter().enumerate() {
        let Some(device) = device else { continue };
        restore.overwrite(number, &device).map_err(|error| {
            let source =
                std::io::Error::other(format!("its block device may be partly overwritten: {error}"));
            RestoreError::Target { region: regions[number].name.clone(), source }
        })?;
    }
    Ok(RestoreReport {
        snapshot: view.snapshot.id,
        bytes_out: view.snapshot.manifest.bytes(),
        bytes_written: restore.written.into_inner(),
        chunks: restore.chunks.into_inner(),
        bytes_lost: restore.lost.into_inner(),
    })
}

fn open_target(target: &dyn RestoreTarget, region: &Region) -> Result<Option<File>, RestoreError> {
    let prepare = || {
        let file = target.open(region)?;
        if let Some(file) = file.as_ref().filter(|file| !target.is_blank(region) && !device::is_device(file))
        {
            // Truncate first, so that a reused file's old contents do not show through the holes.
            file.set_len(0)?;
            file.set_len(region.bytes)?;
        }
        Ok(file)
    };
    prepare().map_err(|source| RestoreError::Target { region: region.name.clone(), source })
}

/// Splits the leaves of each region into batches and interleaves the regions, because writes to one file block each
/// other.
fn batches(leaves: &[(usize, Vec<u64>)]) -> VecDeque<Batch> {
    let mut batches = Vec::new();
    for (region, leaves) in leaves {
        let count = leaves.len() * WIDTH as usize / limits::BATCH_JOBS;
        let starts = leaves.iter().flat_map(|leaf| positions_of(*leaf).step_by(limits::BATCH_JOBS));
        for (number, start) in starts.enumerate() {
            let batch = Batch { region: *region, positions: start..start + limits::BATCH_JOBS as u64 };
            batches.push(((2 * number + 1) * BATCHES_SCALE / count, batch));
        }
    }
    batches.sort_by_key(|(progress, _)| *progress);
    batches.into_iter().map(|(_, batch)| batch).collect()
}

impl Restore<'_> {
    /// The second pass for a region whose target is a block device.
    fn overwrite(&self, region: usize, device: &File) -> std::io::Result<()> {
        let (view, Region { name, bytes }) = (self.view, &self.view.regions[region]);
        let leaves = view
            .leaves(name, 0)
            .map(|leaf| leaf.and_then(|leaf| Ok(chunks_in(leaf, view.leaf(name, leaf)?))));
        // The gap after a leaf that cannot be read must not be zeroed up to the end of the region.
        let mut failure = None;
        let chunks = leaves.map_while(|chunks| chunks.map_err(|error| failure = Some(error)).ok()).flatten();
        let end = device::zero_gaps(device, chunks.map(|(position, _)| position), self.progress)?;
        if let Some(error) = failure {
            return Err(std::io::Error::other(error_chain(&error)));
        }
        device::zero_range(device, end..*bytes, self.progress)?;
        let files = (0..region).map(|_| None).chain([Some(device.try_clone()?)]).collect();
        let [chunks, written, lost] = [0; 3].map(AtomicU64::new);
        let pass = Restore { files, chunks, written, lost, ..*self };
        pass.run(&[region], &|| false).map_err(|error| match error {
            RestoreError::Target { source, .. } => source,
            error => std::io::Error::other(error_chain(&error)),
        })?;
        device.sync_all()
    }

    fn run(&self, regions: &[usize], wait: &dyn Fn() -> bool) -> Result<(), RestoreError> {
        let leaves = |region: &usize| {
            let leaves = self.view.leaves(&self.view.regions[*region].name, 0);
            Ok((*region, leaves.collect::<Result<_, ReadError>>()?))
        };
        let mut ready = batches(&regions.iter().map(leaves).collect::<Result<Vec<_>, ReadError>>()?);
        let mut stalled: BTreeMap<PackId, Vec<Stalled>> = BTreeMap::new();
        let mut may_come = true;
        loop {
            // While packs are awaited, leave CPU time for receiving them, and keep the round short so that full speed
            // resumes once they arrive.
            let (pace, count) = match stalled.is_empty() {
                true => (Pace::Full, ready.len()),
                false => (Pace::Behind, ready.len().min(limits::BATCHES_AHEAD)),
            };
            for rest in self.round(&ready.drain(..count).collect::<Vec<_>>(), pace)? {
                stalled.entry(rest.pack.id).or_default().push(rest);
            }
            if ready.is_empty() || stalled.len() <= limits::AWAITED_POLLED_MAX {
                ready.append(&mut self.arrived(&mut stalled)?);
            }
            match stalled.values().flatten().next() {
                _ if !ready.is_empty() => {}
                None => return Ok(()),
                Some(_) if may_come => may_come = wait(),
                Some(&Stalled { pack, chunk, .. }) => return Err(ReadError::Elsewhere { pack, chunk }.into()),
            }
            if self.progress.cancelled() {
                return Err(RestoreError::Cancelled);
            }
        }
    }

    /// Runs batches in parallel, and returns those that need an absent pack.
    fn round(&self, batches: &[Batch], pace: Pace) -> Result<Vec<Stalled>, RestoreError> {
        let stalled = Mutex::new(Vec::new());
        let make = || Ok::<_, RestoreError>(ChunkReader::new()?);
        for_each_batch(pace, batches.len() as u64, 1, make, |reader, number| {
            let rest = self.work(reader, &batches[number.start as usize])?;
            stalled.lock().extend(rest);
            Ok(())
        })?;
        Ok(stalled.into_inner())
    }

    /// Takes the batches whose packs have arrived, in position order.
    fn arrived(&self, stalled: &mut BTreeMap<PackId, Vec<Stalled>>) -> Result<VecDeque<Batch>, Fault> {
        let mut ready = Vec::new();
        for pack in stalled.values().filter_map(|batches| Some(batches.first()?.pack)).collect::<Vec<_>>() {
            let is_here = match self.view.chunk_index.pack_number(&pack.id) {
                Some(number) if self.view.chunk_index.is_foreign(number) => {
                    self.view.chunks().is_here(number)?
                }
                _ => self.view.supplied.has_file(&pack),
            };
            if is_here {
                ready.extend(stalled.remove(&pack.id).into_iter().flatten().map(|stalled| stalled.rest));
            }
        }
        ready.sort_by_key(|batch| (batch.positions.start, batch.region));
        Ok(ready.into())
    }

    fn work(&self, reader: &mut ChunkReader, batch: &Batch) -> Result<Option<Stalled>, RestoreError> {
        if self.progress.cancelled() {
            return Err(RestoreError::Cancelled);
        }
        let from = Chunks { cache: self.cache, ..self.view.chunks() };
        let name = &self.view.regions[batch.region].name;
        let file = self.files[batch.region].as_ref();
        let (mut chunks, mut bytes, mut stalled) = (0, 0, None);
        for position in batch.positions.clone() {
            let plain = match self.view.read(from, reader, name, position) {
                Ok(Some((_, plain))) => plain,
                Ok(None) => continue,
                Err(ReadError::Elsewhere { pack, chunk }) => {
                    let rest = Batch { region: batch.region, positions: position..batch.positions.end };
                    stalled = Some(Stalled { rest, pack, chunk });
                    break;
                }
                Err(error) => return Err(error.into()),
            };
            if let Some(file) = file {
                file.write_all_at(plain, position * CHUNK_BYTES as u64)
                    .map_err(|source| RestoreError::Target { region: name.clone(), source })?;
            }
            if self.lost_chunks.is_some_and(|lost| lost.contains(name, position)) {
                self.lost.fetch_add((markers(0, plain).count() * SECTOR_BYTES) as u64, Ordering::Relaxed);
            }
            (chunks, bytes) = (chunks + 1, bytes + plain.len() as u64);
        }
        self.chunks.fetch_add(chunks, Ordering::Relaxed);
        self.written.fetch_add(bytes, Ordering::Relaxed);
        self.progress.advance(bytes);
        Ok(stalled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_advance_side_by_side() {
        let batches = batches(&[(0, vec![0, 5]), (7, vec![1])]);
        let found: Vec<_> = batches.into_iter().map(|batch| (batch.region, batch.positions)).collect();
        let expected = [(0, 0..64), (7, 128..192), (0, 64..128), (0, 640..704), (7, 192..256), (0, 704..768)];
        assert_eq!(found, expected);
        assert!(super::batches(&[(0, Vec::new())]).is_empty());
    }
}
