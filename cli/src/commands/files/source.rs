//! The argument `SNAPSHOT:/PATH`, and the way from it to a file system.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use sustain_base::error_chain;
use sustain_inspect::{Disk, DiskError, FileSystem, Volume, stream};
use sustain_node::admin::access::ExportCall;
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::RegionName;
use sustain_store::SnapshotReader;
use sustain_vmdriver::REGION_DISK;

use super::opened::Opened;
use super::report::{self, Origin};
use crate::commands::archive::source::{ArchiveSource, Located};
use crate::output::Output;
use crate::snapshot_name;
use crate::target::Selection;

pub(super) const SMALL_FILE_BYTES_MAX: usize = 4 << 20;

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

pub(super) fn disk_region() -> Result<RegionName, Failure> {
    REGION_DISK.parse().map_err(|error| Failure::new(exit::FAILURE, error_chain(&error)))
}

impl SourceArgs {
    /// Names the whole disk of a snapshot, which may be in an archive.
    pub(super) fn of_disk(snapshot: &str, archive: &ArchiveSource) -> Result<Self, Failure> {
        Ok(Self { partition: None, archive: archive.clone(), ..Self::of_partition(snapshot, "")? })
    }

    /// Names a partition of a snapshot's disk.
    pub(super) fn of_partition(snapshot: &str, partition: &str) -> Result<Self, Failure> {
        Ok(Self {
            location: Location { snapshot: snapshot.to_owned(), path: None, text: OsString::new() },
            partition: Some(partition.to_owned()),
            region: disk_region()?,
            archive: ArchiveSource::default(),
        })
    }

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
        let Opened { reader, mut is_current } = Opened::at(&target, &call, selection, output)?;
        let reader = Arc::new(reader);
        drop(target);
        let disk = Disk::open(reader.clone(), &self.region)
            .map_err(|fault| Failure::of(&fault, fault.source.kind()))?;
        let disk = disk.ok_or_else(|| no_region(&reader, &self.region))?;
        let file_system =
            disk.file_system(self.partition.as_deref()).map_err(|error| disk_failure(&error, &disk))?;
        if !file_system.unplaced.is_empty() {
            let others = listed(file_system.unplaced.iter().copied());
            let reached = listed(file_system.volumes());
            output.message(&format!("note: reading only {reached}; --partition selects another: {others}"));
        }
        if let Some(what) = file_system.unapplied_journal() {
            output.message(&format!(
                "warning: the guest's last changes may be missing, because {what} cannot be replayed"
            ));
            is_current = false;
        }
        let manifest = reader.manifest();
        let origin = Origin {
            service: manifest.service.clone(),
            snapshot: reader.snapshot(),
            seq: manifest.seq,
            time_ms: manifest.time_ms,
            current: is_current,
            partition: file_system.volume.number,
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
    let source = SourceArgs::of_partition(snapshot, partition)?;
    source.read(selection, output, |file_system, _| read_file(file_system, path, SMALL_FILE_BYTES_MAX))
}

/// Reads a file, or fails if it is longer than this. Returns none if there is no such file.
pub(super) fn read_file(
    file_system: &FileSystem<'_>,
    path: &Path,
    bytes_max: usize,
) -> Result<Option<Vec<u8>>, Failure> {
    let mut bytes = vec![0; bytes_max];
    let mut room = bytes.as_mut_slice();
    match stream(file_system, path, &mut room) {
        Ok(()) => {
            let length = bytes_max - room.len();
            bytes.truncate(length);
            Ok(Some(bytes))
        }
        Err(error) if report::exit_code(&error) == exit::NOT_FOUND => Ok(None),
        Err(error) => Err(Failure::new(report::exit_code(&error), error_chain(&error))),
    }
}

pub(super) fn no_region(reader: &SnapshotReader, region: &RegionName) -> Failure {
    let all: Vec<&str> = reader.regions().iter().map(|region| region.name.as_str()).collect();
    let what =
        format!("snapshot {} has no region {region}; it has: {}", reader.snapshot().short(), all.join(", "));
    Failure::new(exit::NOT_FOUND, what).with_hint(
        "if one of these is a disk, name it with --region; the region of a bucket is --bucket-region",
    )
}

pub(super) fn disk_failure(error: &DiskError, disk: &Disk) -> Failure {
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
