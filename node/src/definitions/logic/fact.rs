//! Logic: a fact is one signed revision of a service's settings or of its keys.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sustain_proto::{CodecError, Format, KeyId, NodeId, ServiceName, Signature, bounded};

use crate::definitions::limits;

const REVISION: Format = Format {
    name: "service definition",
    magic: *b"SUDr",
    version: 1,
    bytes_max: limits::MESSAGE_BYTES_MAX - 4_096,
};

/// The size of [`limits::SECRETS_MAX`] wrapped secrets, with their nonce and tag.
const WRAPPED_BYTES_MAX: usize = 32 * (limits::SECRETS_MAX + 1);

/// A BLAKE3 hash.
pub(crate) type Hash = [u8; 32];

/// Identifies a service for all time. A name can be used again after a purge; an id cannot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceId(pub(crate) u128);

impl ServiceId {
    /// The id under which a service from the configuration files has its keys.
    pub(crate) const CONFIGURED: Self = Self(0);
}

impl fmt::Display for ServiceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl FromStr for ServiceId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_plain = text.len() == 32 && text.bytes().all(|digit| digit.is_ascii_hexdigit());
        let id = u128::from_str_radix(text, 16).ok().filter(|_| is_plain);
        id.map(Self).ok_or("a service id has 32 hexadecimal digits")
    }
}

impl Serialize for ServiceId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            self.0.to_le_bytes().serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for ServiceId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
        } else {
            Deserialize::deserialize(deserializer).map(|bytes| Self(u128::from_le_bytes(bytes)))
        }
    }
}

/// A version vector: how many revisions each node had written, by the first eight bytes of its id.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Clock(
    #[serde(deserialize_with = "bounded::set::<_, _, _, { limits::AUTHORS_MAX }>")] BTreeMap<[u8; 8], u64>,
);

impl Clock {
    /// The clock of a revision by `author` that replaces all of `earlier`; `None` if there are too many authors.
    pub(crate) fn after<'a>(earlier: impl Iterator<Item = &'a Self>, author: NodeId) -> Option<Self> {
        let mut counts = BTreeMap::new();
        for (node, count) in earlier.flat_map(|clock| &clock.0) {
            let known = counts.entry(*node).or_insert(0_u64);
            *known = (*known).max(*count);
        }
        let own = counts.entry(*author.as_bytes().first_chunk()?).or_insert(0);
        *own = own.saturating_add(1);
        (counts.len() <= limits::AUTHORS_MAX).then_some(Self(counts))
    }

    /// Whether this clock's revision was written in the knowledge of the other's.
    pub(crate) fn is_after(&self, other: &Self) -> bool {
        self != other && other.0.iter().all(|(node, count)| self.0.get(node).is_some_and(|own| own >= count))
    }
}

/// Where a service is in its life.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Stage {
    Active,
    /// Stopped. Its data is purged at this time.
    Deleted {
        purge_ms: u64,
    },
    /// It lost against another creation of its name, and the operator has since edited that one. Only its keys are
    /// still used.
    Superseded,
    /// Final. All data under these keys is to be removed.
    Purged {
        #[serde(deserialize_with = "bounded::list::<_, _, { limits::KEYS_MAX }>")]
        keys: Vec<KeyId>,
    },
}

/// A service's settings and stage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub(crate) stage: Stage,
    pub(crate) text: String,
    pub(crate) creator: NodeId,
    pub(crate) created_ms: u64,
    /// One more than the greatest version that the author knew.
    pub(crate) version: u64,
    /// The number of edits in its history that a majority was asked about. It outranks the version, so that a minority
    /// cannot undo such an edit by making many others.
    pub(crate) agreed: u64,
}

/// How far a key has come. A key only moves forward.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum KeyStage {
    /// It is being distributed, and encrypts nothing.
    Waiting,
    /// It encrypts, unless a newer active key does.
    Active,
    /// Its secret is gone. The id stays, so that a purge finds all data.
    Forgotten,
}

/// One of a service's keys. They are ordered by age.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Key {
    pub(crate) generation: u32,
    pub(crate) id: KeyId,
    pub(crate) stage: KeyStage,
}

/// What a revision says. The two kinds have separate histories, so a key change never conflicts with an edit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Content {
    Settings(Settings),
    Keys(#[serde(deserialize_with = "bounded::list::<_, _, { limits::KEYS_MAX }>")] Vec<Key>),
}

/// One state of a service's settings or keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Revision {
    pub(crate) name: ServiceName,
    pub(crate) id: ServiceId,
    pub(crate) clock: Clock,
    pub(crate) author: NodeId,
    pub(crate) time_ms: u64,
    pub(crate) content: Content,
}

impl Revision {
    pub(crate) fn hash(&self) -> Result<Hash, CodecError> {
        Ok(blake3::hash(&sustain_proto::encode(REVISION, self)?).into())
    }

    pub(crate) fn settings(&self) -> Option<&Settings> {
        match &self.content {
            Content::Settings(settings) => Some(settings),
            Content::Keys(_) => None,
        }
    }

    pub(crate) fn keys(&self) -> Option<&[Key]> {
        match &self.content {
            Content::Keys(keys) => Some(keys),
            Content::Settings(_) => None,
        }
    }
}

/// The public key that is derived from a cluster secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Authority(pub(crate) [u8; 32]);

/// A revision as it is stored and sent. While a cluster has several secrets, each signs its own copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fact {
    pub(crate) revision: Revision,
    pub(crate) authority: Authority,
    /// The secrets of the keys that the revision lists, encrypted under the cluster secret.
    #[serde(deserialize_with = "bounded::list::<_, _, WRAPPED_BYTES_MAX>")]
    pub(crate) wrapped: Vec<u8>,
    pub(crate) signature: Signature,
}

/// A fact whose signature is valid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Checked {
    pub(crate) fact: Fact,
    /// Identifies the revision, whichever authority signed it.
    pub(crate) revision_hash: Hash,
    /// Identifies the fact. This is what the authority signs.
    pub(crate) hash: Hash,
}

impl Checked {
    pub(crate) fn revision(&self) -> &Revision {
        &self.fact.revision
    }
}
