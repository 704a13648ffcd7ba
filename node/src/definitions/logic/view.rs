//! Logic: what the facts about one name mean: the definition in force, its conflicts, its keys, and what is purged.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sustain_proto::{KeyId, NodeId, ServiceName};
use sustain_store::Secret;

use super::authority::{Signer, unwrap};
use super::fact::{Checked, Hash, Key, KeyStage, Revision, ServiceId, Settings, Stage};
use super::ledger::Namesakes;
use crate::definitions::limits;

/// The definition of a created service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    /// The unique id.
    pub id: ServiceId,
    /// The name.
    pub name: ServiceName,
    /// Starts at 1 and rises with each edit.
    pub version: u64,
    /// The settings, which the registry does not interpret. Every member can read them.
    pub settings: String,
    /// Whether the service is deleted.
    pub state: State,
    /// The node on which the last edit was made.
    pub author: NodeId,
    /// The time of that edit, in milliseconds since 1970.
    pub changed_ms: u64,
    /// The node on which the service was created.
    pub creator: NodeId,
    /// The time of its creation.
    pub created_ms: u64,
    /// Whether this node has the key that encrypts the service.
    pub has_key: bool,
    /// Concurrent edits and creations that lost. The next edit clears them.
    pub conflicts: Vec<Conflict>,
}

impl Definition {
    /// Names this version, for an edit that must not apply to any other.
    #[must_use]
    pub fn target(&self) -> Target {
        Target { name: self.name.clone(), id: self.id, version: self.version }
    }
}

/// Whether a service is deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// The cluster runs it.
    Active,
    /// It is stopped, and its data is kept for now.
    Deleted {
        /// The time at which the data is purged, in milliseconds since 1970.
        purge_ms: u64,
    },
}

/// The version of a service to which an edit applies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// The name.
    pub name: ServiceName,
    /// The unique id.
    pub id: ServiceId,
    /// The version.
    pub version: u64,
}

/// An edit or a creation that was made without knowledge of the one in force, and lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conflict {
    /// The id of the service that it concerns.
    pub id: ServiceId,
    /// Its version.
    pub version: u64,
    /// The node on which it was made.
    pub author: NodeId,
    /// Its time, in milliseconds since 1970.
    pub changed_ms: u64,
    /// The settings that it asked for.
    pub settings: String,
    /// Whether it created another service of the same name.
    pub is_creation: bool,
    /// Whether it deleted the service.
    pub is_deletion: bool,
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (node, version) = (self.author.short(), self.version);
        match (self.is_creation, self.is_deletion) {
            (true, _) => write!(
                f,
                "node {node} created a service of this name at the same time; its settings are not in effect, and its \
                 snapshots are kept"
            ),
            (false, true) => {
                write!(f, "a concurrent deletion on node {node} (version {version}) is not in effect")
            }
            (false, false) => {
                write!(f, "a concurrent edit on node {node} (version {version}) is not in effect")
            }
        }
    }
}

/// The keys of one service, merged from all concurrent revisions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct KeyRing {
    /// Oldest first.
    pub(crate) keys: Vec<Key>,
    /// The secrets that this node can decrypt, except forgotten ones.
    pub(crate) secrets: BTreeMap<KeyId, Secret>,
}

impl KeyRing {
    pub(crate) fn of(heads: &[Arc<Checked>], signers: &[Signer]) -> Self {
        let mut stages = BTreeMap::new();
        for key in heads.iter().filter_map(|head| head.revision().keys()).flatten() {
            let stage = stages.entry((key.generation, key.id)).or_insert(key.stage);
            *stage = key.stage.max(*stage);
        }
        let keys: Vec<Key> =
            stages.into_iter().map(|((generation, id), stage)| Key { generation, id, stage }).collect();
        let is_kept = |id: &KeyId| keys.iter().any(|key| key.id == *id && key.stage != KeyStage::Forgotten);
        let secrets = heads.iter().flat_map(|head| unwrap(signers, head)).map(|secret| (secret.id(), secret));
        Self { secrets: secrets.filter(|(id, _)| is_kept(id)).collect(), keys }
    }

    /// The key that encrypts.
    pub(crate) fn sealing(&self) -> Option<KeyId> {
        self.keys.iter().rfind(|key| key.stage == KeyStage::Active).map(|key| key.id)
    }

    /// The newest key, if it does not encrypt yet.
    pub(crate) fn waiting(&self) -> Option<KeyId> {
        self.keys.last().filter(|key| key.stage == KeyStage::Waiting).map(|key| key.id)
    }

    /// The available secrets, oldest first.
    pub(crate) fn in_order(&self) -> Vec<Secret> {
        self.keys.iter().filter_map(|key| self.secrets.get(&key.id)).cloned().collect()
    }
}

/// Everything that follows from the facts about one name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct View {
    pub(crate) definition: Option<Definition>,
    /// The keys of the definition's service or, without one, of the service in the configuration files.
    pub(crate) ring: KeyRing,
    /// The other services of this name that are not purged, with their keys.
    pub(crate) rivals: BTreeMap<ServiceId, KeyRing>,
    /// The purged services of this name, with all keys that they ever had.
    pub(crate) purged: BTreeMap<ServiceId, BTreeSet<KeyId>>,
    /// Identifies the set of revisions. Two nodes with the same fingerprint agree on everything about the name.
    pub(crate) fingerprint: Hash,
}

/// The winning settings among a service's heads.
pub(crate) fn winner(heads: &[Arc<Checked>]) -> Option<(&Revision, &Settings)> {
    heads.iter().find_map(|head| Some((head.revision(), head.revision().settings()?)))
}

/// Identifies a set of services.
pub(crate) fn hash_of_ids<'a>(ids: impl Iterator<Item = &'a ServiceId>) -> Hash {
    let mut hasher = blake3::Hasher::new();
    for id in ids {
        hasher.update(&id.0.to_le_bytes());
    }
    hasher.finalize().into()
}

impl View {
    pub(crate) fn of(namesakes: &Namesakes, signers: &[Signer]) -> Self {
        let mut view = Self { fingerprint: fingerprint(namesakes), ..Self::default() };
        let mut living = Vec::new();
        for (id, heads) in namesakes {
            let Some((revision, settings)) = winner(heads) else { continue };
            if matches!(settings.stage, Stage::Purged { .. }) {
                view.purged.insert(*id, all_key_ids(heads));
            } else if heads.iter().any(|head| head.revision().keys().is_some()) {
                living.push((revision, settings, heads));
            }
        }
        // A running service outranks a deleted namesake, so that no purge takes it by surprise.
        living.sort_by_key(|(revision, it, _)| {
            (it.stage == Stage::Superseded, it.stage != Stage::Active, it.created_ms, revision.id)
        });
        let Some(((revision, settings, heads), rivals)) = living.split_first() else {
            view.ring =
                namesakes.get(&ServiceId::CONFIGURED).map(|it| KeyRing::of(it, signers)).unwrap_or_default();
            return view;
        };
        view.ring = KeyRing::of(heads, signers);
        view.rivals = rivals.iter().map(|(it, _, heads)| (it.id, KeyRing::of(heads, signers))).collect();
        let edits = heads.iter().filter_map(|head| Some((head.revision(), head.revision().settings()?)));
        let edits =
            edits.filter(|(_, other)| differs(other, settings)).map(|(at, it)| conflict(at, it, false));
        let creations = rivals.iter().filter(|(_, it, _)| it.stage != Stage::Superseded);
        let mut conflicts: Vec<_> =
            edits.chain(creations.map(|(at, it, _)| conflict(at, it, true))).collect();
        conflicts.dedup();
        view.definition = Some(Definition {
            id: revision.id,
            name: revision.name.clone(),
            version: settings.version,
            settings: settings.text.clone(),
            state: match settings.stage {
                Stage::Active => State::Active,
                Stage::Deleted { purge_ms } => State::Deleted { purge_ms },
                // The service that superseded it was purged by a node that did not know of this one.
                _ => State::Deleted { purge_ms: revision.time_ms.saturating_add(limits::GRACE_MS) },
            },
            author: revision.author,
            changed_ms: revision.time_ms,
            creator: settings.creator,
            created_ms: settings.created_ms,
            has_key: view.ring.sealing().is_some_and(|id| view.ring.secrets.contains_key(&id)),
            conflicts,
        });
        view
    }

    /// The services of this name that are known to have been deleted, purged or outranked.
    pub(crate) fn ended(&self) -> impl Iterator<Item = ServiceId> {
        let deleted = self.definition.iter().filter(|it| it.state != State::Active).map(|it| it.id);
        deleted.chain(self.purged.keys().chain(self.rivals.keys()).copied())
    }

    /// The id under which the keys of [`View::ring`] are recorded.
    pub(crate) fn ring_id(&self) -> ServiceId {
        self.definition.as_ref().map_or(ServiceId::CONFIGURED, |definition| definition.id)
    }

    /// All secrets that may decrypt snapshots of this name, oldest first.
    pub(crate) fn secrets(&self) -> Vec<Secret> {
        self.rivals.values().chain([&self.ring]).flat_map(KeyRing::in_order).collect()
    }
}

/// Whether two concurrent revisions ask for different things.
fn differs(one: &Settings, other: &Settings) -> bool {
    one.text != other.text || (one.stage == Stage::Active) != (other.stage == Stage::Active)
}

fn conflict(revision: &Revision, settings: &Settings, is_creation: bool) -> Conflict {
    Conflict {
        id: revision.id,
        version: settings.version,
        author: if is_creation { settings.creator } else { revision.author },
        changed_ms: revision.time_ms,
        settings: settings.text.clone(),
        is_creation,
        is_deletion: matches!(settings.stage, Stage::Deleted { .. }),
    }
}

/// The ids of all keys that the heads mention.
pub(crate) fn all_key_ids(heads: &[Arc<Checked>]) -> BTreeSet<KeyId> {
    let mut ids = BTreeSet::new();
    for revision in heads.iter().map(|head| head.revision()) {
        ids.extend(revision.keys().into_iter().flatten().map(|key| key.id));
        if let Some(Settings { stage: Stage::Purged { keys }, .. }) = revision.settings() {
            ids.extend(keys);
        }
    }
    ids
}

fn fingerprint(namesakes: &Namesakes) -> Hash {
    let revisions: BTreeSet<&Hash> = namesakes.values().flatten().map(|head| &head.revision_hash).collect();
    let mut hasher = blake3::Hasher::new();
    for revision in revisions {
        hasher.update(revision);
    }
    hasher.finalize().into()
}
