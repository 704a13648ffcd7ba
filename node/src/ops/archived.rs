//! Stores for archived snapshots, with the keys that the archive has for them.

use std::path::Path;
use std::sync::Arc;

use sustain_archive::{ArchiveError, Bucket, Series, attach, check_key, fetch_definitions};
use sustain_base::error_chain;
use sustain_proto::{CapabilitySet, SnapshotId};
use sustain_store::{ClusterKeys, KeySource, Store, StoreOptions};

use crate::definitions::StoredDefinitions;
use crate::definitions::stored::import_definition;
use crate::failure::{Failure, exit_code};

/// Opens or creates a store, and gives it the keys of its definitions.
///
/// # Errors
/// If the directory cannot be written, or is a store of another cluster.
pub fn open_unlocked(directory: &Path, keys: &ClusterKeys) -> Result<Store, Failure> {
    let store = open(directory, keys, StoreOptions { create: true, ..StoreOptions::default() })?;
    // A recovered cluster has no older node, and the services' settings may need any capability.
    store.enable_capabilities(CapabilitySet::all()).map_err(|error| ArchiveError::Local {
        action: "write",
        path: directory.to_owned(),
        reason: error.to_string(),
    })?;
    Ok(store)
}

fn open(directory: &Path, keys: &ClusterKeys, options: StoreOptions) -> Result<Store, Failure> {
    let options = StoreOptions { key: KeySource::Cluster(keys.clone()), ..options };
    let store = Store::open(directory, options).map_err(|error| Failure::of(&error, error.kind()))?;
    StoredDefinitions::read(directory, keys.secrets.as_ref())?.unlock(&store);
    Ok(store)
}

/// Creates a store with the definitions of an archived snapshot, and checks that it could decrypt the snapshot.
///
/// # Errors
/// If the key is missing, the archive is unavailable or damaged, or the directory cannot be written.
pub fn store_for(
    directory: &Path,
    keys: &ClusterKeys,
    series: &Series<'_>,
    snapshot: SnapshotId,
) -> Result<Store, Failure> {
    let store = open_unlocked(directory, keys)?;
    for (name, contents) in fetch_definitions(series, snapshot)? {
        import_definition(directory, &name, &contents)?;
    }
    StoredDefinitions::read(directory, keys.secrets.as_ref())?.unlock(&store);
    check_key(series, snapshot, &store)?;
    Ok(store)
}

/// Creates a store that reads one snapshot from the archive on demand. The empty `directory` must outlive it.
///
/// # Errors
/// If the key is missing, the archive is unavailable or damaged, or the directory cannot be written.
pub fn read_archived(
    directory: &Path,
    keys: &ClusterKeys,
    bucket: &Arc<Bucket>,
    series: &Series<'_>,
    snapshot: SnapshotId,
) -> Result<Store, Failure> {
    drop(store_for(directory, keys, series, snapshot)?);
    let disk = attach(bucket, series, snapshot, directory)?;
    open(directory, keys, StoreOptions { disk, ..StoreOptions::default() })
}

impl From<ArchiveError> for Failure {
    fn from(error: ArchiveError) -> Self {
        let hint = match &error {
            ArchiveError::Storage { object, .. } if object.starts_with('/') => {
                "check the path, and that its disk is mounted; for uploads, the folder must have space, belong to the \
                 node's user, and be in the unit's ReadWritePaths (docs/operations/archive.md)"
            }
            ArchiveError::Storage { .. } => {
                "check the endpoint and its certificate, the region, the credentials, and that the bucket has space"
            }
            ArchiveError::NoArchive(_) => {
                "check the endpoint, the bucket and the prefix, or that the folder's disk is mounted; to begin a new \
                 archive in its place, run `snapctl archive off` first"
            }
            ArchiveError::Damaged { .. } => "`snapctl archive verify` lists the snapshots that are affected",
            ArchiveError::Key { .. } => {
                "use a recovery file of this archive's cluster that has the secret from the time of the snapshot"
            }
            ArchiveError::Undeletable { .. } => "use an access key that may delete objects",
            ArchiveError::NotRunning => "`snapctl status` shows the cause",
            ArchiveError::Superseded => {
                "reconnect this node; if the others are gone for good, `snapctl archive claim` archives this branch"
            }
            ArchiveError::Invalid(_) => "`snapctl help archive set` has examples",
            _ => return Self::of(&error, error.kind()),
        };
        Self::new(exit_code(error.kind()), error_chain(&error)).with_hint(hint)
    }
}
