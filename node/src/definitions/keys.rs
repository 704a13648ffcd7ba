//! Key changes. A new key travels like any other fact, and encrypts only once a failover cannot strand it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use sustain_base::error_chain;
use sustain_proto::{KeyId, ServiceName};
use sustain_store::Secret;

use super::edits::{Member, MemberState};
use super::error::DefinitionError;
use super::logic::fact::KeyStage;
use super::registry::Definitions;
use crate::config::SecretError;

/// The result of a key change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyChange {
    /// The service.
    pub service: ServiceName,
    /// The new key.
    pub key: KeyId,
    /// Whether it encrypts. If not, it starts to by itself once enough members have it.
    pub encrypts: bool,
    /// Which members have it.
    pub members: Vec<Member>,
}

/// The result of forgetting a service's old keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeysForgotten {
    /// The service.
    pub service: ServiceName,
    /// The keys that were removed.
    pub forgotten: Vec<KeyId>,
    /// The number of old keys that snapshots on some member still need.
    pub still_needed: usize,
}

/// Whether a key that these members have may encrypt. Every majority then includes a member with the key, and so does
/// every set of members that receives the snapshots. A member that cannot receive keys would be stranded.
fn is_distributed(members: &[Member]) -> bool {
    let count = |state| members.iter().filter(|member| member.state == state).count();
    let current = count(MemberState::Current);
    2 * current > members.len() && current + count(MemberState::Unreachable) == members.len()
}

impl Definitions {
    /// Whether the registry can hold this service's keys: it is a created one, or derives its key from the cluster's.
    fn require_shared(&self, name: &ServiceName) -> Result<(), DefinitionError> {
        self.require_secret()?;
        let is_shared = self.get(name).is_some() || self.0.configured.get(name) == Some(&false);
        if is_shared { Ok(()) } else { Err(DefinitionError::NotFound { name: name.clone() }) }
    }

    /// Gives a service a new key, unless one is still waiting.
    pub(crate) async fn change_key(&self, name: &ServiceName) -> Result<KeyChange, DefinitionError> {
        self.refresh().await;
        self.require_shared(name)?;
        let secret = Secret::generate().map_err(SecretError::from)?;
        self.author(name, move |author| author.add_key(secret)).await?;
        self.activate_key(name).await
    }

    /// Lets the newest key encrypt, if enough members have it.
    async fn activate_key(&self, name: &ServiceName) -> Result<KeyChange, DefinitionError> {
        let newest = self.view(name).ring.keys.pop();
        let key = newest.ok_or_else(|| DefinitionError::NotFound { name: name.clone() })?.id;
        let mut members = self.members(name).await;
        if is_distributed(&members) {
            self.author(name, move |author| author.activate_key(key)).await?;
            members = self.members(name).await;
        }
        Ok(KeyChange {
            service: name.clone(),
            key,
            encrypts: self.view(name).ring.sealing() == Some(key),
            members,
        })
    }

    pub(super) async fn activate_waiting_keys(&self) {
        let waiting: Vec<ServiceName> = {
            let known = self.0.known.lock();
            let is_waiting =
                |name: &&ServiceName| known.views.get(*name).is_some_and(|it| it.ring.waiting().is_some());
            known.living.iter().filter(is_waiting).cloned().collect()
        };
        for service in waiting {
            if let Err(error) = self.activate_key(&service).await {
                tracing::warn!(%service, error = error_chain(&error), "cannot activate the new key");
            }
        }
    }

    /// Discards the secrets that are older than the one that encrypts, and that no member's snapshots need.
    pub(crate) async fn forget_keys(&self, name: &ServiceName) -> Result<KeysForgotten, DefinitionError> {
        self.refresh().await;
        self.require_shared(name)?;
        let ring = self.view(name).ring;
        let survey = self.survey(name).await;
        let silent = survey.iter().filter(|(member, _)| member.state != MemberState::Current);
        let names: Vec<String> = silent.map(|(member, _)| member.name.clone()).collect();
        if !names.is_empty() {
            return Err(DefinitionError::Unanswered { names });
        }
        let used: BTreeSet<KeyId> =
            survey.into_iter().filter_map(|(_, report)| report).flat_map(|it| it.keys_used).collect();
        // Until a snapshot uses the newest key, a base under an older one may be on its way to the store.
        let newest_used =
            ring.keys.iter().rposition(|key| used.contains(&key.id) && key.stage == KeyStage::Active);
        let sealing = ring.keys.iter().position(|key| Some(key.id) == ring.sealing());
        let older = |end: Option<usize>| {
            ring.keys.iter().take(end.unwrap_or(0)).filter(|key| key.stage != KeyStage::Forgotten)
        };
        let unused: BTreeSet<KeyId> =
            older(newest_used).map(|key| key.id).filter(|id| !used.contains(id)).collect();
        let (forgotten, still_needed) =
            (unused.iter().copied().collect(), older(sealing).count() - unused.len());
        if !unused.is_empty() {
            self.author(name, move |author| author.forget_keys(&unused)).await?;
            self.refresh().await;
        }
        Ok(KeysForgotten { service: name.clone(), forgotten, still_needed })
    }
}
