//! Restores a snapshot's regions. Every chunk is verified against its id before it is written.

pub(crate) mod device;
pub(crate) mod target;
pub(crate) mod write_back;

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::Serialize;
use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{Region, RegionName, SnapshotId};

use super::chunk_reader::{ChunkReader, Chunks};
use super::loaded::LoadedSnapshot;
use super::reader::SnapshotReader;
use crate::error::{ErrorKind, Fault, ReadError, error_chain, io_kind};
use crate::limits;
use crate::state::catalog::Catalog;
use crate::state::catalog::bad_packs::quarantine_found;
use crate::state::packs::block_cache::BlockCache;
use crate::state::packs::chunk_index::Place;
use crate::sys::parallel::{Pace, for_each_batch};
use crate::sys::progress::Progress;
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
}

/// An error from a restore.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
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

/// One chunk to write. Jobs run in position order, so a chunk's reference and its block neighbours are needed at
/// about the same time, and each block is decoded about once.
#[derive(Debug, Clone, Copy)]
struct Job {
    place: Place,
    region: u32,
    position: u64,
}

/// The resolution at which the progress of regions is compared.
const BATCHES_SCALE: usize = 1 << 20;

/// The settings of a restore.
#[derive(Clone, Copy)]
struct Settings<'a> {
    pace: Pace,
    progress: &'a dyn Progress,
    cache: &'a BlockCache,
    /// Waits briefly for more packs. Returns `false` if no more will arrive after it returns.
    wait: &'a dyn Fn() -> bool,
}

struct Restore<'a> {
    reader: &'a SnapshotReader,
    /// `None` to verify without writing. A region without a file is not written either.
    files: Option<Vec<Option<File>>>,
    jobs: Vec<Job>,
    written: AtomicU64,
    progress: &'a dyn Progress,
    cache: &'a BlockCache,
}

/// Jobs that one worker runs in sequence.
struct Batch<'a> {
    jobs: &'a [Job],
    /// The packs that the jobs need and that were absent when the snapshot was opened.
    awaited: BTreeSet<u32>,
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
        let settings = Settings { pace: Pace::Full, progress, cache: &self.catalog.pack_store.blocks, wait };
        let outcome = run_restore(self, Some(target), settings).and_then(|report| {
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
    reader: &SnapshotReader,
    target: Option<&dyn RestoreTarget>,
    Settings { pace, progress, cache, wait }: Settings<'_>,
) -> Result<RestoreReport, RestoreError> {
    let snapshot = &reader.loaded.snapshot;
    let regions = &snapshot.manifest.regions;
    let mut files = match target {
        Some(target) => {
            Some(regions.iter().map(|region| open_target(target, region)).collect::<Result<Vec<_>, _>>()?)
        }
        None => None,
    };
    let wanted = |region: usize| files.as_ref().is_none_or(|files| files[region].is_some());
    let jobs = jobs(&reader.loaded, regions, wanted);
    // Overwriting a device cannot be undone, so the first pass only verifies its chunks.
    let devices: Vec<Option<File>> =
        files.iter_mut().flatten().map(|file| file.take_if(|file| device::is_device(file))).collect();
    let passes = |job: &Job| if matches!(devices.get(job.region as usize), Some(Some(_))) { 2 } else { 1 };
    let bytes = |job: &Job| u64::from(reader.loaded.chunk_index.plain_bytes(job.place));
    progress.total(jobs.iter().map(|job| passes(job) * bytes(job)).sum());
    let restore = Restore { reader, files, jobs, written: AtomicU64::new(0), progress, cache };
    restore.run(pace, wait)?;
    for (number, device) in devices.into_iter().enumerate() {
        let Some(device) = device else { continue };
        restore.overwrite(number, &device, pace).map_err(|error| {
            let source =
                std::io::Error::other(format!("its block device may be partly overwritten: {error}"));
            RestoreError::Target { region: regions[number].name.clone(), source }
        })?;
    }
    Ok(RestoreReport {
        snapshot: snapshot.id,
        bytes_out: snapshot.manifest.bytes(),
        bytes_written: restore.written.into_inner(),
        chunks: restore.jobs.len() as u64,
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

fn jobs(loaded: &LoadedSnapshot, regions: &[Region], wanted: impl Fn(usize) -> bool) -> Vec<Job> {
    let mut jobs = Vec::new();
    for (number, region) in regions.iter().enumerate().filter(|(number, _)| wanted(*number)) {
        let chunks = loaded.located.chunks_from(&region.name, 0);
        jobs.extend(chunks.map(|(position, chunk)| {
            let place = loaded.chunk_index.place(chunk);
            Job { place, region: number as u32, position }
        }));
    }
    jobs
}

/// Splits the jobs into single-region batches and interleaves the regions, because writes to one file block each
/// other.
fn batches(jobs: &[Job]) -> Vec<&[Job]> {
    let mut batches = Vec::new();
    for jobs in jobs.chunk_by(|one, next| one.region == next.region) {
        let count = jobs.len().div_ceil(limits::BATCH_JOBS);
        for (number, batch) in jobs.chunks(limits::BATCH_JOBS).enumerate() {
            batches.push(((2 * number + 1) * BATCHES_SCALE / count, batch));
        }
    }
    batches.sort_by_key(|(progress, _)| *progress);
    batches.into_iter().map(|(_, batch)| batch).collect()
}

impl Restore<'_> {
    /// The second pass for a region whose target is a block device.
    fn overwrite(&self, region: usize, device: &File, pace: Pace) -> std::io::Result<()> {
        let regions = &self.reader.loaded.snapshot.manifest.regions;
        let jobs = jobs(&self.reader.loaded, regions, |number| number == region);
        device::zero_gaps(device, regions[region].bytes, jobs.iter().map(|job| job.position), self.progress)?;
        let files = (0..region).map(|_| None).chain([Some(device.try_clone()?)]).collect();
        let pass = Restore { files: Some(files), jobs, written: AtomicU64::new(0), ..*self };
        pass.run(pace, &|| false).map_err(|error| match error {
            RestoreError::Target { source, .. } => source,
            error => std::io::Error::other(error_chain(&error)),
        })?;
        device.sync_all()
    }

    fn run(&self, pace: Pace, wait: &dyn Fn() -> bool) -> Result<(), RestoreError> {
        let batch = |jobs| Batch { jobs, awaited: self.awaited_by(jobs) };
        let mut left: Vec<Batch<'_>> = batches(&self.jobs).into_iter().map(batch).collect();
        let mut may_come = true;
        loop {
            let arrived = self.arrived(&left)?;
            let ready = |batch: &Batch<'_>| batch.awaited.is_subset(&arrived);
            let (mut ready, mut waiting): (Vec<_>, Vec<_>) = left.into_iter().partition(ready);
            let pace = if waiting.is_empty() {
                pace
            } else {
                // Leave CPU time for receiving, and keep the round short so that full speed resumes once all packs
                // arrive.
                waiting.extend(ready.drain(ready.len().min(limits::BATCHES_AHEAD)..));
                Pace::Behind
            };
            let make = || Ok(ChunkReader::new()?);
            for_each_batch(pace, ready.len() as u64, 1, make, |reader, number| {
                self.work(reader, ready[number.start as usize].jobs)
            })?;
            left = waiting;
            match left.first() {
                None => return Ok(()),
                Some(_) if !ready.is_empty() => {}
                Some(_) if may_come => may_come = wait(),
                Some(batch) => return Err(self.elsewhere(batch, &arrived).into()),
            }
            if self.progress.cancelled() {
                return Err(RestoreError::Cancelled);
            }
        }
    }

    fn awaited_by(&self, jobs: &[Job]) -> BTreeSet<u32> {
        let chunk_index = &self.reader.loaded.chunk_index;
        if chunk_index.foreign().next().is_none() {
            return BTreeSet::new();
        }
        let blocks = chunk_index.blocks_needed(jobs.iter().map(|job| chunk_index.block_of(job.place)));
        blocks.into_iter().map(|block| block.pack).filter(|pack| chunk_index.is_foreign(*pack)).collect()
    }

    /// The awaited packs that have arrived.
    fn arrived(&self, batches: &[Batch<'_>]) -> Result<BTreeSet<u32>, Fault> {
        let awaited: BTreeSet<u32> = batches.iter().flat_map(|batch| batch.awaited.iter().copied()).collect();
        let chunks = self.reader.chunks();
        let arrived = awaited.into_iter().map(|pack| Ok(chunks.has_arrived(pack)?.then_some(pack)));
        arrived.filter_map(Result::transpose).collect()
    }

    /// The error that names a pack which a batch still needs.
    fn elsewhere(&self, batch: &Batch<'_>, arrived: &BTreeSet<u32>) -> ReadError {
        let chunk_index = &self.reader.loaded.chunk_index;
        let pack = batch.awaited.difference(arrived).next().copied().unwrap_or_default();
        ReadError::Elsewhere { pack: chunk_index.pack(pack), chunk: chunk_index.id_at(batch.jobs[0].place) }
    }

    fn work(&self, reader: &mut ChunkReader, batch: &[Job]) -> Result<(), RestoreError> {
        if self.progress.cancelled() {
            return Err(RestoreError::Cancelled);
        }
        let from = Chunks { cache: self.cache, ..self.reader.chunks() };
        let mut bytes = 0;
        for job in batch {
            let plain = reader.chunk(from, job.place)?;
            if let Some(file) = self.files.as_ref().and_then(|files| files[job.region as usize].as_ref()) {
                file.write_all_at(plain, job.position * CHUNK_BYTES as u64)
                    .map_err(|source| self.target_error(job, source))?;
            }
            bytes += plain.len() as u64;
        }
        self.written.fetch_add(bytes, Ordering::Relaxed);
        self.progress.advance(bytes);
        Ok(())
    }

    fn target_error(&self, job: &Job, source: std::io::Error) -> RestoreError {
        let region = self.reader.loaded.snapshot.manifest.regions[job.region as usize].name.clone();
        RestoreError::Target { region, source }
    }
}

/// Reads and verifies everything that a restore would, and writes nothing.
pub(crate) fn check(
    reader: &SnapshotReader,
    progress: &dyn Progress,
    pace: Pace,
) -> Result<(), RestoreError> {
    let settings = Settings { pace, progress, cache: &BlockCache::default(), wait: &|| false };
    run_restore(reader, None, settings).map(drop)
}
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_advance_side_by_side() {
        let job = |region, position| Job { place: Place { pack: 0, chunk: 0 }, region, position };
        let long = (0..4 * limits::BATCH_JOBS as u64 - 1).map(|position| job(0, position));
        let jobs: Vec<Job> = long.chain((0..limits::BATCH_JOBS as u64 + 1).map(|at| job(7, at))).collect();
        let batches = batches(&jobs);
        let regions: Vec<u32> = batches.iter().map(|batch| batch[0].region).collect();
        assert_eq!(regions, [0, 7, 0, 0, 7, 0]);
        let mut all: Vec<(u32, u64)> =
            batches.concat().iter().map(|job| (job.region, job.position)).collect();
        all.sort_unstable();
        assert!(all.iter().copied().eq(jobs.iter().map(|job| (job.region, job.position))));
        assert!(super::batches(&[]).is_empty());
    }
}
