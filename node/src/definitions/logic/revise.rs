//! Logic: turns an operator's request into signed facts that replace everything this node knows of the service.

use std::collections::BTreeSet;
use std::sync::Arc;

use sustain_proto::{KeyId, NodeId, ServiceName};
use sustain_store::Secret;

use super::authority::{Signer, unwrap};
use super::fact::{Checked, Clock, Content, Key, KeyStage, Revision, ServiceId, Settings, Stage};
use super::ledger::Ledger;
use super::notes;
use super::view::{Definition, KeyRing, State, Target, View, all_key_ids, winner};
use crate::definitions::error::DefinitionError;
use crate::definitions::limits;

/// Facts in the order in which they must be stored.
pub(crate) type Facts = Vec<Arc<Checked>>;

/// A change to an existing service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Edit {
    Update(String),
    Delete,
    Undelete,
    Purge,
}

/// A node that is about to write facts about one name.
pub(crate) struct Author<'a> {
    pub(crate) node: NodeId,
    pub(crate) now_ms: u64,
    pub(crate) signers: &'a [Signer],
    pub(crate) ledger: &'a Ledger,
    pub(crate) name: &'a ServiceName,
    pub(crate) view: &'a View,
}

impl Author<'_> {
    pub(crate) fn create(
        &self,
        id: ServiceId,
        text: String,
        secret: Secret,
    ) -> Result<Facts, DefinitionError> {
        let name = self.name.clone();
        match self.view.definition.as_ref().map(|definition| definition.state) {
            Some(State::Active) => return Err(DefinitionError::Exists { name }),
            Some(_) => return Err(DefinitionError::Deleted { name }),
            None if self.ledger.is_full() => {
                return Err(DefinitionError::Limit {
                    what: "services ever created",
                    max: limits::RECORDS_MAX,
                });
            }
            None => {}
        }
        let (creator, created_ms) = (self.node, self.now_ms);
        let settings = Settings { stage: Stage::Active, text, creator, created_ms, version: 1, agreed: 0 };
        let key = Key { generation: 0, id: secret.id(), stage: KeyStage::Active };
        let mut facts = self.sign(id, Content::Keys(vec![key]), &[secret])?;
        facts.extend(self.sign(id, Content::Settings(settings), &[])?);
        Ok(facts)
    }

    /// Signs a note, unless it exists.
    pub(crate) fn note(&self, text: String) -> Result<Facts, DefinitionError> {
        let id = notes::id_of(&text);
        if !self.ledger.heads(self.name, id).is_empty() {
            return Ok(Vec::new());
        }
        let settings = Settings {
            stage: Stage::Active,
            text,
            creator: self.node,
            created_ms: self.now_ms,
            version: 1,
            agreed: 0,
        };
        self.sign(id, Content::Settings(settings), &[])
    }

    /// Replaces a record of the cluster's settings. An edit that `is_chosen` outranks a concurrent one that is not.
    pub(crate) fn setting(
        &self,
        id: ServiceId,
        text: String,
        secrets: &[Secret],
        is_chosen: bool,
    ) -> Result<Facts, DefinitionError> {
        let before = winner(self.ledger.heads(self.name, id));
        let settings = Settings {
            stage: Stage::Active,
            text,
            creator: self.node,
            created_ms: self.now_ms,
            version: before.map_or(0, |(_, it)| it.version).saturating_add(1),
            agreed: u64::from(is_chosen),
        };
        self.sign(id, Content::Settings(settings), secrets)
    }

    /// The definition that `target` names, if it is still the current one.
    pub(crate) fn current(&self, target: &Target) -> Result<&Definition, DefinitionError> {
        let name = self.name.clone();
        match &self.view.definition {
            None => Err(DefinitionError::NotFound { name }),
            Some(found) if (found.id, found.version) == (target.id, target.version) => Ok(found),
            Some(_) => Err(DefinitionError::Changed { name }),
        }
    }

    /// `is_agreed` says that the edit needs a majority, which has answered or was overridden.
    pub(crate) fn edit(
        &self,
        target: &Target,
        edit: &Edit,
        is_agreed: bool,
    ) -> Result<Facts, DefinitionError> {
        let definition = self.current(target)?;
        let name = self.name.clone();
        let (stage, text) = match (edit, definition.state == State::Active) {
            (Edit::Purge, _) => return self.purge(definition.id),
            (Edit::Update(text), true) => (Stage::Active, Some(text)),
            (Edit::Delete, true) => {
                (Stage::Deleted { purge_ms: self.now_ms.saturating_add(limits::GRACE_MS) }, None)
            }
            (Edit::Undelete, false) => (Stage::Active, None),
            (Edit::Undelete, true) => return Err(DefinitionError::NotDeleted { name }),
            (Edit::Update(_) | Edit::Delete, false) => return Err(DefinitionError::Deleted { name }),
        };
        let mut facts = Vec::new();
        // The rivals go first: a crash in between must not leave one of them to outrank a deleted winner.
        for rival in definition.conflicts.iter().filter(|conflict| conflict.is_creation) {
            facts.extend(self.settings(rival.id, Stage::Superseded, None, is_agreed)?);
        }
        facts.extend(self.settings(definition.id, stage, text.cloned(), is_agreed)?);
        Ok(facts)
    }

    /// Purges a service and its rivals, and discards their settings and secrets.
    fn purge(&self, id: ServiceId) -> Result<Facts, DefinitionError> {
        let mut facts = Vec::new();
        for (id, ring) in self.view.rivals.iter().chain([(&id, &self.view.ring)]) {
            let keys = all_key_ids(self.ledger.heads(self.name, *id)).into_iter().collect();
            facts.extend(self.settings(*id, Stage::Purged { keys }, Some(String::new()), true)?);
            facts.extend(self.keys(*id, ring.clone(), |_| Some(KeyStage::Forgotten))?);
        }
        Ok(facts)
    }

    fn settings(
        &self,
        id: ServiceId,
        stage: Stage,
        text: Option<String>,
        is_agreed: bool,
    ) -> Result<Facts, DefinitionError> {
        let heads = self.ledger.heads(self.name, id);
        let (_, before) =
            winner(heads).ok_or_else(|| DefinitionError::NotFound { name: self.name.clone() })?;
        let version = heads.iter().filter_map(|head| head.revision().settings()).map(|it| it.version).max();
        let settings = Settings {
            stage,
            text: text.unwrap_or_else(|| before.text.clone()),
            version: version.unwrap_or(0).saturating_add(1),
            agreed: before.agreed.saturating_add(u64::from(is_agreed)),
            ..*before
        };
        self.sign(id, Content::Settings(settings), &[])
    }

    /// Adds a key that does not encrypt yet. Does nothing if one is already waiting.
    pub(crate) fn add_key(&self, secret: Secret) -> Result<Facts, DefinitionError> {
        let mut ring = self.view.ring.clone();
        if ring.waiting().is_some() {
            return Ok(Vec::new());
        }
        // One place is left for the key that a service in the configuration files derives from the cluster secret.
        if ring.secrets.len() + 1 >= sustain_store::limits::SECRETS_MAX {
            return Err(DefinitionError::TooManyKeys { name: self.name.clone() });
        }
        let generation = ring.keys.last().map_or(0, |key| key.generation.saturating_add(1));
        ring.keys.push(Key { generation, id: secret.id(), stage: KeyStage::Waiting });
        ring.secrets.insert(secret.id(), secret);
        self.keys(self.view.ring_id(), ring, |_| None)
    }

    /// Lets a waiting key encrypt.
    pub(crate) fn activate_key(&self, id: KeyId) -> Result<Facts, DefinitionError> {
        if self.view.ring.waiting() != Some(id) {
            return Ok(Vec::new());
        }
        self.keys(self.view.ring_id(), self.view.ring.clone(), |key| {
            (key.id == id).then_some(KeyStage::Active)
        })
    }

    /// Discards the secrets of these keys.
    pub(crate) fn forget_keys(&self, ids: &BTreeSet<KeyId>) -> Result<Facts, DefinitionError> {
        let stage = |key: &Key| ids.contains(&key.id).then_some(KeyStage::Forgotten);
        self.keys(self.view.ring_id(), self.view.ring.clone(), stage)
    }

    fn keys(
        &self,
        id: ServiceId,
        mut ring: KeyRing,
        stage: impl Fn(&Key) -> Option<KeyStage>,
    ) -> Result<Facts, DefinitionError> {
        for key in &mut ring.keys {
            key.stage = stage(key).unwrap_or(key.stage);
            if key.stage == KeyStage::Forgotten {
                ring.secrets.remove(&key.id);
            } else if !ring.secrets.contains_key(&key.id) {
                // The new revision would replace the only one that has the secret.
                return Err(DefinitionError::NoSecret);
            }
        }
        if ring.keys.len() > limits::KEYS_MAX {
            return Err(DefinitionError::Limit { what: "keys of one service", max: limits::KEYS_MAX });
        }
        if ring.secrets.len() > limits::SECRETS_MAX {
            return Err(DefinitionError::TooManyKeys { name: self.name.clone() });
        }
        let secrets = ring.in_order();
        self.sign(id, Content::Keys(ring.keys), &secrets)
    }

    fn sign(&self, id: ServiceId, content: Content, secrets: &[Secret]) -> Result<Facts, DefinitionError> {
        if self.signers.is_empty() {
            return Err(DefinitionError::NoSecret);
        }
        if matches!(&content, Content::Settings(settings) if settings.text.len() > limits::SETTINGS_BYTES_MAX)
        {
            return Err(DefinitionError::Limit {
                what: "bytes of settings",
                max: limits::SETTINGS_BYTES_MAX,
            });
        }
        let earlier = self.ledger.heads(self.name, id).iter().map(|head| head.revision());
        let earlier = earlier.filter(|it| it.keys().is_some() == matches!(content, Content::Keys(_)));
        let clock = Clock::after(earlier.map(|revision| &revision.clock), self.node).ok_or(
            DefinitionError::Limit { what: "nodes that edit one service", max: limits::AUTHORS_MAX },
        )?;
        let revision =
            Revision { name: self.name.clone(), id, clock, author: self.node, time_ms: self.now_ms, content };
        let signers = self.signers.iter().take(limits::SIGNERS_MAX);
        signers.map(|signer| Ok(Arc::new(signer.sign(revision.clone(), secrets)?))).collect()
    }
}

/// Signs with the newest cluster secret those of `facts` that only older ones have signed, so that these can be
/// forgotten. The revisions stay the same, so this conflicts with nothing.
pub(crate) fn countersign(signers: &[Signer], facts: &[Arc<Checked>]) -> Facts {
    let Some(newest) = signers.first() else { return Vec::new() };
    let signed: BTreeSet<_> =
        facts.iter().filter(|it| it.fact.authority == newest.authority).map(|it| it.revision_hash).collect();
    let unsigned = facts.iter().filter(|it| !signed.contains(&it.revision_hash));
    unsigned
        .filter_map(|it| newest.sign(it.revision().clone(), &unwrap(signers, it)).ok())
        .map(Arc::new)
        .collect()
}
