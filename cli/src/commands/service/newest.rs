//! Finds the snapshot from which a new service would resume: the newest one stored under its name.

use std::sync::Arc;

use sustain_node::config::{Config, ServiceConfig};
use sustain_node::{driver_of, of_pushed_files};
use sustain_vmdriver::{QemuDriver, VmDriver};

use crate::target::store_of;

/// A message about that snapshot.
pub(super) enum Newest {
    /// The snapshot holds pushed files, from which the service cannot resume.
    Files(String),
    /// The service will resume from the snapshot instead of booting.
    Resumes(String),
}

/// Checks the node's store. Returns `None` if the store cannot be opened: a node that never ran has none, and the
/// daemon reports other errors.
pub(super) fn check_newest(config: &Config, service: &ServiceConfig) -> Option<Newest> {
    let store = store_of(config).ok()?;
    let newest = store.snapshots(Some(&service.name)).ok()?.pop()?;
    let (manifest, _) = store.manifest(newest.id).ok()?;
    let vms: Arc<dyn VmDriver> = Arc::new(QemuDriver::default());
    if let Some(problem) = of_pushed_files(&*driver_of(service, &vms), &manifest) {
        return Some(Newest::Files(problem));
    }
    let names: Vec<&str> = manifest.regions.iter().map(|region| region.name.as_str()).collect();
    let (name, seq, names) = (&service.name, newest.seq, names.join(", "));
    Some(Newest::Resumes(format!(
        "snapshots of {name} exist: it will resume from the newest (number {seq}, with {names}) instead of \
         booting; if those are unrelated pushed files, choose another name"
    )))
}
