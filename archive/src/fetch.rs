//! Copies an archived snapshot into a store. The archive is only read.

use std::fs;
use std::path::{Path, PathBuf};

use sustain_base::for_each_ahead;
use sustain_proto::{PackId, PackRef, SnapshotId, needed_keys};
use sustain_store::Store;

use crate::error::ArchiveError;
use crate::layout::Object;
use crate::series::Series;

/// Reads the names and contents of the definition files that were archived with a snapshot.
///
/// # Errors
/// If the archive is unavailable, or one of the service's own files is missing or damaged.
pub fn fetch_definitions(
    series: &Series<'_>,
    id: SnapshotId,
) -> Result<Vec<(String, Vec<u8>)>, ArchiveError> {
    let mut files = Vec::new();
    for object in series.definitions_of(id) {
        let Object::Definition { file, .. } = &object else { continue };
        match series.get(&object) {
            // The service is worth more than the cluster's settings.
            Err(error @ ArchiveError::Damaged { .. }) if !series.name.is_namesake(file) => {
                tracing::warn!("check the time zone and the notifications after a recovery: {error}");
            }
            contents => files.push((file.clone(), contents?)),
        }
    }
    Ok(files)
}

/// Checks that a store could decrypt a snapshot, without downloading it.
///
/// # Errors
/// If the store lacks one of its keys, the archive is unavailable, or the manifest is damaged.
pub fn check_key(series: &Series<'_>, snapshot: SnapshotId, store: &Store) -> Result<(), ArchiveError> {
    let keys = needed_keys(&series.manifest(&Object::Manifest(snapshot))?);
    // A store derives a service's keys when it first sees a manifest, and has a log secret for each key.
    store.packs_missing(&series.encoded_manifests(snapshot)?)?;
    if keys.into_iter().all(|key| store.log_secret(key).is_some()) {
        return Ok(());
    }
    Err(ArchiveError::Key { service: series.name.service.clone(), snapshot })
}

/// Downloads and verifies one pack that the store lists and lacks.
///
/// # Errors
/// If the archive is unavailable, its copy is missing or damaged, or the store cannot be written.
pub fn fetch_pack(series: &Series<'_>, pack: PackId, store: &Store) -> Result<(), ArchiveError> {
    store_pack(store, pack, &series.get(&Object::Pack(pack))?)
}

fn store_pack(store: &Store, pack: PackId, contents: &[u8]) -> Result<(), ArchiveError> {
    let mut receiver = store.receive_pack(pack, contents.len() as u64)?;
    receiver.write_bulk(contents)?;
    receiver.finish()?;
    Ok(())
}

/// The parameters of downloads into a store.
pub struct Fetch<'a> {
    /// The store.
    pub store: &'a Store,
    /// A directory with the packs of an interrupted download, under their file names. They are moved into the store.
    pub kept: Option<&'a Path>,
    /// Receives the bytes done and the total of one snapshot, and can cancel.
    pub progress: &'a dyn Fn(u64, u64) -> Result<(), ArchiveError>,
}

impl Fetch<'_> {
    /// Downloads, verifies and imports a snapshot.
    ///
    /// # Errors
    /// If the archive is unavailable, an object is missing or damaged, or the store cannot be written.
    pub fn snapshot(&self, series: &Series<'_>, id: SnapshotId) -> Result<(), ArchiveError> {
        self.packs(series, id)?;
        self.store.import(&series.encoded_manifests(id)?)?;
        Ok(())
    }

    /// Downloads and verifies those packs of a snapshot that the store lacks.
    ///
    /// # Errors
    /// If the archive is unavailable, an object is missing or damaged, or the store cannot be written.
    pub fn packs(&self, series: &Series<'_>, id: SnapshotId) -> Result<(), ArchiveError> {
        let manifests = series.encoded_manifests(id)?;
        let mut done = 0;
        // The first pass brings the pages of a large base, and the second the packs that they list.
        for _ in 0..2 {
            let missing = self.store.packs_missing(&manifests)?;
            series.check_listed(&missing)?;
            let total = done + missing.iter().map(|pack| pack.bytes).sum::<u64>();
            let ids: Vec<PackId> = missing.iter().map(|pack| pack.id).collect();
            self.store.expect_packs(&ids, &[]);
            let kept = |pack: PackId| self.kept.map(|directory| directory.join(format!("{pack}.pack")));
            let files = missing.into_iter().map(|pack| (pack, kept(pack.id)));
            let get = |(pack, kept): (PackRef, Option<PathBuf>)| {
                let object = Object::Pack(pack.id);
                let contents = match kept.map(fs::read) {
                    Some(Ok(contents)) if object.is_intact(&contents) => contents,
                    _ => series.get(&object)?,
                };
                Ok((pack, contents))
            };
            for_each_ahead(files, 1, get, |(pack, contents)| {
                (self.progress)(done, total)?;
                store_pack(self.store, pack.id, &contents)?;
                if let Some(kept) = kept(pack.id) {
                    // The caller removes what remains in that directory.
                    let _ = fs::remove_file(kept);
                }
                done += pack.bytes;
                Ok::<_, ArchiveError>(())
            })?;
        }
        Ok(())
    }
}
