//! Key rotation. A new secret is used from the next rebase on, and old secrets are removed once nothing needs them.
//!
//! ```text
//! change_key ─▶ sync a key file with both secrets ─▶ rebase: re-encrypt all kept data, sync, commit once
//!            ─▶ remove the old manifests and packs, sync ─▶ write a key file without the old secret
//! ```
//!
//! At every step the key file holds every secret that a manifest names, so a crash loses nothing.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use sustain_proto::{KeyId, ServiceName, needed_keys};

use crate::error::{DiskContext, ErrorKind, Fault};
use crate::format::secret::{Secret, TooManySecrets};
use crate::state::catalog::Catalog;
use crate::state::catalog::write_key::refuse_other_key;
use crate::state::keys::key_files;
use crate::sys::layout::Layout;

/// An error from changing a key.
#[derive(Debug, thiserror::Error)]
pub enum ChangeKeyError {
    /// The keys are managed by a cluster.
    #[error("the store's keys are managed by its cluster and must be changed there")]
    Given,
    /// The store has neither a key nor snapshots for the service.
    #[error("the store has no key and no snapshots for {service}")]
    NoService {
        /// The service.
        service: ServiceName,
    },
    /// The key was changed too often without a rebase.
    #[error("cannot change the key of {service}")]
    TooMany {
        /// The service.
        service: ServiceName,
        /// The limit that was reached.
        source: TooManySecrets,
    },
    /// A file error, or a lost key.
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl ChangeKeyError {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Given | Self::TooMany { .. } => ErrorKind::Refused,
            Self::NoService { .. } => ErrorKind::NotFound,
            Self::Fault(fault) => fault.kind(),
        }
    }
}

/// A key of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyInfo {
    /// Its id.
    pub id: KeyId,
    /// Whether the key is available. Data encrypted under a missing key cannot be read.
    pub here: bool,
    /// Whether the service's next base will be encrypted under this key.
    pub seals: bool,
    /// The number of local snapshots that are encrypted under this key.
    pub snapshots: usize,
}

/// The keys of a service, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceKeys {
    /// The service.
    pub service: ServiceName,
    /// The keys. Missing keys that snapshots name come first.
    pub keys: Vec<KeyInfo>,
}

impl ServiceKeys {
    /// Whether the service can run on this node: its next base can be encrypted and its newest snapshots can be read.
    #[must_use]
    pub fn can_seal(&self) -> bool {
        self.keys.iter().any(|key| key.seals)
    }
}

/// Implements [`Store::change_key`](crate::Store::change_key).
pub(crate) fn change_key(catalog: &Catalog, service: &ServiceName) -> Result<KeyId, ChangeKeyError> {
    if !catalog.keys.makes_keys() {
        return Err(ChangeKeyError::Given);
    }
    let _commit = catalog.begin_commit()?;
    let mut used = used_keys(catalog, service);
    let Some(mut secrets) = key_files::read(catalog.disk.as_ref(), &catalog.layout, service)? else {
        return Err(match used.pop_first() {
            Some(key) => Fault::KeyMissing { key }.into(),
            None => ChangeKeyError::NoService { service: service.clone() },
        });
    };
    refuse_other_key(catalog, service, &secrets)?;
    if used.is_empty() || used.contains(&secrets.newest().id()) {
        let added = secrets.add(Secret::generate()?);
        added.map_err(|source| ChangeKeyError::TooMany { service: service.clone(), source })?;
        key_files::write(&catalog.disk, &catalog.layout, service, &secrets)?;
    }
    catalog.keys.change(|ring| ring.set(service, Some(&secrets)));
    Ok(secrets.newest().id())
}

/// Implements [`Store::lacks_key`](crate::Store::lacks_key).
pub(crate) fn lacks_key(catalog: &Catalog, service: &ServiceName) -> Option<KeyId> {
    catalog.keys.learn(service);
    let newest = catalog.state().of_service(service).pop()?;
    needed_keys(&newest.manifest).into_iter().rfind(|key| catalog.keys.find(*key).is_err())
}

/// Implements [`Store::all_keys`](crate::Store::all_keys).
pub(crate) fn all_keys(catalog: &Catalog) -> Vec<ServiceKeys> {
    let mut services = catalog.state().services();
    services.extend(catalog.keys.with(crate::state::keys::KeyRing::services));
    services.iter().map(|service| keys(catalog, service)).collect()
}

/// Implements [`Store::keys`](crate::Store::keys).
pub(crate) fn keys(catalog: &Catalog, service: &ServiceName) -> ServiceKeys {
    let sealing = catalog.keys.of_service(service).map(|key| key.id());
    let state = catalog.state();
    let of_service: Vec<_> = state.snapshots.values().filter(|s| s.manifest.service == *service).collect();
    let used: BTreeSet<KeyId> = of_service.iter().flat_map(|s| needed_keys(&s.manifest)).collect();
    let known = catalog.keys.with(|ring| ring.all_of(service, &used));
    let missing = used.iter().filter(|id| !known.contains(id));
    let info = |id: &KeyId| KeyInfo {
        id: *id,
        here: known.contains(id),
        seals: sealing == Some(*id),
        snapshots: of_service.iter().filter(|s| needed_keys(&s.manifest).contains(id)).count(),
    };
    ServiceKeys { service: service.clone(), keys: missing.chain(&known).map(info).collect() }
}

/// Removes old secrets from the store's key file once no snapshot is encrypted under them. A failure is logged, and a
/// later call retries. The caller must not hold the commit lock.
pub(crate) fn forget_unused_keys(catalog: &Catalog, service: &ServiceName) {
    if let Err(error) = forget(catalog, service) {
        tracing::warn!(%service, %error, "cannot remove an old key yet");
    }
}

/// Removes unused secrets of every service that has more than one.
pub(crate) fn forget_all_unused_keys(catalog: &Catalog) {
    let services = catalog.keys.with(crate::state::keys::KeyRing::with_several_own);
    services.iter().for_each(|service| forget_unused_keys(catalog, service));
}

fn used_keys(catalog: &Catalog, service: &ServiceName) -> BTreeSet<KeyId> {
    let state = catalog.cached_state();
    state
        .snapshots
        .values()
        .filter(|s| s.manifest.service == *service)
        .flat_map(|s| needed_keys(&s.manifest))
        .collect()
}

fn forget(catalog: &Catalog, service: &ServiceName) -> Result<(), Fault> {
    let _commit = catalog.begin_commit()?;
    let is_single = catalog.keys.with(|ring| !ring.with_several_own().contains(service));
    // An unreadable manifest may name any key.
    if !catalog.keys.makes_keys()
        || is_single
        || !catalog.lost.bad_files.is_empty()
        || has_unknown_manifests(catalog)?
    {
        return Ok(());
    }
    let Some(mut secrets) = key_files::read(catalog.disk.as_ref(), &catalog.layout, service)? else {
        return Ok(());
    };
    // Consider all services: a key file may have been copied over another one temporarily.
    let used: BTreeSet<KeyId> =
        catalog.cached_state().snapshots.values().flat_map(|s| needed_keys(&s.manifest)).collect();
    let Some(oldest) = secrets.iter().map(Secret::id).find(|id| used.contains(id)) else { return Ok(()) };
    // A secret newer than one in use may be about to be used.
    let mut is_passed = false;
    let before = secrets.iter().count();
    secrets.remove_older(|secret| {
        is_passed |= secret.id() == oldest;
        !is_passed
    });
    if secrets.iter().count() == before {
        return Ok(());
    }
    key_files::write(&catalog.disk, &catalog.layout, service, &secrets)?;
    catalog.keys.change(|ring| ring.set(service, Some(&secrets)));
    Ok(())
}

/// Whether the file of a dropped manifest remains. It would become visible again if the journal were lost.
fn has_unknown_manifests(catalog: &Catalog) -> Result<bool, Fault> {
    let dir = catalog.layout.manifests();
    let entries = catalog.disk.list(&dir).during("list", &dir)?;
    let state = catalog.cached_state();
    let mut ids = entries.iter().filter_map(|entry| Layout::parse_manifest(&entry.name));
    Ok(ids.any(|id| !state.snapshots.contains_key(&id)))
}
