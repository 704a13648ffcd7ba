//! Choosing the key for a new base, which must agree with the keys of the existing snapshots.

use std::collections::BTreeSet;

use sustain_proto::{KeyId, ServiceName};

use super::Catalog;
use crate::error::Fault;
use crate::format::secret::{Secret, Secrets};
use crate::format::service_key::ServiceKey;
use crate::state::keys::key_files;

/// The key for a service's new base: makes the service's own one if it has none yet, and makes sure that the
/// folder says whose secret it was given. The caller holds no commit lock.
pub(crate) fn key_to_write(catalog: &Catalog, service: &ServiceName) -> Result<ServiceKey, Fault> {
    if catalog.keys.makes_keys() {
        begin_own_key(catalog, service)?;
    }
    catalog.keys.note_given_key(&catalog.disk, &catalog.layout)?;
    let key = catalog.keys.of_service(service);
    key.ok_or_else(|| Fault::ServiceKeyMissing { service: service.clone() })
}

/// Reads a service's secrets as they are now, or makes the first one, unless there is something that needs one
/// which is lost. That is under the commit lock: two processes must not both make one.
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

/// A file without the secret of what is here of the service is another one's, or an old copy: what is sealed under
/// its key would be lost with the right file's return.
pub(crate) fn refuse_other_key(
    catalog: &Catalog,
    service: &ServiceName,
    secrets: &Secrets,
) -> Result<(), Fault> {
    let ids: BTreeSet<KeyId> = secrets.iter().map(Secret::id).collect();
    let state = catalog.seen();
    let mut used = state.snapshots.values().filter(|s| s.manifest.service == *service);
    match used.find(|snapshot| !ids.contains(&snapshot.manifest.key)) {
        None => Ok(()),
        Some(snapshot) => {
            let key = snapshot.manifest.key;
            let reason = format!("it lacks key {key}, under which snapshots are encrypted");
            Err(Fault::damaged(&catalog.layout.service_key(service), reason))
        }
    }
}

/// What is here of a service was sealed under a secret that is gone: a new one would hide that.
fn refuse_lost_key(catalog: &Catalog, service: &ServiceName) -> Result<(), Fault> {
    let state = catalog.seen();
    if let Some(snapshot) = state.snapshots.values().find(|s| s.manifest.service == *service) {
        return Err(Fault::KeyMissing { key: snapshot.manifest.key });
    }
    // Packs without any manifest may be of any service.
    if state.snapshots.is_empty() && !state.packs.is_empty() {
        return Err(Fault::ServiceKeyMissing { service: service.clone() });
    }
    Ok(())
}
