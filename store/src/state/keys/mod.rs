//! A store's keys: those that decrypt existing data, and the one that encrypts each service's next base.

pub(crate) mod key_files;
pub(crate) mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use sustain_proto::{KeyId, Manifest, ServiceName, StoreFormat};

use crate::error::Fault;
use crate::format::secret::{Secret, Secrets};
use crate::format::service_key::ServiceKey;
use crate::limits;
use crate::sys::disk::Disk;
use crate::sys::layout::Layout;
use source::{ClusterKeys, Note, change_note};
use sustain_base::error_chain;

/// The keys of an open store. `ring` is a leaf lock: no other lock is taken while it is held.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    ring: RwLock<KeyRing>,
    /// The location of the key files, if the store has its own secrets.
    files: Option<(Arc<dyn Disk>, Layout)>,
    /// Whether the key note on disk is up to date. Locked before `ring`.
    is_noted: Mutex<bool>,
}

/// The keys in memory, by service and by id.
#[derive(Debug, Default)]
pub(crate) struct KeyRing {
    /// The secrets that derive the keys of services without their own, and the older keys of those with their own.
    roots: Option<Secrets>,
    /// The keys of services with their own secrets, newest last. Empty if this node lacks them.
    own: BTreeMap<ServiceName, Vec<KeyId>>,
    /// The derived keys of the services seen so far, newest last.
    derived: BTreeMap<ServiceName, Vec<KeyId>>,
    /// The keys that the cluster distributes, oldest first, and the one among them that encrypts.
    shared: BTreeMap<ServiceName, (Vec<KeyId>, Option<KeyId>)>,
    /// The keys of purged services. No new snapshot may name them.
    pub(crate) banned: BTreeSet<KeyId>,
    by_id: BTreeMap<KeyId, ServiceKey>,
    /// Services with a damaged key file, each with the path and the reason.
    damaged: BTreeMap<ServiceName, (PathBuf, String)>,
    /// The service of each key that is known to be in a damaged file.
    owners: BTreeMap<KeyId, ServiceName>,
}

impl KeyRing {
    /// Builds a ring from a cluster's secrets.
    pub(crate) fn given(keys: ClusterKeys) -> Self {
        let mut ring = Self { roots: keys.secrets, ..Self::default() };
        keys.services.iter().for_each(|(service, secrets)| ring.set(service, secrets.as_ref()));
        ring
    }

    /// Sets a service's own secrets.
    pub(crate) fn set(&mut self, service: &ServiceName, secrets: Option<&Secrets>) {
        let keys = self.remember(secrets);
        if let Some(before) = self.own.insert(service.clone(), keys.clone()) {
            before.iter().filter(|id| !keys.contains(id)).for_each(|id| drop(self.by_id.remove(id)));
        }
    }

    /// Sets the keys that the cluster distributes for a service.
    pub(crate) fn share(&mut self, service: &ServiceName, secrets: &[Secret], sealing: Option<KeyId>) {
        let (before, _) = self.shared.remove(service).unwrap_or_default();
        // An exported key may also be in a secret file.
        let in_files: Vec<&KeyId> = self.own.values().flatten().collect();
        before.iter().filter(|id| !in_files.contains(id)).for_each(|id| drop(self.by_id.remove(id)));
        let keys: Vec<ServiceKey> = secrets.iter().map(Secret::key).collect();
        if !keys.is_empty() || sealing.is_some() {
            self.shared.insert(service.clone(), (keys.iter().map(ServiceKey::id).collect(), sealing));
        }
        self.by_id.extend(keys.into_iter().map(|key| (key.id(), key)));
    }

    /// Records the result of reading a key file. A damaged file does not remove keys that were read earlier.
    pub(crate) fn set_read(&mut self, service: &ServiceName, secrets: Result<Secrets, Fault>) {
        match secrets {
            Ok(secrets) => {
                self.damaged.remove(service);
                self.set(service, Some(&secrets));
            }
            Err(fault) => {
                let reason = match fault {
                    Fault::Damaged { path, reason } => (path, reason),
                    Fault::Disk { ref path, .. } => (path.clone(), error_chain(&fault)),
                    _ => return,
                };
                self.own.entry(service.clone()).or_default();
                self.damaged.insert(service.clone(), reason);
            }
        }
    }

    /// Records that a snapshot uses this key, if its service's key file is damaged.
    pub(crate) fn note_owner(&mut self, service: &ServiceName, key: KeyId) {
        if self.damaged.contains_key(service) {
            self.owners.insert(key, service.clone());
        }
    }

    /// Explains why a key is missing.
    fn absence(&self, id: KeyId) -> Fault {
        match self.owners.get(&id).and_then(|service| self.damaged.get(service)) {
            Some((path, reason)) => Fault::damaged(path, reason),
            None => Fault::KeyMissing { key: id },
        }
    }

    fn remember(&mut self, secrets: Option<&Secrets>) -> Vec<KeyId> {
        let keys: Vec<ServiceKey> = secrets.into_iter().flat_map(Secrets::iter).map(|s| s.key()).collect();
        let ids = keys.iter().map(ServiceKey::id).collect();
        self.by_id.extend(keys.into_iter().map(|key| (key.id(), key)));
        ids
    }

    /// Derives a service's keys, so that they can be found by id.
    pub(crate) fn learn(&mut self, service: &ServiceName) {
        if self.derived.contains_key(service) || self.derived.len() >= limits::SERVICES_KNOWN_MAX {
            return;
        }
        if let Some(secrets) = self.roots.as_ref().map(|roots| roots.of_service(service)) {
            let ids = self.remember(Some(&secrets));
            self.derived.insert(service.clone(), ids);
        }
    }

    /// The id of the newest root secret.
    pub(crate) fn newest_root(&self) -> Option<KeyId> {
        self.roots.as_ref().map(|roots| roots.newest().id())
    }

    /// Whether a service has its own secrets, on this node or elsewhere.
    pub(crate) fn has_own(&self, service: &ServiceName) -> bool {
        self.own.contains_key(service)
    }

    /// The services whose keys are known, or known to be elsewhere.
    pub(crate) fn services(&self) -> Vec<ServiceName> {
        self.own.keys().chain(self.derived.keys()).chain(self.shared.keys()).cloned().collect()
    }

    /// The services that have more than one secret of their own.
    pub(crate) fn with_several_own(&self) -> Vec<ServiceName> {
        self.own.iter().filter(|(_, keys)| keys.len() > 1).map(|(service, _)| service.clone()).collect()
    }

    pub(crate) fn find(&self, id: KeyId) -> Option<&ServiceKey> {
        self.by_id.get(&id)
    }

    /// A service's available keys, oldest first. Derived keys that a shared key has replaced are listed only if they
    /// are among the `used` ones.
    pub(crate) fn all_of(&self, service: &ServiceName, used: &BTreeSet<KeyId>) -> Vec<KeyId> {
        let (shared, sealing) = self.shared.get(service).map_or((&[][..], None), |(ids, it)| (ids, *it));
        let derived = self.derived.get(service).into_iter().flatten();
        let derived = derived.filter(|id| sealing.is_none() || used.contains(id));
        derived.chain(shared).chain(self.own.get(service).into_iter().flatten()).copied().collect()
    }

    /// The key for a service's new bases.
    fn of_service(&self, service: &ServiceName) -> Option<ServiceKey> {
        match (self.own.get(service), self.shared.get(service).and_then(|(_, sealing)| *sealing)) {
            (Some(own), _) => own.last().and_then(|id| self.find(*id)).cloned(),
            (None, Some(sealing)) => self.find(sealing).cloned(),
            (None, None) => self.roots.as_ref().map(|roots| roots.newest().of_service(service).key()),
        }
    }
}

impl Keys {
    pub(crate) fn new(ring: KeyRing, files: Option<(Arc<dyn Disk>, Layout)>, is_noted: bool) -> Self {
        Self { ring: RwLock::new(ring), files, is_noted: Mutex::new(is_noted) }
    }

    /// Whether the store generates its own keys and keeps them in its key files.
    pub(crate) fn makes_keys(&self) -> bool {
        self.files.is_some()
    }

    /// Records the id of the cluster's secret in the key note, unless the note is up to date.
    pub(crate) fn note_given_key(&self, disk: &Arc<dyn Disk>, layout: &Layout) -> Result<(), Fault> {
        let mut is_noted = self.is_noted.lock();
        if let (Some(id), false) = (self.with(KeyRing::newest_root), *is_noted) {
            change_note(disk, layout, |note| Note { given: Some(id), ..note })?;
            *is_noted = true;
        }
        Ok(())
    }

    /// Records the store's format in the key note.
    pub(crate) fn note_format(
        &self,
        disk: &Arc<dyn Disk>,
        layout: &Layout,
        format: StoreFormat,
    ) -> Result<(), Fault> {
        let _is_noted = self.is_noted.lock();
        change_note(disk, layout, |note| Note { format, ..note })
    }

    /// Whether a new base made from this snapshot would be encrypted under a different key.
    pub(crate) fn changes_key(&self, manifest: &Manifest) -> bool {
        self.of_service(&manifest.service).is_some_and(|key| key.id() != manifest.key)
    }

    /// Rejects new bases whose key was rotated and removed while they were being written, because they could never be
    /// read. The caller holds the commit lock.
    pub(crate) fn require_keys<'a>(
        &self,
        manifests: impl Iterator<Item = &'a Manifest>,
    ) -> Result<(), Fault> {
        let Some((disk, layout)) = &self.files else { return Ok(()) };
        for manifest in manifests.filter(|m| m.base().is_none()) {
            let secrets = key_files::read(disk.as_ref(), layout, &manifest.service)?;
            if !secrets.is_some_and(|secrets| secrets.iter().any(|secret| secret.key().id() == manifest.key))
            {
                return Err(Fault::KeyMissing { key: manifest.key });
            }
        }
        Ok(())
    }

    /// Rejects an encoded manifest of a purged service.
    pub(crate) fn refuse_banned(&self, encoded: &[u8]) -> Result<(), Fault> {
        if self.with(|ring| ring.banned.is_empty()) {
            return Ok(());
        }
        let key = Manifest::decode(encoded).ok().map(|(_, manifest)| manifest.key);
        let banned = key.filter(|key| self.with(|ring| ring.banned.contains(key)));
        banned.map_or(Ok(()), |key| Err(Fault::KeyMissing { key }))
    }

    /// Looks up a key by id.
    pub(crate) fn find(&self, id: KeyId) -> Result<ServiceKey, Fault> {
        if let Some(key) = self.with(|ring| ring.find(id).cloned()) {
            return Ok(key);
        }
        if let Some((disk, layout)) = &self.files {
            // Another process may have changed a key.
            for (service, secrets) in key_files::read_all(disk.as_ref(), layout)? {
                self.change(|ring| ring.set_read(&service, secrets));
            }
        }
        self.with(|ring| ring.find(id).cloned().ok_or_else(|| ring.absence(id)))
    }

    /// The key for a service's new bases, if it is available.
    pub(crate) fn of_service(&self, service: &ServiceName) -> Option<ServiceKey> {
        self.learn(service);
        self.with(|ring| ring.of_service(service))
    }

    /// Derives a service's keys, so that they can be found by id.
    pub(crate) fn learn(&self, service: &ServiceName) {
        if self.with(|ring| ring.roots.is_some() && !ring.derived.contains_key(service)) {
            self.change(|ring| ring.learn(service));
        }
    }

    pub(crate) fn with<T>(&self, read: impl FnOnce(&KeyRing) -> T) -> T {
        read(&self.ring.read())
    }

    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut KeyRing) -> T) -> T {
        change(&mut self.ring.write())
    }
}
