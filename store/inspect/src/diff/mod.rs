//! Compares two snapshots of a service page by page, and attributes changes in ext4 file systems to files.

mod files;
mod owners;
mod pages;
mod partitions;
mod paths;
mod spans;

use std::io;
use std::sync::Arc;

use serde::Serialize;
use sustain_proto::{RegionName, ServiceName};
use sustain_store::{Progress, ReadError, SnapshotReader};

#[cfg(any(test, feature = "testing"))]
pub(crate) use self::files::map as fuzz_map;
pub use self::files::{FileChange, FileKind, FilesDiff};
pub use self::owners::files_at;
use self::pages::Side;
pub use self::partitions::PartitionDiff;
#[cfg(any(test, feature = "testing"))]
pub(crate) use self::partitions::map as fuzz_partitions;
pub use self::spans::Span;
use crate::limits;
use crate::view::{ChunkFault, Chunks, RegionView};

/// The differences in one region.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RegionDiff {
    /// The region.
    pub region: RegionName,
    /// Its size in the earlier snapshot; `None` if it is absent there.
    pub bytes_before: Option<u64>,
    /// Its size in the later snapshot; `None` if it is absent there.
    pub bytes_after: Option<u64>,
    /// Chunks that differ within the common length. Only these were decoded.
    pub chunks_changed: u64,
    /// Changed 4 KiB pages. Pages present in only one snapshot count as changed.
    pub pages_changed: u64,
    /// Bytes in those pages.
    pub bytes_changed: u64,
    /// The changed byte ranges.
    pub ranges: Vec<Span>,
    /// Whether some ranges were widened to whole chunks because there were too many.
    pub coarse: bool,
    /// The changes by file, if the region holds an ext4 file system in the later snapshot.
    pub ext4: Option<FilesDiff>,
    /// The reason why `ext4` is `None` although the region has an ext4 superblock.
    pub ext4_problem: Option<String>,
}

/// The differences in one region, which may be a partitioned disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DiskDiff {
    /// The region as a whole.
    #[serde(flatten)]
    pub region: RegionDiff,
    /// Its partitions, if it has changed and has an MBR or GPT in the later snapshot.
    pub partitions: Vec<PartitionDiff>,
}

/// An error from [`compare`].
#[derive(Debug, thiserror::Error)]
pub enum DiffError {
    /// The snapshots belong to different services.
    #[error("the snapshots belong to two services, {before} and {after}")]
    Services {
        /// The service of the earlier snapshot.
        before: ServiceName,
        /// The service of the later snapshot.
        after: ServiceName,
    },
    /// A chunk cannot be read.
    #[error(transparent)]
    Read(#[from] ChunkFault),
    /// A snapshot cannot be opened, or its index cannot be read.
    #[error(transparent)]
    Open(#[from] ReadError),
    /// A worker thread could not be started, or panicked.
    #[error("a comparison thread failed")]
    Thread(#[source] io::Error),
    /// The caller cancelled the comparison.
    #[error("interrupted")]
    Cancelled,
}

/// Compares two snapshots of a service region by region: first the regions of `after`, then those that only `before`
/// has.
///
/// # Errors
/// If the snapshots belong to different services, or a changed chunk cannot be read.
pub fn compare(
    before: &SnapshotReader,
    after: &Arc<SnapshotReader>,
    progress: &dyn Progress,
) -> Result<Vec<RegionDiff>, DiffError> {
    let services = [&before.manifest().service, &after.manifest().service];
    if services[0] != services[1] {
        return Err(DiffError::Services { before: services[0].clone(), after: services[1].clone() });
    }
    let bytes_in = |reader: &SnapshotReader, name: &RegionName| {
        reader.regions().iter().find(|region| region.name == *name).map(|region| region.bytes)
    };
    let later = after.regions().iter().map(|region| region.name.clone());
    let removed = before.regions().iter().map(|region| region.name.clone());
    let removed = removed.filter(|name| bytes_in(after, name).is_none());
    let names: Vec<RegionName> = later.chain(removed).collect();
    let mut diffs = Vec::new();
    for name in names {
        let sizes = (bytes_in(before, &name), bytes_in(after, &name));
        let old = Side { reader: before, bytes: sizes.0.unwrap_or(0) };
        let new = Side { reader: after, bytes: sizes.1.unwrap_or(0) };
        let pages = pages::compare(&name, old, new, progress)?;
        let mut diff = RegionDiff {
            region: name,
            bytes_before: sizes.0,
            bytes_after: sizes.1,
            chunks_changed: pages.chunks,
            pages_changed: pages.pages,
            bytes_changed: spans::total(&pages.spans),
            ranges: pages.spans,
            coarse: pages.coarse,
            ext4: None,
            ext4_problem: None,
        };
        if let Some(view) = changed_view(after, &diff) {
            (diff.ext4, diff.ext4_problem) = files::map_if_ext4(view, &diff.ranges)?;
        }
        diffs.push(diff);
    }
    Ok(diffs)
}

/// Like [`compare`], and also looks inside the partitions of changed regions.
///
/// # Errors
/// As for [`compare`].
pub fn compare_disks(
    before: &SnapshotReader,
    after: &Arc<SnapshotReader>,
    progress: &dyn Progress,
) -> Result<Vec<DiskDiff>, DiffError> {
    let with_partitions = |region: RegionDiff| {
        let view = changed_view(after, &region);
        let partitions = view.map(|view| partitions::map(&view, &region.ranges)).transpose()?;
        Ok(DiskDiff { region, partitions: partitions.unwrap_or_default() })
    };
    compare(before, after, progress)?.into_iter().map(with_partitions).collect()
}

/// The later content of a region, if it has changed and still exists.
fn changed_view(after: &Arc<SnapshotReader>, diff: &RegionDiff) -> Option<RegionView> {
    if diff.pages_changed == 0 {
        return None;
    }
    RegionView::new(after.clone(), Arc::new(Chunks::new(limits::EXT4_CACHE_BYTES)), &diff.region)
}
