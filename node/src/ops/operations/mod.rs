//! Pushing, resolving and gathering snapshots, for a local store and for the admin API alike.
//!
//! Every function blocks. Failures carry the exit code and, where one helps, the next command to try.

pub(crate) mod changed_list;
pub(crate) mod paths;
mod recheck;
mod source;

use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Instant;

use serde::{Deserialize, Serialize};
use sustain_proto::human::decode_text;
use sustain_proto::{NodeId, RegionName, ServiceName, SnapshotId};
use sustain_store::{
    DirectoryTarget, FileSource, Progress, PushError, PushLineage, PushReport, PushRequest, RegionSource,
    RestoreError, RestoreReport, SnapshotReader, Store,
};

use self::changed_list::parse_changed_list;
use self::recheck::Recheck;
use self::source::ProgressSource;
use super::snapshot_name::{Branch, SnapshotName};
use crate::exit;
use crate::{clock, limits};

pub(crate) use super::snapshot_name::contents_hint;
pub use super::snapshot_name::newest_branch;
pub(crate) use crate::failure::VERIFY_HINT;
pub use crate::failure::{Failure, exit_code};
pub(crate) use paths::CallerView;
pub use paths::{identity_query, is_process_relative};

/// A region to push: a name and the file with its bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionFile {
    /// The region's name.
    pub name: RegionName,
    /// The file.
    pub path: PathBuf,
    /// A file that lists the changes since the service's newest snapshot, in the format of [`parse_changed_list`].
    /// Without one, the entire file is read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changed: Option<PathBuf>,
}

impl RegionFile {
    /// The file's path, followed by that of its list of changes if it has one.
    pub fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        std::iter::once(&self.path).chain(&self.changed)
    }
}

/// The input of a push.
#[derive(Debug, Clone, Copy)]
pub struct PushFiles<'a> {
    /// The service.
    pub service: &'a ServiceName,
    /// Its regions.
    pub regions: &'a [RegionFile],
    /// The snapshot to which the lists of changes refer, which must be the service's newest. Not checked if none.
    pub since: Option<&'a str>,
}

/// The result of a push.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct PushOutput {
    /// The store's report.
    #[serde(flatten)]
    pub report: PushReport,
    /// Regions of the parent snapshot that this one lacks.
    pub regions_left_out: Vec<RegionName>,
    /// How long it took.
    pub seconds: f64,
}

/// The result of a gather.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct GatherOutput {
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// Bytes of the regions that were written.
    pub bytes_out: u64,
    /// Those of them that are markers of lost data. The command then exits with 3.
    pub bytes_lost: u64,
    /// Bytes fetched from other nodes.
    pub bytes_fetched: u64,
    /// Bytes that an interrupted gather had already fetched.
    pub bytes_resumed: u64,
    /// Nodes that sent data other than what was requested.
    pub liars: Vec<NodeId>,
    /// Newer snapshots that are unavailable, newest first.
    pub passed_over: Vec<PassedOver>,
    /// How long it took.
    pub seconds: f64,
}

/// A snapshot that was skipped in favour of an older one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PassedOver {
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// Its number, if it is known.
    pub seq: Option<u64>,
    /// Why it is unavailable.
    pub reason: String,
}

/// The lineage of files that `node` pushes: they continue the service's newest snapshot in its store.
#[must_use]
pub fn from_newest(node: NodeId) -> PushLineage {
    PushLineage::ContinueNewest { node, nonce: rand::random() }
}

/// Pushes files as a snapshot that continues the service's newest.
///
/// If a file has a list of changes, only the listed ranges are read, and the rest is taken from the newest snapshot
/// unchecked. A change that is not listed is missing from this snapshot and from later ones.
///
/// # Errors
/// If a file cannot be read, a list does not fit its file, there is no snapshot for a list to refer to, or the store
/// cannot take the snapshot.
pub fn push(
    store: &Store,
    files: &PushFiles<'_>,
    lineage: &PushLineage,
    progress: &dyn Progress,
) -> Result<PushOutput, Failure> {
    // A takeover would restore the pushed snapshot, because it is later than the whole log.
    if super::logs::exists(store, files.service) {
        let what = format!("{} is a service with a log: its primary takes its snapshots", files.service);
        return Err(Failure::new(exit::USAGE, what).with_hint("push files under another service name"));
    }
    let started = Instant::now();
    let sources = files.regions.iter().map(open_region).collect::<Result<Vec<_>, _>>()?;

    let lists = files.regions.iter().zip(&sources).map(|(region, source)| read_list(region, source.bytes()));
    let lists = lists.collect::<Result<Vec<_>, _>>()?;
    let is_whole = lists.iter().all(Option::is_none);
    progress.total(sources.iter().map(RegionSource::bytes).sum());
    let regions: Vec<_> = files.regions.iter().map(|region| &region.name).zip(sources).zip(lists).collect();
    let mut tries = 1;
    let (report, regions_left_out) = loop {
        match try_push(store, files, &regions, lineage, progress) {
            // Another process has rebased the service, or pushed its first snapshot. A push with lists of changes is
            // not retried, because they refer to a snapshot that may no longer be the newest.
            Err(AttemptError::Store(PushError::Overtaken { .. }))
                if is_whole && tries < limits::PUSH_TRIES_MAX =>
            {
                tries += 1;
            }
            Err(AttemptError::Store(error)) => {
                let failure = Failure::of(&error, error.kind());
                return Err(match error {
                    PushError::NothingToContinue { .. } => {
                        failure.with_hint("push the entire file, without a list of changes")
                    }
                    _ => failure,
                });
            }
            Err(AttemptError::Other(failure)) => return Err(failure),
            Ok(pushed) => break pushed,
        }
    };
    Ok(PushOutput { report, regions_left_out, seconds: started.elapsed().as_secs_f64() })
}

/// Why an attempt to push failed.
enum AttemptError {
    Store(PushError),
    Other(Failure),
}

impl From<PushError> for AttemptError {
    fn from(error: PushError) -> Self {
        Self::Store(error)
    }
}

/// A region's name, its source, and its changed ranges if they are known.
type Region<'a> = ((&'a RegionName, FileSource), Option<Vec<Range<u64>>>);

fn try_push(
    store: &Store,
    files: &PushFiles<'_>,
    regions: &[Region<'_>],
    lineage: &PushLineage,
    progress: &dyn Progress,
) -> Result<(PushReport, Vec<RegionName>), AttemptError> {
    let PushFiles { service, since, .. } = *files;
    let find = |name| SnapshotName::parse(store, name, Some(service))?.find(store, Branch::Newest);
    let since = since.map(find).transpose().map_err(AttemptError::Other)?;
    let request =
        PushRequest { service: service.clone(), lineage: lineage.clone(), time_ms: clock::wall_ms() };
    let mut push = store.begin_push(request)?;
    let whole = regions.iter().filter(|(_, changed)| changed.is_none());
    push.check_sizes(
        &whole.map(|((name, source), _)| (*name, source as &dyn RegionSource)).collect::<Vec<_>>(),
    )?;
    if since.is_some() && push.continued() != since {
        return Err(AttemptError::Other(
            Failure::new(
                exit::USAGE,
                format!("the lists of changes refer to a snapshot other than the newest of {service}"),
            )
            .with_hint("without lists of changes the entire files are read"),
        ));
    }
    let before = push.continued().and_then(|id| store.manifest(id).ok());
    let before = before.into_iter().flat_map(|(manifest, _)| manifest.regions).map(|region| region.name);
    let left_out = before.filter(|name| !regions.iter().any(|((pushed, _), _)| *pushed == name)).collect();
    let interrupted =
        || AttemptError::Other(Failure::new(exit::INTERRUPTED, "interrupted; nothing was stored"));
    let unchecked = |name: &RegionName, error: io::Error| {
        AttemptError::Other(Failure::new(
            exit::FAILURE,
            format!("cannot check region {name} for concurrent writes: {error}"),
        ))
    };
    let (mapped, mut checks) = (recheck::mapped_inodes(), Vec::new());
    for (((name, source), changed), file) in regions.iter().zip(files.regions) {
        let check =
            Recheck::begin(&file.path, source.bytes(), &mapped).map_err(|error| unchecked(name, error))?;
        let source = ProgressSource::new(source, check.as_ref(), progress);
        let ingested = match changed {
            Some(changed) => push.ingest_changes(name, &source, changed),
            None => push.ingest(name, &source),
        };
        if progress.cancelled() {
            return Err(interrupted());
        }
        ingested?;
        source.finish();
        checks.push(check);
    }
    for (((name, source), _), check) in regions.iter().zip(checks) {
        let has_changed = check.map_or(Ok(false), |check| check.has_changed(progress));
        if progress.cancelled() {
            return Err(interrupted());
        }
        if has_changed.map_err(|error| unchecked(name, error))? || source.has_changed().unwrap_or(true) {
            let what = format!("the file of region {name} changed while it was read; nothing was stored");
            let hint = "stop the process that writes to it, or push a stable copy, such as an LVM snapshot";
            return Err(AttemptError::Other(Failure::new(exit::FAILURE, what).with_hint(hint)));
        }
    }
    Ok((push.commit()?, left_out))
}

fn open_region(region: &RegionFile) -> Result<FileSource, Failure> {
    FileSource::open(&region.path).map_err(|error| {
        let what = format!("cannot read {} for region {}: {error}", region.path.display(), region.name);
        Failure::new(exit::FAILURE, what).with_hint(match error.kind() {
            io::ErrorKind::InvalidInput => "copy its contents to a file, and push that",
            _ => "a region is given as NAME=FILE, such as --region ram=memory.img",
        })
    })
}

/// The ranges that a region's list names, if it has one.
fn read_list(region: &RegionFile, region_bytes: u64) -> Result<Option<Vec<Range<u64>>>, Failure> {
    let Some(path) = &region.changed else { return Ok(None) };
    let failed = |exit_code, error: &dyn std::fmt::Display| {
        // The caller's pipe arrives under a name that the caller never typed.
        let source = if path.starts_with("/proc") { "the input".into() } else { path.to_string_lossy() };
        let what = format!("cannot use {source} as the list of changes in {}: {error}", region.name);
        Failure::new(exit_code, what)
    };
    let file = File::open(path).map_err(|error| failed(exit::FAILURE, &error).with_hint(LIST_HINT))?;
    let (mut bytes, bytes_max) = (Vec::new(), limits::CHANGED_LIST_BYTES_MAX);
    file.take(bytes_max + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| failed(exit::FAILURE, &error).with_hint(LIST_HINT))?;
    if bytes.len() as u64 > bytes_max {
        return Err(
            failed(exit::USAGE, &format_args!("it has more than {bytes_max} bytes")).with_hint(LIST_HINT)
        );
    }
    let text = decode_text(&bytes).map_err(|error| failed(exit::USAGE, &error).with_hint(LIST_HINT))?;
    let ranges = parse_changed_list(&text, region_bytes);
    ranges.map(Some).map_err(|error| failed(exit::USAGE, &error).with_hint(LIST_HINT))
}

const LIST_HINT: &str = "a list is a file: each of its lines is the offset and the length of a range in bytes, such as \
    `65536 4096`; without a list the entire region is read";

/// Resolves a selector: an ID, an ID prefix or a pin, or `SERVICE@` followed by one of these, `latest`, `-N` or a
/// time such as `2027-03-01T13:30:00Z`.
///
/// # Errors
/// If it matches no snapshot, or several.
pub fn resolve(store: &Store, selector: &str) -> Result<SnapshotId, Failure> {
    SnapshotName::parse(store, selector, None)?.find(store, Branch::Newest)
}

/// Runs `work` on the snapshot that a selector names. If another process drops or renames the snapshot meanwhile, the
/// selector is resolved again, and may then name another snapshot or none.
///
/// # Errors
/// If it matches no snapshot or several, or if `work` fails.
pub fn with_snapshot<T>(
    store: &Store,
    selector: &str,
    mut work: impl FnMut(SnapshotId) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let mut tries = 1;
    loop {
        let snapshot = resolve(store, selector)?;
        match work(snapshot) {
            // Its files may be gone too, if the disk was too full to record that they were being read.
            Err(failure)
                if [exit::NOT_FOUND, exit::CORRUPT].contains(&failure.exit_code)
                    && tries < limits::CHOICES_MAX
                    && store.manifest(snapshot).is_err() =>
            {
                tries += 1;
            }
            outcome => return outcome,
        }
    }
}

/// Opens the snapshot that a selector names.
///
/// # Errors
/// If it matches no snapshot or several, or the index is damaged.
pub fn open(store: &Store, selector: &str) -> Result<SnapshotReader, Failure> {
    with_snapshot(store, selector, |id| {
        store.open_snapshot(id).map_err(|error| Failure::of(&error, error.kind()))
    })
}

/// Writes a snapshot's regions into a directory, all or nothing. Existing files are replaced only if `replaces` is
/// set.
///
/// # Errors
/// If the snapshot is missing or damaged, or the directory cannot be written or has other files with these names.
pub fn gather(
    store: &Store,
    snapshot: SnapshotId,
    to: &Path,
    replaces: bool,
    progress: &dyn Progress,
) -> Result<GatherOutput, Failure> {
    write_regions(to, replaces, |target| store.restore(snapshot, target, progress))
}

/// Runs `restore` with a directory as its target, all or nothing.
pub(crate) fn write_regions(
    to: &Path,
    replaces: bool,
    restore: impl FnOnce(&DirectoryTarget) -> Result<RestoreReport, RestoreError>,
) -> Result<GatherOutput, Failure> {
    let started = Instant::now();
    if to.metadata().is_ok_and(|found| !found.is_dir()) {
        return Err(Failure::new(exit::USAGE, format!("{} is not a directory", to.display())).with_hint(
            "name a directory: it is created if necessary, and each region becomes a file in it",
        ));
    }
    let target = DirectoryTarget::new(to);
    let target = if replaces { target } else { target.keeping() };
    let report = restore(&target).map_err(|error| match error {
        RestoreError::Cancelled => Failure::new(exit::INTERRUPTED, "interrupted; nothing was written"),
        RestoreError::Target { source, .. } | RestoreError::Finish { source }
            if source.kind() == io::ErrorKind::AlreadyExists =>
        {
            Failure::new(exit::USAGE, format!("nothing was written: {source}"))
                .with_hint("name another directory, or replace the files with --force")
        }
        error @ (RestoreError::Target { .. } | RestoreError::Finish { .. }) => {
            let failure = Failure::of(&error, error.kind());
            Failure { error: format!("{}: {}", to.display(), failure.error), ..failure }
        }
        error => Failure::of(&error, error.kind()),
    })?;
    let seconds = started.elapsed().as_secs_f64();
    Ok(GatherOutput {
        snapshot: report.snapshot,
        bytes_out: report.bytes_out,
        bytes_lost: report.bytes_lost,
        bytes_fetched: 0,
        bytes_resumed: 0,
        liars: Vec::new(),
        passed_over: Vec::new(),
        seconds,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes to a file as soon as part of it has been read.
    #[derive(Debug)]
    struct Writer(PathBuf);

    impl Progress for Writer {
        fn total(&self, _: u64) {}

        fn advance(&self, _: u64) {
            std::fs::write(&self.0, "another text, and longer").unwrap();
        }
    }

    /// A push once stored a state that the file never had, half old and half new.
    #[test]
    fn a_file_that_changes_while_it_is_read_is_not_stored() {
        let directory = tempfile::tempdir().unwrap();
        let options = sustain_store::StoreOptions { create: true, ..Default::default() };
        let store = Store::open(&directory.path().join("store"), options).unwrap();
        let (service, path): (ServiceName, _) = ("notes".parse().unwrap(), directory.path().join("ram"));
        std::fs::write(&path, "a text").unwrap();
        let regions = [RegionFile { name: "ram".parse().unwrap(), path: path.clone(), changed: None }];
        let files = PushFiles { service: &service, regions: &regions, since: None };
        let lineage = from_newest(NodeId::from_bytes([7; 32]));
        let failure = push(&store, &files, &lineage, &Writer(path)).unwrap_err();
        assert!(failure.error.contains("ram changed while it was read"), "{}", failure.error);
        assert!(store.snapshots(None).unwrap().is_empty());
        push(&store, &files, &lineage, &sustain_store::NoProgress).unwrap();
    }

    /// A rebase between resolving the newest snapshot and reading it once caused exit code 10.
    #[test]
    fn a_selector_is_resolved_again_if_its_snapshot_is_dropped() {
        let directory = tempfile::tempdir().unwrap();
        let options = sustain_store::StoreOptions { create: true, ..Default::default() };
        let store = Store::open(&directory.path().join("store"), options).unwrap();
        let service: ServiceName = "notes".parse().unwrap();
        let path = directory.path().join("ram");
        let regions = [RegionFile { name: "ram".parse().unwrap(), path: path.clone(), changed: None }];
        let files = PushFiles { service: &service, regions: &regions, since: None };
        for text in ["one", "two"] {
            std::fs::write(&path, text).unwrap();
            push(&store, &files, &from_newest(NodeId::from_bytes([7; 32])), &sustain_store::NoProgress)
                .unwrap();
        }
        let out = directory.path().join("out");
        let mut is_first = true;
        let gathered = with_snapshot(&store, "notes@latest", |id| {
            if std::mem::take(&mut is_first) {
                store.rebase(&service, None).unwrap();
            }
            gather(&store, id, &out, false, &sustain_store::NoProgress)
        });
        assert_eq!(gathered.unwrap().snapshot, store.resolve("notes@latest").unwrap());
        assert_eq!(std::fs::read_to_string(out.join("ram")).unwrap(), "two");
        let gone = with_snapshot(&store, "notes@-1", |id| {
            gather(&store, id, &out, false, &sustain_store::NoProgress)
        });
        assert_eq!(gone.unwrap_err().exit_code, 10);
    }
}
