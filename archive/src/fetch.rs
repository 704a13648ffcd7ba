//! Copies an archived snapshot into a store. The archive is only read.

use sustain_proto::{PackId, SnapshotId};
use sustain_store::Store;

use crate::error::ArchiveError;
use crate::layout::Object;
use crate::series::Series;

/// Reads the names and contents of the definition files that were archived with a snapshot.
///
/// # Errors
/// If the archive is unavailable, or one of the files is missing or damaged.
pub fn fetch_definitions(
    series: &Series<'_>,
    id: SnapshotId,
) -> Result<Vec<(String, Vec<u8>)>, ArchiveError> {
    let mut files = Vec::new();
    for object in series.definitions_of(id) {
        if let Object::Definition { file, .. } = &object {
            files.push((file.clone(), series.get(&object)?));
        }
    }
    Ok(files)
}

/// Checks that a store could decrypt a snapshot, without downloading it.
///
/// # Errors
/// If the store lacks the key, the archive is unavailable, or the manifest is damaged.
pub fn check_key(series: &Series<'_>, snapshot: SnapshotId, store: &Store) -> Result<(), ArchiveError> {
    let key = series.manifest(&Object::Manifest(snapshot))?.key;
    // A store derives a service's keys when it first sees a manifest, and has a log secret for each key.
    store.packs_missing(&encoded_manifests(series, snapshot)?)?;
    if store.log_secret(key).is_some() {
        return Ok(());
    }
    Err(ArchiveError::Key { service: series.name.service.clone(), snapshot })
}

/// Downloads, verifies and imports a snapshot. `progress` receives the bytes done and the total, and can cancel.
///
/// # Errors
/// If the archive is unavailable, an object is missing or damaged, or the store cannot be written.
pub fn fetch(
    series: &Series<'_>,
    id: SnapshotId,
    store: &Store,
    progress: &dyn Fn(u64, u64) -> Result<(), ArchiveError>,
) -> Result<(), ArchiveError> {
    let manifests = encoded_manifests(series, id)?;
    let mut done = 0;
    // The first pass brings the pages of a large base, and the second the packs that they list.
    for _ in 0..2 {
        let missing = store.packs_missing(&manifests)?;
        let total = done + missing.iter().map(|pack| pack.bytes).sum::<u64>();
        let ids: Vec<PackId> = missing.iter().map(|pack| pack.id).collect();
        store.expect_packs(&ids, &[]);
        for pack in missing {
            progress(done, total)?;
            let mut receiver = store.receive_pack(pack.id, pack.bytes)?;
            receiver.write(&series.get(&Object::Pack(pack.id))?)?;
            receiver.finish()?;
            done += pack.bytes;
        }
    }
    store.import(&manifests)?;
    Ok(())
}

/// Reads the manifest of a snapshot, and that of its base.
fn encoded_manifests(series: &Series<'_>, id: SnapshotId) -> Result<Vec<Vec<u8>>, ArchiveError> {
    let own = Object::Manifest(id);
    let mut manifests = vec![series.get(&own)?];
    if let Some(base) = series.manifest(&own)?.base() {
        manifests.push(series.get(&Object::Base(base))?);
    }
    Ok(manifests)
}
