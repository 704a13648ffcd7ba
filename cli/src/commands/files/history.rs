//! Reads the same files from all snapshots of a service, in the store or in an archive.

use std::ops::ControlFlow;
use std::sync::Arc;

use serde::Serialize;
use sustain_base::for_each_ahead;
use sustain_inspect::{ChunkCache, Disk, FileError, FileSystem};
use sustain_node::exit;
use sustain_node::operations::{self, Failure};
use sustain_proto::human::counted;
use sustain_proto::{ServiceName, SnapshotId};
use sustain_store::SnapshotReader;
use tempfile::TempDir;

use super::docker::Docker;
use super::report;
use super::source::{disk_failure, disk_region, no_region};
use crate::commands::archive::source::ArchiveSource;
use crate::output::Output;
use crate::target::Selection;

/// The snapshots that are read at the same time.
const READERS: usize = 3;

/// One snapshot.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct Past {
    pub(crate) snapshot: SnapshotId,
    pub(crate) time_ms: u64,
}

/// Opens a snapshot, with the directory through which an archive is read. It returns none if the snapshot is gone.
pub(crate) type Opener<'a> =
    dyn Fn(SnapshotId) -> Result<Option<(SnapshotReader, Option<TempDir>)>, Failure> + Sync + 'a;

/// What a command does with each snapshot.
type Reader<'a, T> = dyn Fn(&FileSystem<'_>) -> Result<T, Failure> + Sync + 'a;

pub(super) struct History<'a> {
    pub(super) service: &'a ServiceName,
    /// The newest comes first.
    all: Vec<Past>,
    open: &'a Opener<'a>,
    cache: ChunkCache,
    output: Output,
}

/// Returns none for a path that does not exist.
pub(super) fn if_present<T>(outcome: Result<T, FileError>) -> Result<Option<T>, Failure> {
    match outcome {
        Ok(found) => Ok(Some(found)),
        Err(FileError::NotFound | FileError::NotDirectory) => Ok(None),
        Err(error) => Err(Failure::new(report::exit_code(&error), sustain_base::error_chain(&error))),
    }
}

impl History<'_> {
    /// Lists the snapshots of a service without those of abandoned branches, and passes them to `work`.
    pub(super) fn of<T>(
        service: &ServiceName,
        archive: &ArchiveSource,
        selection: &Selection,
        output: &Output,
        work: impl FnOnce(&History<'_>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let start = |all: Vec<Past>, open: &Opener<'_>| {
            if all.is_empty() {
                return Err(Failure::new(exit::NOT_FOUND, format!("there is no snapshot of {service} here"))
                    .with_hint("`snapctl service ls` lists the services; a witness has no snapshots"));
            }
            work(&History { service, all, open, cache: ChunkCache::default(), output: *output })
        };
        if archive.is_given() {
            return archive.with_snapshots(service, selection, output, start);
        }
        let store = selection.readable_store()?;
        let stored = operations::newest_branch(store.snapshots_known(service)).into_iter().rev();
        let all = stored.map(|info| Past { snapshot: info.id, time_ms: info.time_ms }).collect();
        start(all, &|snapshot| match operations::open(&store, &snapshot.to_string()) {
            Ok(reader) => Ok(Some((reader, None))),
            // A rebase has dropped it meanwhile.
            Err(failure) if failure.exit_code == exit::NOT_FOUND => Ok(None),
            Err(failure) => Err(failure),
        })
    }

    /// Reads one snapshot; none if it is gone, or is from before the guest has set up its disk.
    fn read<T>(&self, past: Past, read: &Reader<'_, T>) -> Result<Option<T>, Failure> {
        let Some((reader, _scratch)) = (self.open)(past.snapshot)? else { return Ok(None) };
        let reader = Arc::new(reader);
        let region = disk_region()?;
        let disk = Disk::open_with(reader.clone(), &region, &self.cache);
        let disk = disk.map_err(|fault| Failure::of(&fault, fault.source.kind()))?;
        let disk = disk.ok_or_else(|| no_region(&reader, &region))?;
        let files = disk.file_system(None).map_err(|error| disk_failure(&error, &disk))?;
        // The appliance adds its data partition during its first boot.
        if disk.volumes().len() == 1
            && matches!(files.list("/data/files".as_ref()), Err(FileError::Unreadable(_)))
        {
            return Ok(None);
        }
        read(&files).map(Some)
    }

    /// Reads the snapshots from the newest on, until `consume` has enough. Returns whether all were readable, and fails
    /// if none was.
    pub(super) fn scan<T: Send>(
        &self,
        read: &Reader<'_, T>,
        consume: &mut dyn FnMut(Past, T) -> ControlFlow<()>,
    ) -> Result<bool, Failure> {
        let mut failures = Vec::new();
        let mut has_read = false;
        let prepare = |past| Ok((past, self.read(past, read)));
        let _ = for_each_ahead(self.all.iter().copied(), READERS, prepare, |(past, outcome)| match outcome {
            Ok(Some(found)) => {
                has_read = true;
                consume(past, found).continue_value().ok_or(())
            }
            Ok(None) => Ok(()),
            Err(failure) => {
                failures.push((past, failure));
                Ok(())
            }
        });
        let Some((past, failure)) = failures.first() else { return Ok(true) };
        if !has_read {
            return Err(failure.clone());
        }
        let count = counted(failures.len() as u64, "snapshot", "snapshots");
        let first = past.snapshot.short();
        self.output.message(&format!("warning: {count} cannot be read, such as {first}: {}", failure.error));
        Ok(false)
    }

    /// Reads the newest snapshot that is readable.
    pub(super) fn newest<T>(&self, read: &Reader<'_, T>) -> Result<T, Failure> {
        let mut first_failure = None;
        for past in &self.all {
            match self.read(*past, read) {
                Ok(Some(found)) => return Ok(found),
                Ok(None) => {}
                Err(failure) => first_failure = first_failure.or(Some(failure)),
            }
        }
        let empty =
            || Failure::new(exit::NOT_FOUND, format!("no snapshot of {} has files yet", self.service));
        Err(first_failure.unwrap_or_else(empty))
    }

    pub(super) fn docker(&self) -> Result<Docker, Failure> {
        self.newest(&|files| Docker::read(files))
    }
}
