//! Where a store keeps its replicas of checkpoint logs.

use std::path::PathBuf;

use sustain_proto::ServiceName;
use sustain_store::Store;

/// The subdirectory of the store.
pub(crate) const DIRECTORY: &str = "logs";

/// The file of a service's replica.
pub(crate) fn path(store: &Store, service: &ServiceName) -> PathBuf {
    store.path().join(DIRECTORY).join(format!("{service}.log"))
}

/// Whether the store has a replica of a service's log. The replica stays when the service becomes asynchronous.
pub(crate) fn exists(store: &Store, service: &ServiceName) -> bool {
    path(store, service).exists()
}

/// The services of whose logs the store has a replica.
pub(crate) fn services(store: &Store) -> Vec<ServiceName> {
    let files = std::fs::read_dir(store.path().join(DIRECTORY)).into_iter().flatten().flatten();
    files.filter_map(|file| file.file_name().to_str()?.strip_suffix(".log")?.parse().ok()).collect()
}
