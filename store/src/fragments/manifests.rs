//! Manifests that are kept even without their packs, so that every node knows every snapshot and which fragments are
//! needed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use sustain_proto::{PackId, PackRef, ServiceName, SnapshotId, StoreFormat, VersionedManifest};

use super::error::FragmentError;
use super::open::bad_file;
use super::sweep::FragmentsFreed;
use super::table::{FragmentTable, KeptManifest};
use super::{FragmentStore, Fragments};
use crate::error::{BadFile, DiskContext, Fault};
use crate::receive::pack::discard_received;
use crate::state::catalog::Catalog;
use crate::state::catalog::manifest_file::read_manifest;
use crate::state::catalog::paging::packs_of;
use crate::sys::disk::list_if_exists;
use crate::sys::layout::Layout;
use crate::sys::temporary::TemporaryFile;
use crate::v1::Capabilities;

impl Fragments {
    /// Stores manifests durably: either all of them or no new ones. A delta's base may be supplied earlier, in the
    /// same call or later; until it is, nothing of the service is dropped. The same holds for a base's pages, which
    /// are received like packs, and then stay for as long as the manifest does.
    ///
    /// # Errors
    /// If a manifest is invalid, or the disk is full or fails.
    pub fn keep_manifests(&self, manifests: &[Vec<u8>]) -> Result<Vec<SnapshotId>, FragmentError> {
        let inner = &self.0;
        inner.require_owner()?;
        let mut given = Vec::new();
        for encoded in manifests {
            let (id, manifest) = VersionedManifest::decode(encoded)?;
            given.push((id, manifest, encoded));
        }
        let ids = given.iter().map(|(id, ..)| *id).collect();
        // Only a cluster that has been upgraded sends format 2, and an older release must not sweep by it.
        let is_newer = |(_, manifest, _): &(_, VersionedManifest, _)| manifest.format() == StoreFormat::V2;
        if inner.catalog.format().is_upgradable() && given.iter().any(is_newer) {
            inner.catalog.begin_commit()?.upgrade()?;
        }
        let _syncing = inner.sync_lock.lock();
        {
            let tables = inner.tables();
            given.retain(|(id, manifest, _)| {
                !tables.get(&manifest.service).is_some_and(|table| table.manifests.contains_key(id))
            });
        }
        let services: BTreeSet<ServiceName> =
            given.iter().map(|(_, manifest, _)| manifest.service.clone()).collect();
        for service in &services {
            inner.create_manifest_dir(service)?;
        }
        for (id, manifest, encoded) in &given {
            write(&inner.catalog, &manifest.service, id, encoded)?;
        }
        for service in &services {
            inner.catalog.disk.sync_dir(&inner.catalog.layout.kept_manifests(service))?;
        }
        let mut tables = inner.tables();
        for (id, manifest, encoded) in given {
            tables.entry(manifest.service.clone()).or_default().keep(id, manifest, encoded.clone());
        }
        for (service, table) in services.iter().filter_map(|service| tables.get_key_value(service)) {
            table.protect_pages(&inner.catalog, service);
        }
        Ok(ids)
    }

    /// The kept manifests of a service.
    #[must_use]
    pub fn manifests(&self, service: &ServiceName) -> Vec<Arc<KeptManifest>> {
        let tables = self.0.tables();
        tables.get(service).into_iter().flat_map(|table| table.manifests.values()).cloned().collect()
    }

    /// The services that have fragments or kept manifests.
    #[must_use]
    pub fn services(&self) -> Vec<ServiceName> {
        self.0.tables().keys().cloned().collect()
    }

    /// The packs that kept manifests list and that are present neither in full nor as a fragment.
    #[must_use]
    pub fn packs_without(&self, service: &ServiceName) -> Vec<PackRef> {
        let here = self.0.catalog.state().packs.clone();
        let tables = self.0.tables();
        let Some(table) = tables.get(service) else { return Vec::new() };
        let held: BTreeSet<_> =
            table.records.keys().filter(|key| key.index.is_some()).map(|key| key.pack).collect();
        let pages = table.named_pages().into_iter().map(|(id, bytes)| PackRef { id, bytes });
        let paged = pages.flat_map(|page| packs_of(&self.0.catalog, &page).unwrap_or_default());
        let packs = table.manifests.values().flat_map(|kept| &kept.manifest.packs).copied().chain(paged);
        let lacking = packs.filter(|pack| !held.contains(&pack.id) && !here.contains_key(&pack.id));
        let lacking: BTreeMap<PackId, u64> = lacking.map(|pack| (pack.id, pack.bytes)).collect();
        lacking.into_iter().map(|(id, bytes)| PackRef { id, bytes }).collect()
    }

    /// Releases kept manifests, and drops the fragments that only they list. Snapshots in the store are unaffected.
    ///
    /// # Errors
    /// [`FragmentError::BaseNeeded`] if a remaining delta needs one of them, or if the disk fails.
    pub fn release(&self, ids: &BTreeSet<SnapshotId>) -> Result<FragmentsFreed, FragmentError> {
        let inner = &self.0;
        inner.require_owner()?;
        let _syncing = inner.sync_lock.lock();
        let released = {
            let tables = inner.tables();
            for kept in tables.values().flat_map(|table| table.manifests.values()) {
                let base = kept.manifest.base().filter(|base| ids.contains(base) && !ids.contains(&kept.id));
                if let Some(base) = base {
                    return Err(FragmentError::BaseNeeded { base, delta: kept.id });
                }
            }
            released(&tables, ids)
        };
        let mut pages = BTreeSet::new();
        for (service, ids) in released {
            pages.extend(
                inner.tables().get(&service).into_iter().flat_map(|table| table.named_pages().into_keys()),
            );
            inner.remove_manifests(&service, &ids)?;
        }
        let freed = inner.sweep()?;
        pages.retain(|page| !inner.catalog.expected.has_pack(page));
        discard_received(&inner.catalog, &pages)?;
        Ok(freed)
    }
}

/// Groups the manifests to remove by service: first the deltas, then bases and unreadable manifests.
fn released(
    tables: &BTreeMap<ServiceName, FragmentTable>,
    ids: &BTreeSet<SnapshotId>,
) -> BTreeMap<ServiceName, [Vec<SnapshotId>; 2]> {
    let mut released = BTreeMap::new();
    for (service, table) in tables {
        let found = ids.iter().filter(|id| table.manifests.contains_key(id) || table.unreadable.contains(id));
        let is_delta = |id: &SnapshotId| table.manifests.get(id).is_some_and(|k| k.manifest.base().is_some());
        let (deltas, others): (Vec<_>, Vec<_>) = found.copied().partition(is_delta);
        if !(deltas.is_empty() && others.is_empty()) {
            released.insert(service.clone(), [deltas, others]);
        }
    }
    released
}

fn write(catalog: &Catalog, service: &ServiceName, id: &SnapshotId, encoded: &[u8]) -> Result<(), Fault> {
    let temporary = TemporaryFile::write(&catalog.disk, &catalog.layout, "kept", encoded)?;
    temporary.rename(&catalog.layout.kept_manifest(service, id))
}

impl FragmentStore {
    fn create_manifest_dir(&self, service: &ServiceName) -> Result<(), Fault> {
        if self.tables().get(service).is_some_and(|table| table.has_manifests) {
            return Ok(());
        }
        self.create_service_dir(service)?;
        let (disk, layout) = (self.catalog.disk.as_ref(), &self.catalog.layout);
        disk.create_dir(&layout.kept_manifests(service))?;
        // The directory may exist without being durable.
        disk.sync_dir(&layout.fragments_of(service))?;
        self.tables().entry(service.clone()).or_default().has_manifests = true;
        Ok(())
    }

    /// Removes manifest files in the given order, so that no delta is ever left without its base.
    fn remove_manifests(&self, service: &ServiceName, released: &[Vec<SnapshotId>; 2]) -> Result<(), Fault> {
        let (disk, layout) = (self.catalog.disk.as_ref(), &self.catalog.layout);
        let dir = layout.kept_manifests(service);
        for ids in released.iter().filter(|ids| !ids.is_empty()) {
            for id in ids {
                let path = layout.kept_manifest(service, id);
                match disk.remove(&path) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    outcome => outcome.during("remove", &path)?,
                }
                if let Some(table) = self.tables().get_mut(service) {
                    table.forget(id);
                }
            }
            disk.sync_dir(&dir)?;
        }
        Ok(())
    }
}

/// Reads a service's kept manifests. The owning process also makes them durable.
pub(super) fn read(
    catalog: &Catalog,
    service: &ServiceName,
    is_owner: bool,
    table: &mut FragmentTable,
    bad: &mut Vec<BadFile>,
) -> Result<(), Fault> {
    let dir = catalog.layout.kept_manifests(service);
    let Some(entries) = list_if_exists(catalog.disk.as_ref(), &dir)? else { return Ok(()) };
    if is_owner {
        catalog.disk.sync_dir(&dir)?;
    }
    for entry in entries {
        let Some(id) = Layout::parse_manifest(&entry.name) else { continue };
        let path = dir.join(&entry.name);
        let read = || read_manifest(catalog.disk.as_ref(), &path, id);
        // Retry once, so that a transient read error does not make the manifest's packs uncertain.
        match read().or_else(|fault| if fault.is_unreadable() { read() } else { Err(fault) }) {
            Ok((manifest, encoded)) if manifest.service == *service => {
                table.keep(id, manifest, encoded);
            }
            Ok(_) => bad.push(BadFile { path, reason: "the manifest belongs to another service".to_owned() }),
            Err(fault) if fault.is_unreadable() => {
                table.unreadable.insert(id);
                bad.push(bad_file(path, &fault));
            }
            Err(fault) => return Err(fault),
        }
    }
    Ok(())
}
