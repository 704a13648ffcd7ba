//! The argument `SNAPSHOT:/PATH`, and the way from it to a file system.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use sustain_inspect::internal::{Disk, DiskError, FileSystem, Volume, stream};
use sustain_node::admin::access::{ExportCall, ExportDecoder, ExportEvent, export_from_store};
use sustain_node::internal::{exit, routes};
use sustain_node::operations::{self, Failure};
use sustain_proto::{RegionName, SnapshotId};
use sustain_store::{SnapshotReader, error_chain};
use sustain_vmdriver::REGION_DISK;

use super::report::{self, Origin};
use crate::commands::archive::source::{ArchiveSource, Located};
use crate::interrupt::Interrupt;
use crate::output::Output;
use crate::progress::Bar;
use crate::snapshot_name;
use crate::target::{Selection, Target};

const SMALL_FILE_BYTES_MAX: usize = 4 << 20;

#[derive(Debug, Args)]
pub(super) struct SourceArgs {
    #[arg(
        value_name = "SNAPSHOT:/PATH",
        value_parser = OsStringValueParser::new().try_map(parse_location),
        help = format!("{}. A service alone means its latest snapshot. PATH is in the guest", snapshot_name::HELP),
    )]
    pub(super) location: Location,

    /// Read this partition, with PATH relative to its top [default: the paths that the guest sees]
    #[arg(long, value_name = "NUMBER|LABEL")]
    partition: Option<String>,

    /// Read the disk in this region of the snapshot
    #[arg(long, value_name = "NAME", default_value = REGION_DISK)]
    region: RegionName,

    #[command(flatten)]
    archive: ArchiveSource,
}

#[derive(Debug, Clone)]
pub(super) struct Location {
    pub(super) snapshot: String,
    pub(super) path: Option<PathBuf>,
    /// The argument as it was given.
    pub(super) text: OsString,
}

/// Parses the source of `cp`, which may also be a file of this machine.
pub(super) fn location_or_file(text: OsString) -> Location {
    parse_location(text.clone()).unwrap_or(Location { snapshot: String::new(), path: None, text })
}

/// Splits the argument at the first `:/`, because both a time and a path may contain colons.
pub(super) fn parse_location(text: OsString) -> Result<Location, &'static str> {
    let mut snapshot = text.as_bytes();
    let mut path = None;
    if let Some(at) = snapshot.windows(2).position(|pair| pair == b":/") {
        path = Some(OsStr::from_bytes(&snapshot[at + 1..]).into());
        snapshot = &snapshot[..at];
    }
    let snapshot = String::from_utf8_lossy(snapshot).into_owned();
    let has_stray_colon =
        snapshot.split(':').skip(1).any(|part| !part.starts_with(|it: char| it.is_ascii_digit()));
    if snapshot.is_empty() || snapshot.contains('/') || has_stray_colon {
        return Err("expected a snapshot and an absolute path in the guest, such as web@latest:/etc");
    }
    Ok(Location { snapshot, path, text })
}

impl SourceArgs {
    /// Whether an option was given that applies only to a snapshot.
    pub(super) fn has_options(&self) -> bool {
        self.partition.is_some() || self.region.as_str() != REGION_DISK || self.archive.is_given()
    }

    /// Opens the file system and passes it to `work`.
    pub(super) fn read<T>(
        &self,
        selection: &Selection,
        output: &Output,
        work: impl FnOnce(&FileSystem<'_>, Origin) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let Located { scratch: _scratch, target, service, snapshot } =
            self.archive.locate(&self.location.snapshot, selection, output)?;
        let call = ExportCall::new(service, snapshot, Vec::new());
        let reader = Arc::new(open_snapshot(selection, &target, &call, output)?);
        drop(target);
        let disk = Disk::open(reader.clone(), &self.region)
            .map_err(|fault| Failure::of(&fault, fault.source.kind()))?;
        let disk = disk.ok_or_else(|| no_region(&reader, &self.region))?;
        let file_system =
            disk.file_system(self.partition.as_deref()).map_err(|error| disk_failure(&error, &disk))?;
        let volume = file_system.volume;
        let is_unreached =
            |other: &&Volume| other.may_hold_files() && file_system.volumes().all(|it| it != *other);
        let others = listed(disk.volumes().iter().filter(is_unreached));
        // A mount point that `/etc/fstab` does not name looks like an empty directory.
        if self.partition.is_none() && !others.is_empty() {
            let reached = listed(file_system.volumes());
            output.message(&format!("note: reading only {reached}; --partition selects another: {others}"));
        }
        if let Some(what) = file_system.unapplied_journal() {
            output.message(&format!(
                "warning: the guest's last changes may be missing, because {what} cannot be replayed"
            ));
        }
        let manifest = reader.manifest();
        let origin = Origin {
            service: manifest.service.clone(),
            snapshot: reader.snapshot(),
            seq: manifest.seq,
            time_ms: manifest.time_ms,
            partition: volume.number,
            partitions: disk.volumes().to_vec(),
        };
        work(&file_system, origin)
    }
}

/// Reads a file from a partition of a snapshot's disk. Returns none if the partition has no such file.
pub(crate) fn read_small_file(
    snapshot: &str,
    partition: &str,
    path: &Path,
    selection: &Selection,
    output: &Output,
) -> Result<Option<Vec<u8>>, Failure> {
    let source = SourceArgs {
        location: Location { snapshot: snapshot.to_owned(), path: None, text: OsString::new() },
        partition: Some(partition.to_owned()),
        region: REGION_DISK.parse().map_err(|error| Failure::new(exit::FAILURE, error_chain(&error)))?,
        archive: ArchiveSource::default(),
    };
    source.read(selection, output, |file_system, _| {
        let mut bytes = vec![0; SMALL_FILE_BYTES_MAX];
        let mut room = bytes.as_mut_slice();
        match stream(file_system, path, &mut room) {
            Ok(()) => {
                let length = SMALL_FILE_BYTES_MAX - room.len();
                bytes.truncate(length);
                Ok(Some(bytes))
            }
            Err(error) if report::exit_code(&error) == exit::NOT_FOUND => Ok(None),
            Err(error) => Err(Failure::new(report::exit_code(&error), error_chain(&error))),
        }
    })
}

fn open_snapshot(
    selection: &Selection,
    target: &Target,
    call: &ExportCall,
    output: &Output,
) -> Result<SnapshotReader, Failure> {
    // The store is opened first, to leave a rebase little time to drop the fetched snapshot.
    let store = match target {
        Target::Store(store) => store.clone(),
        Target::Daemon(_) => selection.readable_store()?,
    };
    let snapshot = fetch(target, call, output)?;
    operations::open(&store, &snapshot.to_string())
}

/// Chooses the snapshot through an export of no regions. A daemon also completes it in its store.
fn fetch(target: &Target, call: &ExportCall, output: &Output) -> Result<SnapshotId, Failure> {
    // There is nothing to clean up yet, so Ctrl-C keeps its default action.
    let bar = Bar::with_interrupt("fetch", output.is_json(), Interrupt::default());
    let mut opened = None;
    let mut sink = |event, _: &[u8]| {
        match event {
            ExportEvent::Fetching { bytes, bytes_total } => bar.show("fetch", bytes, bytes_total),
            ExportEvent::Skipped { snapshot, reason } => {
                output
                    .message(&format!("warning: skipped the newer snapshot {}: {reason}", snapshot.short()));
            }
            ExportEvent::Opened(exported) => {
                if let Some(warning) = &exported.warning {
                    output.message(&format!("warning: {warning}"));
                }
                opened = Some(exported.snapshot);
            }
            ExportEvent::Failed(failure) => return Err(failure),
            _ => {}
        }
        Ok(())
    };
    let mut decoder = ExportDecoder::default();
    let outcome = match target {
        Target::Store(store) => export_from_store(store, call, &mut sink),
        Target::Daemon(client) => {
            client.post_streamed(routes::EXPORT, call, |part| decoder.push(part, &mut sink))
        }
    };
    bar.finish();
    outcome?;
    opened.ok_or_else(|| {
        Failure::new(exit::UNREACHABLE, "the daemon ended the request early")
            .with_hint("check that it is running, and run the command again")
    })
}

fn no_region(reader: &SnapshotReader, region: &RegionName) -> Failure {
    let all: Vec<&str> = reader.regions().iter().map(|region| region.name.as_str()).collect();
    let what =
        format!("snapshot {} has no region {region}; it has: {}", reader.snapshot().short(), all.join(", "));
    Failure::new(exit::NOT_FOUND, what).with_hint(
        "if one of these is a disk, name it with --region; the region of a bucket is --bucket-region",
    )
}

fn disk_failure(error: &DiskError, disk: &Disk) -> Failure {
    let choice = format!("--partition takes a number or a label; there is {}", listed(disk.volumes().iter()));
    let mut alternative = report::EXPORT_HINT.to_owned();
    if disk.volumes().len() > 1 {
        alternative += &format!("\n{choice}");
    }
    let (code, hint) = match error {
        DiskError::Read(fault) => return Failure::of(fault, fault.source.kind()),
        DiskError::NoPartition(_) => (exit::NOT_FOUND, choice),
        DiskError::Ambiguous => (exit::USAGE, choice),
        DiskError::NotExt4(_) => (exit::FAILURE, alternative),
        DiskError::Open(_, cause) => (report::exit_code(cause), alternative),
    };
    Failure::new(code, error_chain(error)).with_hint(hint)
}

fn listed<'a>(volumes: impl Iterator<Item = &'a Volume>) -> String {
    volumes.map(Volume::to_string).collect::<Vec<_>>().join(", ")
}
