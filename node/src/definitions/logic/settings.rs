//! Logic: the settings of the whole cluster, and their encoding. Each kind is one record, which edits replace.

use std::collections::BTreeSet;
use std::fmt;
use std::net::Ipv4Addr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sustain_proto::{NodeId, ServiceName};
use sustain_store::Secret;

use super::fact::ServiceId;
use super::notes;

/// The name under which the settings are stored. Like a note, such a record defines no service.
pub(crate) const NAME: &str = "sustain-settings";

/// The record with the time zones.
pub(crate) const CALENDAR: ServiceId = ServiceId(1);
/// The encrypted record with the [`Recipients`].
pub(crate) const RECIPIENTS: ServiceId = ServiceId(2);
/// The encrypted record with the [`Heartbeat`], if there is one.
pub(crate) const HEARTBEAT: ServiceId = ServiceId(3);
/// The record with the [`SharedAddress`], if there is one.
pub(crate) const ADDRESS: ServiceId = ServiceId(4);

const KEY_CONTEXT: &str = "sustain 2027 cluster setting key v1";

/// Whether the facts of this name are notes or settings of the cluster.
pub(crate) fn is_reserved(name: &ServiceName) -> bool {
    [NAME, notes::NAME].contains(&name.as_str())
}

/// A URL that may contain a password. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SecretUrl(pub String);

impl fmt::Debug for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretUrl")
    }
}

/// An Apprise URL to which notifications go.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recipient {
    /// The URL's scheme and a random number, which name it in messages.
    pub(crate) name: String,
    pub(crate) url: SecretUrl,
}

/// Where the cluster sends notifications.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recipients {
    pub(crate) all: Vec<Recipient>,
    /// The members without the cluster's secret that get the URLs although they are no plain witnesses.
    pub(crate) shared_with: BTreeSet<NodeId>,
}

impl Recipients {
    /// Merges concurrent edits. An addition outweighs a removal, so that no notification is lost.
    pub(crate) fn union(mut self, other: Self) -> Self {
        for recipient in other.all {
            if self.all.iter().all(|known| known.url != recipient.url) {
                self.all.push(recipient);
            }
        }
        self.shared_with.extend(other.shared_with);
        self
    }
}

/// The URL that the cluster fetches while nothing needs attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Heartbeat {
    pub(crate) url: SecretUrl,
    /// The node on which it was set. A recovered cluster has never had that member.
    pub(crate) set_on: NodeId,
}

/// The address at which clients on the LAN reach all services.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SharedAddress {
    pub(crate) address: Ipv4Addr,
    /// The failure domain of the nodes that may hold it.
    pub(crate) domain: String,
    /// The node on which it was set. A recovered cluster has never had that member.
    pub(crate) set_on: NodeId,
}

/// The key of one revision of an encrypted record. It encrypts nothing else, so its nonce is constant.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordKey([u8; 32]);

impl fmt::Debug for RecordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RecordKey")
    }
}

impl RecordKey {
    pub(crate) fn of(secret: &Secret) -> Self {
        Self(secret.derive(KEY_CONTEXT))
    }

    fn cipher(self) -> Option<(LessSafeKey, Nonce)> {
        let key = UnboundKey::new(&CHACHA20_POLY1305, &self.0).ok()?;
        Some((LessSafeKey::new(key), Nonce::assume_unique_for_key([0; 12])))
    }

    /// Returns the text of a record with this value.
    pub(crate) fn seal(self, value: &impl Serialize) -> Option<String> {
        let (key, nonce) = self.cipher()?;
        let mut bytes = serde_json::to_vec(value).ok()?;
        key.seal_in_place_append_tag(nonce, Aad::empty(), &mut bytes).ok()?;
        Some(STANDARD.encode(bytes))
    }

    /// Returns the value of a record; none if it has another key.
    pub(crate) fn open<T: DeserializeOwned>(self, text: &str) -> Option<T> {
        let (key, nonce) = self.cipher()?;
        let mut bytes = STANDARD.decode(text).ok()?;
        serde_json::from_slice(key.open_in_place(nonce, Aad::empty(), &mut bytes).ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recipients(urls: &[&str]) -> Recipients {
        let recipient =
            |url: &&str| Recipient { name: "json-1".to_owned(), url: SecretUrl((*url).to_owned()) };
        Recipients { all: urls.iter().map(recipient).collect(), shared_with: BTreeSet::new() }
    }

    #[test]
    fn concurrent_additions_are_both_kept() {
        assert_eq!(recipients(&["a", "b"]).union(recipients(&["a", "c"])), recipients(&["a", "b", "c"]));
    }

    #[test]
    fn the_address_is_frozen() {
        let text = format!(r#"{{"address":"192.0.2.100","domain":"home","set_on":"{}"}}"#, "02".repeat(32));
        let value = SharedAddress {
            address: [192, 0, 2, 100].into(),
            domain: "home".to_owned(),
            set_on: NodeId::from_bytes([2; 32]),
        };
        assert_eq!(serde_json::to_string(&value).unwrap(), text);
        assert_eq!(serde_json::from_str::<SharedAddress>(&text).unwrap(), value);
    }

    #[test]
    fn the_records_are_frozen_and_open_only_with_their_key() {
        let key = |byte| RecordKey::of(&Secret::from_bytes([byte; 32]));
        let node = NodeId::from_bytes([2; 32]);
        let value = Recipients { shared_with: [node].into(), ..recipients(&["json://secret"]) };
        let heartbeat = Some(Heartbeat { url: SecretUrl("https://secret".to_owned()), set_on: node });
        let texts = [key(1).seal(&value), key(2).seal(&heartbeat)].map(|text| text.unwrap().into_bytes());
        let frozen = crate::frozen::assert_bytes("cluster-settings", &texts);
        let text = |number: usize| std::str::from_utf8(&frozen[number]).unwrap();
        assert_eq!(key(2).open::<Recipients>(text(0)), None);
        assert!(!format!("{value:?}{heartbeat:?}").contains("secret"));
        assert_eq!(key(1).open(text(0)), Some(value));
        assert_eq!(key(2).open(text(1)), Some(heartbeat));
    }
}
