//! The registry of a running node. A fact is on disk before anything acts on it or any peer hears of it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_gossip::Cluster;
use sustain_proto::{KeyId, NodeId, ServiceName};
use sustain_store::Store;
use tokio::sync::{Notify, watch};

use super::error::DefinitionError;
use super::files::{Files, Record};
use super::logic::authority::{Credentials, Signer, Vouchers};
use super::logic::fact::{Authority, Hash, ServiceId};
use super::logic::ledger::{Ledger, is_purge, merge};
use super::logic::message::Cursor;
use super::logic::revise::{Author, Facts, countersign};
use super::logic::settings::{self, RecordKey, is_reserved};
use super::logic::view::{Definition, State, View, hash_of_ids};
use crate::clock;
use crate::config::{Config, load_secrets};
use crate::events::{EventLog, Happening};

/// A handle to the registry. Clones share it.
#[derive(Clone)]
pub(crate) struct Definitions(pub(super) Arc<Shared>);

pub(super) struct Shared {
    pub(super) node: NodeId,
    pub(super) node_name: String,
    pub(super) epoch: u64,
    pub(super) signers: Vec<Signer>,
    pub(super) credentials: Credentials,
    pub(super) store: Store,
    pub(super) files: Files,
    /// The directory that holds each service's runtime directory.
    pub(super) run: PathBuf,
    /// The services in the configuration file, each with whether it has a secret file of its own.
    pub(super) configured: BTreeMap<ServiceName, bool>,
    /// The newest secret in each of those files when the node started.
    pub(super) own_secrets: BTreeMap<ServiceName, KeyId>,
    events: Arc<EventLog>,
    /// Held from deciding on a change until it is published. Locked before `known`.
    pub(super) writing: Mutex<()>,
    pub(super) known: Mutex<Known>,
    /// The keys of the cluster's recipients that peers have given this node, if it lacks the cluster's secret.
    pub(super) record_keys: Mutex<Vec<RecordKey>>,
    /// Present while the node runs. The cluster's handler holds the registry, so it must not be kept for longer.
    pub(super) cluster: Mutex<Option<Cluster>>,
    pub(super) changed: watch::Sender<()>,
    pub(super) settled: watch::Sender<bool>,
    /// Wakes the task that exchanges facts.
    pub(super) wake: Notify,
}

/// The registry in memory.
#[derive(Default)]
pub(super) struct Known {
    pub(super) ledger: Ledger,
    pub(super) views: BTreeMap<ServiceName, View>,
    /// The names that have a definition or shared keys, unlike those that were only purged.
    pub(super) living: BTreeSet<ServiceName>,
    /// The names with a purge that is unfinished on this node.
    pub(super) purging: BTreeSet<ServiceName>,
    freed: BTreeMap<ServiceId, BTreeSet<KeyId>>,
    leases: BTreeMap<ServiceId, usize>,
    pub(super) trusted: BTreeSet<Authority>,
    pub(super) vouchers: Vouchers,
    pub(super) peers: BTreeMap<NodeId, PeerState>,
    /// The peers with which an exchange is due.
    pub(super) due: BTreeSet<NodeId>,
    pub(super) removed_before_start: BTreeSet<NodeId>,
}

/// What this process has learnt about a peer.
#[derive(Default)]
pub(super) struct PeerState {
    pub(super) cursor: Cursor,
    /// Whether this node has pulled from it, or has found that it has nothing to offer.
    pub(super) is_heard: bool,
    /// Whether it cannot store this cluster's definitions, because it has another cluster secret.
    pub(super) is_stranger: bool,
    /// Whether it has said that it has no cluster secret.
    pub(super) lacks_secret: bool,
    /// Whether it has said that it has this node's newest cluster secret.
    pub(super) has_newest_secret: bool,
    /// For each name that was used again, the purged services that the peer has freed.
    pub(super) freed: BTreeMap<ServiceName, Hash>,
}

impl Known {
    /// The purged services of a name whose data is gone from this node.
    pub(super) fn freed_of<'a>(&'a self, view: &'a View) -> impl Iterator<Item = &'a ServiceId> {
        let is_freed =
            |id, keys: &BTreeSet<KeyId>| self.freed.get(id).is_some_and(|freed| keys.is_subset(freed));
        view.purged.iter().filter(move |(id, keys)| is_freed(*id, keys)).map(|(id, _)| id)
    }

    /// Whether a service is deleted, but has not stopped on this node yet.
    pub(super) fn runs_deleted(&self, view: &View) -> bool {
        let Some(definition) = &view.definition else { return false };
        definition.state != State::Active && self.leases.contains_key(&definition.id)
    }

    /// Whether a peer is known to hold nothing of earlier services of this name.
    pub(super) fn shares(&self, peer: NodeId, name: &ServiceName) -> bool {
        let reused = self.views.get(name).filter(|view| view.definition.is_some() && !view.purged.is_empty());
        let freed = self.peers.get(&peer).and_then(|peer| peer.freed.get(name));
        reused.is_none_or(|view| freed == Some(&hash_of_ids(view.purged.keys())))
    }
}

/// Keeps a service's data from being purged while the service runs on this node.
pub(crate) struct Lease {
    definitions: Definitions,
    id: ServiceId,
}

impl Drop for Lease {
    fn drop(&mut self) {
        let shared = &self.definitions.0;
        shared.known.lock().leases.retain(|id, count| {
            *count -= usize::from(*id == self.id);
            *count > 0
        });
        shared.changed.send_replace(());
    }
}

/// A purged service of which data may remain on this node.
#[derive(Debug, Clone)]
pub(crate) struct Purge {
    pub(crate) name: ServiceName,
    pub(crate) id: ServiceId,
    pub(crate) keys: BTreeSet<KeyId>,
    /// The service's runtime directory, unless another service uses it by now.
    pub(crate) run: Option<PathBuf>,
}

impl Definitions {
    /// Reads the registry from the store's directory, and gives the store the keys in it. Blocks.
    pub(crate) fn open(
        config: &Config,
        node: NodeId,
        store: Store,
        events: Arc<EventLog>,
    ) -> Result<Self, DefinitionError> {
        let signers = Signer::all(config.secret_file.as_deref().map(load_secrets).transpose()?.as_ref());
        let (files, credentials) = (Files::in_store(store.path()), Credentials::of(&signers));
        let (records, damaged) = files.read_all()?;
        for path in damaged {
            let what =
                format!("{} is damaged; the definition is fetched from the other nodes", path.display());
            events.add(Happening::Problem { service: None, what });
        }
        let trusted = if signers.is_empty() {
            files.read_authorities()
        } else {
            credentials.authorities.iter().copied().collect()
        };
        let mut known = Known { trusted, ..Known::default() };
        let names: BTreeSet<ServiceName> = records.iter().map(|record| record.name.clone()).collect();
        for Record { name, id, mut heads, freed } in records {
            heads.retain(|head| signers.is_empty() || known.trusted.contains(&head.fact.authority));
            if heads.is_empty() && !is_reserved(&name) {
                let what =
                    "its definition is signed by another cluster secret than this node's, and is ignored";
                events.add(Happening::Problem { service: Some(name.clone()), what: what.to_owned() });
            }
            known.ledger.set(&name, id, merge(&heads, &[]));
            known.freed.extend(freed.map(|freed| (id, freed)));
        }
        let unsigned: Facts = known.ledger.all().flat_map(|heads| countersign(&signers, heads)).collect();
        let shared = Shared {
            node,
            node_name: config.name.clone(),
            epoch: rand::random(),
            signers,
            credentials,
            store,
            record_keys: Mutex::new(files.read_record_keys()),
            files,
            run: config.run.clone(),
            configured: config
                .services
                .iter()
                .map(|it| (it.name.clone(), it.secret_file.is_some()))
                .collect(),
            own_secrets: own_secrets(config),
            events,
            writing: Mutex::new(()),
            known: Mutex::new(known),
            cluster: Mutex::new(None),
            changed: watch::Sender::new(()),
            settled: watch::Sender::new(false),
            wake: Notify::new(),
        };
        names.iter().for_each(|name| shared.interpret(&mut shared.known.lock(), name));
        shared.commit(unsigned)?;
        Ok(Self(Arc::new(shared)))
    }

    /// The definitions of all active and deleted services, by name.
    pub(crate) fn list(&self) -> Vec<Definition> {
        let known = self.0.known.lock();
        known.living.iter().filter_map(|name| known.views.get(name)?.definition.clone()).collect()
    }

    pub(crate) fn get(&self, name: &ServiceName) -> Option<Definition> {
        self.0.known.lock().views.get(name)?.definition.clone()
    }

    /// The services of this name that are known to have been deleted, purged or outranked.
    pub(crate) fn ended(&self, name: &ServiceName) -> Vec<ServiceId> {
        self.view(name).ended().collect()
    }

    /// Signals changes to the definitions, to the leases and to the progress of purges.
    pub(crate) fn watch(&self) -> watch::Receiver<()> {
        self.0.changed.subscribe()
    }

    /// Whether this node has the cluster secret.
    pub(crate) fn can_author(&self) -> bool {
        !self.0.signers.is_empty()
    }

    /// Permission to run a service. `None` if it is no longer active, or while an earlier service of its name is being
    /// purged.
    pub(crate) fn lease(&self, definition: &Definition) -> Option<Lease> {
        let mut known = self.0.known.lock();
        let current = known.views.get(&definition.name)?.definition.as_ref()?;
        if (current.id, current.state) != (definition.id, State::Active)
            || known.purging.contains(&definition.name)
        {
            return None;
        }
        *known.leases.entry(definition.id).or_default() += 1;
        Some(Lease { definitions: self.clone(), id: definition.id })
    }

    /// Whether a peer means the same service by this name. One that has missed a purge does not.
    pub(crate) fn shares(&self, peer: NodeId, name: &ServiceName) -> bool {
        self.0.known.lock().shares(peer, name)
    }

    /// Whether a peer's copy of a service protects it. If the service's key is part of a definition, a copy without
    /// that definition cannot be read after this node is lost.
    pub(crate) fn protects(&self, peer: NodeId, name: &ServiceName) -> bool {
        let known = self.0.known.lock();
        !known.living.contains(name)
            || known.peers.get(&peer).is_some_and(|it| it.is_heard && !it.is_stranger)
    }

    /// Whether a peer has said that it has no cluster secret.
    pub(crate) fn lacks_secret(&self, peer: NodeId) -> bool {
        self.0.known.lock().peers.get(&peer).is_some_and(|it| it.lacks_secret)
    }

    /// The purges that this node can carry out now.
    pub(crate) fn purges(&self) -> Vec<Purge> {
        let known = self.0.known.lock();
        let mut purges = Vec::new();
        for (name, view) in known.purging.iter().filter_map(|name| known.views.get_key_value(name)) {
            let freed: BTreeSet<&ServiceId> = known.freed_of(view).collect();
            let is_used = self.0.configured.contains_key(name) || known.leases.contains_key(&view.ring_id());
            if view.purged.keys().any(|id| known.leases.contains_key(id)) {
                continue;
            }
            for (id, keys) in view.purged.iter().filter(|(id, _)| !freed.contains(id)) {
                let run = (!is_used && !known.freed.contains_key(id)).then(|| self.0.run.join(name.as_str()));
                purges.push(Purge { name: name.clone(), id: *id, keys: keys.clone(), run });
            }
        }
        purges
    }

    /// Records that nothing is left of a purged service. Blocks.
    pub(crate) fn finish_purge(&self, purge: Purge) -> Result<(), DefinitionError> {
        let (shared, Purge { name, id, keys, .. }) = (&self.0, purge);
        let _writing = shared.writing.lock();
        let heads = shared.known.lock().ledger.heads(&name, id).to_vec();
        shared.files.write(&Record { name: name.clone(), id, heads, freed: Some(keys.clone()) })?;
        let mut known = shared.known.lock();
        known.freed.insert(id, keys);
        shared.interpret(&mut known, &name);
        shared.changed.send_replace(());
        Ok(())
    }

    pub(super) fn cluster(&self) -> Result<Cluster, DefinitionError> {
        self.0.cluster.lock().clone().ok_or(DefinitionError::Stopped)
    }

    pub(super) fn view(&self, name: &ServiceName) -> View {
        self.0.known.lock().views.get(name).cloned().unwrap_or_default()
    }

    /// Runs work that uses the disk.
    pub(super) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Shared) -> Result<T, DefinitionError> + Send + 'static,
    ) -> Result<T, DefinitionError> {
        let shared = self.0.clone();
        tokio::task::spawn_blocking(move || work(&shared)).await.map_err(|_| DefinitionError::Stopped)?
    }

    /// Writes the facts that `revise` makes of the current state of a name.
    pub(super) async fn author(
        &self,
        name: &ServiceName,
        revise: impl FnOnce(&Author<'_>) -> Result<Facts, DefinitionError> + Send + 'static,
    ) -> Result<(), DefinitionError> {
        let name = name.clone();
        self.blocking(move |shared| shared.author(&name, revise)).await
    }
}

impl Shared {
    /// Like [`Definitions::author`], on the calling thread.
    pub(super) fn author(
        &self,
        name: &ServiceName,
        revise: impl FnOnce(&Author<'_>) -> Result<Facts, DefinitionError>,
    ) -> Result<(), DefinitionError> {
        let _writing = self.writing.lock();
        let known = self.known.lock();
        let none = View::default();
        let facts = revise(&Author {
            node: self.node,
            now_ms: clock::wall_ms(),
            signers: &self.signers,
            ledger: &known.ledger,
            name,
            view: known.views.get(name).unwrap_or(&none),
        })?;
        drop(known);
        self.commit(facts)
    }

    /// Merges trusted facts, stores the result, and then publishes it. The caller holds `writing`.
    pub(super) fn commit(&self, facts: Facts) -> Result<(), DefinitionError> {
        let mut stored = Vec::new();
        let outcome = self.store_facts(facts, &mut stored);
        if stored.is_empty() {
            return outcome;
        }
        // Everything is published at once, so that a purge and the next creation of its name never seem to conflict.
        let neighbours = self.cluster.lock().as_ref().map(Cluster::neighbours).unwrap_or_default();
        let mut known = self.known.lock();
        let names: BTreeSet<ServiceName> = stored.iter().map(|record| record.name.clone()).collect();
        stored.into_iter().for_each(|record| known.ledger.set(&record.name, record.id, record.heads));
        names.iter().for_each(|name| self.interpret(&mut known, name));
        known.due.extend(neighbours);
        self.changed.send_replace(());
        self.wake.notify_one();
        outcome
    }

    /// Writes the files of living services, notes and settings again if a copy is damaged or missing.
    pub(super) fn repair_files(&self) -> Result<(), DefinitionError> {
        let _writing = self.writing.lock();
        let mut services = Vec::new();
        let known = self.known.lock();
        let reserved = known.views.keys().filter(|name| is_reserved(name));
        for name in known.living.iter().chain(reserved) {
            let namesakes = known.ledger.namesakes(name).into_iter().flatten();
            services.extend(namesakes.map(|(id, heads)| Record {
                name: name.clone(),
                id: *id,
                heads: heads.clone(),
                freed: known.freed.get(id).cloned(),
            }));
        }
        drop(known);
        services.retain(|record| !record.heads.is_empty() && !self.files.is_intact(&record.name, record.id));
        for record in services {
            tracing::warn!(service = %record.name, "writing a missing or damaged copy of the definition again");
            self.files.write(&record)?;
        }
        Ok(())
    }

    /// Writes the file of each service that the facts change, in the order of their first appearance.
    fn store_facts(&self, facts: Facts, stored: &mut Vec<Record>) -> Result<(), DefinitionError> {
        let mut services: BTreeMap<(ServiceName, ServiceId), (usize, Facts)> = BTreeMap::new();
        for (position, fact) in facts.into_iter().enumerate() {
            let service = (fact.revision().name.clone(), fact.revision().id);
            services.entry(service).or_insert((position, Vec::new())).1.push(fact);
        }
        let mut services: Vec<_> = services.into_iter().collect();
        services.sort_by_key(|(_, (position, _))| *position);
        for ((name, id), (_, facts)) in services {
            let known = self.known.lock();
            let (before, freed) = (known.ledger.heads(&name, id).to_vec(), known.freed.get(&id).cloned());
            let is_refused = before.is_empty() && known.ledger.is_full();
            drop(known);
            let heads = merge(&before, &facts);
            let heads = merge(&heads, &countersign(&self.signers, &heads));
            if heads != before && !is_refused {
                let record = Record { name, id, heads, freed };
                match self.files.write(&record) {
                    // A purge is how a full disk gets space. Finishing it writes the file.
                    Err(DefinitionError::Disk { source, .. })
                        if matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
                            && record.freed.is_none()
                            && record.heads.iter().any(|head| is_purge(head)) => {}
                    written => written?,
                }
                stored.push(record);
            }
        }
        Ok(())
    }

    /// Recomputes the view of a name, passes its keys or the calendar to the store, and reports new conflicts.
    fn interpret(&self, known: &mut Known, name: &ServiceName) {
        let view = known.ledger.namesakes(name).map(|it| View::of(it, &self.signers)).unwrap_or_default();
        if name.as_str() == settings::NAME
            && let Some(records) = known.ledger.namesakes(name)
        {
            self.store.set_calendar(super::settings::calendar(records));
        }
        self.store.ban_keys(view.purged.values().flatten().copied());
        // A namesake in the configuration must not use a created service's key: a purge would remove its snapshots.
        let is_namesake = view.definition.is_some() && self.configured.contains_key(name);
        let sealing = match view.purged.iter().find(|(id, _)| known.leases.contains_key(id)) {
            // A purged service that still runs must not get another key, because the purge would miss its snapshots.
            Some((_, keys)) => keys.first().copied(),
            None if is_namesake => None,
            None => view.ring.sealing(),
        };
        self.store.share_keys(name, &view.secrets(), sealing);
        let before = known.views.get(name).and_then(|view| view.definition.as_ref());
        for conflict in view.definition.iter().flat_map(|definition| &definition.conflicts) {
            if before.is_none_or(|before| !before.conflicts.contains(conflict)) {
                self.events
                    .add(Happening::Problem { service: Some(name.clone()), what: conflict.to_string() });
            }
        }
        let is_purging = known.freed_of(&view).count() < view.purged.len();
        set_member(&mut known.purging, name, is_purging);
        set_member(&mut known.living, name, !view.ring.keys.is_empty());
        known.views.insert(name.clone(), view);
    }
}

/// The newest secret of each service that has a readable secret file of its own.
fn own_secrets(config: &Config) -> BTreeMap<ServiceName, KeyId> {
    let mut all = BTreeMap::new();
    for service in &config.services {
        if let Some(Ok(secrets)) = service.secret_file.as_deref().map(load_secrets) {
            all.insert(service.name.clone(), secrets.newest().id());
        }
    }
    all
}

fn set_member(names: &mut BTreeSet<ServiceName>, name: &ServiceName, is_member: bool) {
    if is_member {
        names.insert(name.clone());
    } else {
        names.remove(name);
    }
}
