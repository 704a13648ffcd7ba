//! Reading manifest files.

use std::path::Path;

use sustain_proto::limits::MANIFEST_BYTES_MAX;
use sustain_proto::{SnapshotId, VersionedManifest};

use crate::error::Fault;
use crate::sys::disk::Disk;

/// Reads a manifest and verifies it against its id.
pub(crate) fn read_manifest(
    disk: &dyn Disk,
    path: &Path,
    id: SnapshotId,
) -> Result<(VersionedManifest, Vec<u8>), Fault> {
    let encoded = disk.read_file(path, MANIFEST_BYTES_MAX, "manifest")?;
    if SnapshotId::of_manifest(&encoded) != id {
        return Err(Fault::damaged(path, "its hash does not match its name"));
    }
    let (_, manifest) = VersionedManifest::decode(&encoded).map_err(|error| Fault::damaged(path, error))?;
    Ok((manifest, encoded))
}
