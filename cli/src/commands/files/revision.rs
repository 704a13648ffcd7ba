//! Reads the revision that an application has in a snapshot.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::de::DeserializeOwned;
use sustain_base::error_chain;
use sustain_inspect::{Disk, FileSystem};
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_store::SnapshotReader;

use super::report;
use super::source::{SMALL_FILE_BYTES_MAX, disk_failure, disk_region, no_region, read_file};
use crate::compose::record::Record;

/// The label of the appliance's data partition.
pub(super) const PARTITION: &str = "data";

/// The path in the data partition for one in the guest.
pub(super) fn in_partition(path: &Path) -> PathBuf {
    Path::new("/").join(path.strip_prefix("/data").unwrap_or(path))
}

pub(super) fn read_json<T: DeserializeOwned>(
    files: &FileSystem<'_>,
    path: &str,
) -> Result<Option<T>, Failure> {
    let bytes = read_file(files, Path::new(path), SMALL_FILE_BYTES_MAX)?;
    let parsed = bytes.map(|bytes| serde_json::from_slice(&bytes)).transpose();
    parsed.map_err(|error| Failure::new(exit::CORRUPT, format!("cannot read /data{path}: {error}")))
}

/// Returns the directory of the current revision in the data partition, and its record.
pub(super) fn current(files: &FileSystem<'_>) -> Result<Option<(String, Record)>, Failure> {
    let top = files.list(Path::new("/")).map_err(|error| {
        Failure::new(report::exit_code(&error), format!("cannot read /data: {}", error_chain(&error)))
    })?;
    // The link names its target as the guest sees it.
    let link = top.files.into_iter().find(|file| file.name == "current").and_then(|file| file.target);
    let Some(link) = link else { return Ok(None) };
    let directory = in_partition(Path::new(&link)).display().to_string();
    let record = read_json(files, &format!("{directory}/record.json"))?;
    Ok(record.map(|record| (directory, record)))
}

/// Whether the application in a snapshot has volumes on file servers.
pub(crate) fn has_shares(reader: &Arc<SnapshotReader>) -> Result<bool, Failure> {
    let region = disk_region()?;
    let disk =
        Disk::open(reader.clone(), &region).map_err(|fault| Failure::of(&fault, fault.source.kind()))?;
    let disk = disk.ok_or_else(|| no_region(reader, &region))?;
    let files = disk.file_system(Some(PARTITION)).map_err(|error| disk_failure(&error, &disk))?;
    Ok(current(&files)?.is_some_and(|(_, record)| record.has_shares))
}
