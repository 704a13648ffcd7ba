//! Reads and changes the settings of the whole cluster: its time zone, address, recipients and heartbeat.

use std::sync::Arc;

use jiff::tz::TimeZone;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sustain_base::error_chain;
use sustain_gossip::Cluster;
use sustain_proto::{Capability, NodeId, ServiceName};
use sustain_store::{Calendar, Secret, ZoneChange};

use super::edits::Member;
use super::error::DefinitionError;
use super::limits;
use super::logic::authority::unwrap;
use super::logic::fact::{Checked, ServiceId};
use super::logic::ledger::Namesakes;
use super::logic::message::{Request, Response};
use super::logic::revise::{Author, Facts};
use super::logic::settings::{
    ADDRESS, CALENDAR, HEARTBEAT, Heartbeat, NAME, RECIPIENTS, Recipients, RecordKey, SharedAddress,
};
use super::logic::view::winner;
use super::registry::{Definitions, Shared};
use super::sync::{SyncError, ask};
use crate::config::SecretError;

pub(super) fn name() -> Result<ServiceName, DefinitionError> {
    ServiceName::new(NAME).map_err(|_| DefinitionError::Stopped)
}

fn zones(heads: &[Arc<Checked>]) -> Vec<ZoneChange> {
    winner(heads).and_then(|(_, settings)| serde_json::from_str(&settings.text).ok()).unwrap_or_default()
}

/// The calendar among the records of the cluster's settings.
pub(super) fn calendar(records: &Namesakes) -> Calendar {
    records.get(&CALENDAR).map(|heads| zones(heads)).unwrap_or_default().into()
}

/// Adds a time zone. A zone that `is_chosen` by the operator outranks one that a node has found at the same time.
fn add_zone(author: &Author<'_>, zone: String, is_chosen: bool) -> Result<Facts, DefinitionError> {
    let mut all = zones(author.ledger.heads(author.name, CALENDAR));
    let Some(last) = all.last() else {
        return write_zones(author, &[ZoneChange { name: zone, since_ms: author.now_ms }], is_chosen);
    };
    if !is_chosen {
        return Ok(Vec::new());
    }
    all.push(ZoneChange { name: zone, since_ms: author.now_ms.max(last.since_ms.saturating_add(1)) });
    write_zones(author, &all, is_chosen)
}

fn write_zones(author: &Author<'_>, all: &[ZoneChange], is_chosen: bool) -> Result<Facts, DefinitionError> {
    let text = serde_json::to_string(all).map_err(|_| DefinitionError::Stopped)?;
    author.setting(CALENDAR, text, &[], is_chosen)
}

impl Shared {
    fn heads_of_setting(&self, id: ServiceId) -> Vec<Arc<Checked>> {
        name().map(|name| self.known.lock().ledger.heads(&name, id).to_vec()).unwrap_or_default()
    }

    /// Decrypts the concurrent revisions of a record, the winner first. Those without a key are left out.
    fn open<T: DeserializeOwned>(&self, heads: &[Arc<Checked>]) -> Vec<(RecordKey, T)> {
        let mut values = Vec::new();
        for head in heads {
            let Some(settings) = head.revision().settings() else { continue };
            let mut keys: Vec<RecordKey> = unwrap(&self.signers, head).iter().map(RecordKey::of).collect();
            keys.extend(self.record_keys.lock().iter());
            values.extend(keys.into_iter().find_map(|key| Some((key, key.open(&settings.text)?))));
        }
        values
    }

    fn recipients_in(&self, heads: &[Arc<Checked>]) -> Recipients {
        self.open(heads).into_iter().map(|(_, it)| it).fold(Recipients::default(), Recipients::union)
    }

    /// Writes an encrypted record. `revise` gets its present revisions, and returns the new value.
    fn seal<T: Serialize, E: From<DefinitionError>>(
        &self,
        id: ServiceId,
        revise: impl FnOnce(&[Arc<Checked>]) -> Result<T, E>,
    ) -> Result<(), E> {
        let secret = Secret::generate().map_err(|error| DefinitionError::from(SecretError::from(error)))?;
        let before = self.heads_of_setting(id);
        let text = RecordKey::of(&secret).seal(&revise(&before)?).ok_or(DefinitionError::Stopped)?;
        Ok(self.author(&name()?, |author| {
            if author.ledger.heads(author.name, id) != before {
                return Err(DefinitionError::SettingChanged);
            }
            author.setting(id, text, &[secret], true)
        })?)
    }
}

impl Definitions {
    /// Fails unless every member runs a release that knows the cluster's settings.
    pub(crate) fn require_upgrade(&self) -> Result<(), DefinitionError> {
        if self.0.store.capabilities().has(Capability::ClusterSettings) {
            return Ok(());
        }
        Err(DefinitionError::NotUpgraded)
    }

    /// Fails if this node cannot change the settings. Otherwise learns what the reachable members know.
    pub(crate) async fn prepare_setting(&self) -> Result<(), DefinitionError> {
        self.require_secret()?;
        self.require_upgrade()?;
        self.refresh().await;
        Ok(())
    }

    /// Brings the reachable members up to date, and tells which have the settings.
    async fn spread_settings(&self) -> Result<Vec<Member>, DefinitionError> {
        Ok(self.members(&name()?).await)
    }

    /// Chooses the cluster's time zone.
    pub(crate) async fn set_zone(&self, zone: String) -> Result<Vec<Member>, DefinitionError> {
        self.author(&name()?, |author| add_zone(author, zone, true)).await?;
        self.spread_settings().await
    }

    /// Gives a cluster without a time zone that of this machine, unless that is UTC, which many have only by default.
    pub(super) async fn adopt_zone(&self) {
        if self.require_upgrade().is_err() || !self.0.store.calendar().is_empty() {
            return;
        }
        let Ok(name) = name() else { return };
        let adopt = move |shared: &Shared| match TimeZone::system().iana_name() {
            Some(zone) if !zone.ends_with("UTC") => {
                shared.author(&name, |author| add_zone(author, zone.to_owned(), false))
            }
            _ => Ok(()),
        };
        if let Err(error) = self.blocking(adopt).await {
            tracing::warn!(error = error_chain(&error), "cannot record the cluster's time zone");
        }
    }

    pub(crate) fn address(&self) -> Option<SharedAddress> {
        serde_json::from_str(&winner(&self.0.heads_of_setting(ADDRESS))?.1.text).ok()?
    }

    pub(crate) async fn set_address(
        &self,
        value: Option<SharedAddress>,
    ) -> Result<Vec<Member>, DefinitionError> {
        let text = serde_json::to_string(&value).map_err(|_| DefinitionError::Stopped)?;
        self.author(&name()?, move |author| author.setting(ADDRESS, text, &[], true)).await?;
        self.spread_settings().await
    }

    /// The recipients that this node can decrypt.
    pub(crate) fn recipients(&self) -> Recipients {
        self.0.recipients_in(&self.0.heads_of_setting(RECIPIENTS))
    }

    /// Changes the recipients, unless `edit` fails.
    pub(crate) async fn edit_recipients<E: From<DefinitionError> + Send + 'static>(
        &self,
        edit: impl FnOnce(Recipients) -> Result<Recipients, E> + Send + 'static,
    ) -> Result<Vec<Member>, E> {
        self.blocking(|shared| Ok(shared.seal(RECIPIENTS, |heads| edit(shared.recipients_in(heads)))))
            .await??;
        Ok(self.spread_settings().await?)
    }

    /// The heartbeat, if there is one and this node has the cluster's secret.
    pub(crate) fn heartbeat(&self) -> Option<Heartbeat> {
        self.0.open(&self.0.heads_of_setting(HEARTBEAT)).into_iter().next()?.1
    }

    pub(crate) async fn set_heartbeat(
        &self,
        value: Option<Heartbeat>,
    ) -> Result<Vec<Member>, DefinitionError> {
        self.blocking(|shared| shared.seal(HEARTBEAT, |_| Ok(value))).await?;
        self.spread_settings().await
    }

    /// Whether a member without the cluster's secret may know the recipients. A witness may be the last machine left,
    /// but a node that faces the Internet or belongs to a friend needs the operator's word.
    pub(crate) fn may_notify(&self, node: NodeId) -> bool {
        let restriction = self.cluster().ok().and_then(|cluster| cluster.restriction(node));
        restriction.is_some_and(|it| it.is_witness && it.ports.is_empty())
            || self.recipients().shared_with.contains(&node)
    }

    /// The keys of the recipients, for a peer that has asked for them.
    pub(super) fn record_keys_for(&self, peer: NodeId) -> Vec<RecordKey> {
        // A node that has just been removed counts as a witness.
        let is_member = |cluster: Cluster| cluster.peers().iter().any(|status| status.peer.id == peer);
        if !self.can_author() || !self.may_notify(peer) || !self.cluster().is_ok_and(is_member) {
            return Vec::new();
        }
        let values = self.0.open::<Recipients>(&self.0.heads_of_setting(RECIPIENTS));
        values.into_iter().map(|(key, _)| key).collect()
    }

    /// Asks a peer for the keys of the recipients, if this node lacks the cluster's secret and one of those keys.
    pub(super) async fn fetch_record_keys(&self, cluster: &Cluster, peer: NodeId) -> Result<(), SyncError> {
        let heads = self.0.heads_of_setting(RECIPIENTS);
        if self.can_author()
            || self.lacks_secret(peer)
            || self.0.open::<Recipients>(&heads).len() == heads.len()
        {
            return Ok(());
        }
        let Response::RecordKeys(new) = ask(cluster, peer, &Request::RecordKeys).await? else {
            return Err(SyncError::Answer);
        };
        let store = move |shared: &Shared| {
            let _writing = shared.writing.lock();
            let used = shared.open::<Recipients>(&shared.heads_of_setting(RECIPIENTS));
            let mut keys = new;
            keys.extend(used.into_iter().map(|(key, _)| key));
            keys.truncate(2 * limits::HEADS_MAX);
            if keys != *shared.record_keys.lock() {
                shared.files.write_record_keys(&keys)?;
                *shared.record_keys.lock() = keys;
                shared.changed.send_replace(());
            }
            Ok(())
        };
        Ok(self.blocking(store).await?)
    }
}
