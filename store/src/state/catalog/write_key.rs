//! Choosing the key for a new base, which must agree with the keys of the existing snapshots.

use std::collections::BTreeSet;

use sustain_proto::{KeyId, ServiceName, needed_keys};

use super::Catalog;
use crate::error::Fault;
use crate::format::secret::{Secret, Secrets};
use crate::format::service_key::ServiceKey;
use crate::state::keys::key_files;

/// Returns the key for a service's new base. Generates the service's own key if needed, and updates the key note. The
/// caller must not hold the commit lock.
pub(crate) fn key_to_write(catalog: &Catalog, service: &ServiceName) -> Result<ServiceKey, Fault> {
    if catalog.keys.makes_keys() {
        begin_own_key(catalog, service)?;
    }
    catalog.keys.note_given_key(&catalog.disk, &catalog.layout)?;
    let key = catalog.keys.of_service(service);
    key.ok_or_else(|| Fault::ServiceKeyMissing { service: service.clone() })
}

/// Loads a service's current secrets, or generates the first one unless existing data needs a lost key. Generating
/// takes the commit lock, so that two processes cannot both do it.
fn begin_own_key(catalog: &Catalog, service: &ServiceName) -> Result<(), Fault> {
    let secrets = match key_files::read(catalog.disk.as_ref(), &catalog.layout, service)? {
        Some(secrets) if refuse_other_key(catalog, service, &secrets).is_ok() => secrets,
        _ => find_own_key(catalog, service)?,
    };
    catalog.keys.change(|ring| ring.set(service, Some(&secrets)));
    Ok(())
}

fn find_own_key(catalog: &Catalog, service: &ServiceName) -> Result<Secrets, Fault> {
    let _commit = catalog.begin_commit()?;
    if let Some(secrets) = key_files::read(catalog.disk.as_ref(), &catalog.layout, service)? {
        refuse_other_key(catalog, service, &secrets)?;
        return Ok(secrets);
    }
    refuse_lost_key(catalog, service)?;
    let secrets = Secrets::one(Secret::generate()?);
    key_files::write(&catalog.disk, &catalog.layout, service, &secrets)?;
    Ok(secrets)
}

/// Rejects a key file that lacks the secret of an existing snapshot. Such a file belongs to another service or is an
/// old copy, and data encrypted under it would be lost when the right file is restored.
pub(crate) fn refuse_other_key(
    catalog: &Catalog,
    service: &ServiceName,
    secrets: &Secrets,
) -> Result<(), Fault> {
    let ids: BTreeSet<KeyId> = secrets.iter().map(Secret::id).collect();
    let state = catalog.cached_state();
    let used = state.snapshots.values().filter(|s| s.manifest.service == *service);
    match used.flat_map(|snapshot| needed_keys(&snapshot.manifest)).find(|key| !ids.contains(key)) {
        None => Ok(()),
        Some(key) => {
            let reason = format!("it lacks key {key}, under which snapshots are encrypted");
            Err(Fault::damaged(&catalog.layout.service_key(service), reason))
        }
    }
}

/// Fails if existing data is encrypted under a lost secret, which generating a new one would hide.
fn refuse_lost_key(catalog: &Catalog, service: &ServiceName) -> Result<(), Fault> {
    let state = catalog.cached_state();
    if let Some(snapshot) = state.snapshots.values().find(|s| s.manifest.service == *service) {
        return Err(Fault::KeyMissing { key: snapshot.manifest.key });
    }
    // Without any manifest, the packs may belong to any service.
    if state.snapshots.is_empty() && !state.packs.rows.is_empty() {
        return Err(Fault::ServiceKeyMissing { service: service.clone() });
    }
    Ok(())
}
