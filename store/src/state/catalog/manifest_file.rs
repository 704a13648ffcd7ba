//! Reading manifest files.

use std::path::Path;

use sustain_proto::limits::MANIFEST_BYTES_MAX;
use sustain_proto::{Manifest, SnapshotId};

use crate::error::Fault;
use crate::sys::disk::Disk;

/// Reads a manifest and verifies it against its id.
pub(crate) fn read_manifest(
    disk: &dyn Disk,
    path: &Path,
    id: SnapshotId,
) -> Result<(Manifest, Vec<u8>), Fault> {
    let reading = |error| Fault::reading(path, error);
    let file = disk.open(path, false).map_err(reading)?;
    let bytes = file.bytes().map_err(reading)?;
    if bytes > MANIFEST_BYTES_MAX as u64 {
        return Err(Fault::damaged(path, format!("{bytes} bytes is not a valid size for a manifest")));
    }
    let mut encoded = vec![0; bytes as usize];
    file.read_at(0, &mut encoded).map_err(reading)?;
    if SnapshotId::of_manifest(&encoded) != id {
        return Err(Fault::damaged(path, "its hash does not match its name"));
    }
    let (_, manifest) = Manifest::decode(&encoded).map_err(|error| Fault::damaged(path, error))?;
    Ok((manifest, encoded))
}
