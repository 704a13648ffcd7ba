//! The secrets of a standalone store: one file `keys/SERVICE` per service, created by its first push.

use std::sync::Arc;

use sustain_proto::ServiceName;

use super::source::{read_text, write_text};
use crate::error::Fault;
use crate::format::secret::Secrets;
use crate::sys::disk::{Disk, list_if_exists};
use crate::sys::layout::Layout;
use crate::sys::parallel::concurrently;

/// A service with its secrets, or with the reason why its file is unreadable.
type KeyFile = (ServiceName, Result<Secrets, Fault>);

/// Reads all key files. A damaged file affects only its own service.
pub(crate) fn read_all(disk: &dyn Disk, layout: &Layout) -> Result<Vec<KeyFile>, Fault> {
    let dir = layout.keys();
    let entries = list_if_exists(disk, &dir)?.unwrap_or_default();
    let mut files = Vec::new();
    for entry in entries.into_iter().filter(|entry| !entry.folder) {
        // Ignore files that do not belong to the store.
        let Ok(service) = ServiceName::new(entry.name) else { continue };
        match read(disk, layout, &service) {
            Ok(Some(secrets)) => files.push((service, Ok(secrets))),
            Ok(None) => {}
            Err(fault) if fault.is_unreadable() => files.push((service, Err(fault))),
            Err(fault) => return Err(fault),
        }
    }
    Ok(files)
}

/// Reads a service's key file, if it exists.
pub(crate) fn read(
    disk: &dyn Disk,
    layout: &Layout,
    service: &ServiceName,
) -> Result<Option<Secrets>, Fault> {
    let path = layout.service_key(service);
    let Some(text) = read_text(disk, &path)? else { return Ok(None) };
    Secrets::parse(&text).map(Some).map_err(|reason| Fault::damaged(&path, reason))
}

/// Replaces a service's key file atomically and durably.
pub(crate) fn write(
    disk: &Arc<dyn Disk>,
    layout: &Layout,
    service: &ServiceName,
    secrets: &Secrets,
) -> Result<(), Fault> {
    let dir = layout.keys();
    disk.create_dir(&dir)?;
    write_text(disk, layout, &layout.service_key(service), &secrets.format())?;
    let dirs = [dir.as_path(), layout.root()];
    concurrently(&dirs, |dir| disk.sync_dir(dir))
}
