//! Logic: the names of an archive's objects, and the checks of their contents.

use std::fmt;

use serde::{Deserialize, Serialize};
use sustain_proto::limits::PACK_BYTES_MAX;
use sustain_proto::{Held, KeyId, NodeId, PackId, PinName, ServiceName, SnapshotId, Term};

use crate::limits;

/// The suffix of a file in a folder while it is written.
pub(crate) const PARTIAL_SUFFIX: &str = ".new";

/// The beginning of the identity of a service that has no definition.
const KEY_PREFIX: &str = "key-";

/// Whether one component of a name could be the archive's. Other programs leave files such as `.DS_Store` and `@eaDir`.
pub(crate) fn is_own_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.chars().all(|character| character.is_ascii_alphanumeric() || "-_.".contains(character))
}

/// An entry of a listing.
pub(crate) struct Listed {
    pub(crate) name: String,
    pub(crate) bytes: u64,
    /// When the object was written, by the storage's clock.
    pub(crate) modified_ms: u64,
}

impl Listed {
    /// The node after which the object is named, if it is directly in this directory.
    pub(crate) fn node_in(&self, directory: &str) -> Option<NodeId> {
        self.name.strip_prefix(directory)?.strip_prefix('/')?.parse().ok()
    }
}

/// The directory with the snapshots of one service. Another service of the same name has another one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SeriesName {
    /// The service.
    pub service: ServiceName,
    identity: String,
}

impl SeriesName {
    /// Whether a definition file is about a service of this name, and not about the whole cluster.
    pub(crate) fn is_namesake(&self, file: &str) -> bool {
        Self::parse(file).is_some_and(|other| other.service == self.service)
    }

    /// The series of a created service with this ID. It has the name of the service's definition file.
    #[must_use]
    pub const fn created(service: ServiceName, id: String) -> Self {
        Self { service, identity: id }
    }

    /// The series of pushed files, or of a service from a configuration file.
    #[must_use]
    pub fn keyed(service: ServiceName, key: KeyId) -> Self {
        Self { service, identity: format!("{KEY_PREFIX}{key}") }
    }

    /// Whether the service needs a definition file.
    #[must_use]
    pub fn is_created(&self) -> bool {
        !self.identity.starts_with(KEY_PREFIX)
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (service, identity) = text.split_once('.')?;
        let digits = identity.strip_prefix(KEY_PREFIX).unwrap_or(identity);
        if digits.is_empty() || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return None;
        }
        Some(Self { service: service.parse().ok()?, identity: identity.to_owned() })
    }

    /// The full name of one of the series' objects.
    pub(crate) fn path(&self, object: &Object) -> String {
        format!("{self}/{object}")
    }
}

impl fmt::Display for SeriesName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.service, self.identity)
    }
}

/// An object of a series.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Object {
    Pack(PackId),
    /// The manifest of a base that deltas need.
    Base(SnapshotId),
    /// A definition file, as it was when the snapshot was archived.
    Definition {
        snapshot: SnapshotId,
        file: String,
    },
    /// The manifest of a snapshot whose other objects are all present.
    Manifest(SnapshotId),
    /// An empty object that keeps a snapshot until this node removes the pin.
    Pin {
        snapshot: SnapshotId,
        node: NodeId,
        name: PinName,
    },
}

impl Object {
    /// Parses a name within a series. Only the form that this type writes is accepted.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (directory, _) = text.split_once('/')?;
        let (_, file) = text.rsplit_once('/')?;
        let (id, rest) = file.split_once('.')?;
        let object = match directory {
            "packs" => Self::Pack(id.parse().ok()?),
            "bases" => Self::Base(id.parse().ok()?),
            "manifests" => Self::Manifest(id.parse().ok()?),
            "definitions" => {
                Self::Definition { snapshot: id.parse().ok()?, file: SeriesName::parse(rest)?.to_string() }
            }
            "pins" => {
                let (node, name) = rest.split_once('.')?;
                Self::Pin { snapshot: id.parse().ok()?, node: node.parse().ok()?, name: name.parse().ok()? }
            }
            _ => return None,
        };
        (object.to_string() == text).then_some(object)
    }

    /// The snapshot with which the object is removed; none if snapshots share it.
    pub(crate) const fn owner(&self) -> Option<SnapshotId> {
        match self {
            Self::Pack(_) | Self::Base(_) => None,
            Self::Manifest(snapshot) | Self::Definition { snapshot, .. } | Self::Pin { snapshot, .. } => {
                Some(*snapshot)
            }
        }
    }

    pub(crate) const fn bytes_max(&self) -> u64 {
        if matches!(self, Self::Pack(_)) { PACK_BYTES_MAX } else { limits::METADATA_BYTES_MAX }
    }

    /// Whether the contents match the hash in the object's name, or that at the end of a definition file.
    pub(crate) fn is_intact(&self, contents: &[u8]) -> bool {
        match self {
            Self::Pack(id) => blake3::hash(contents) == *id.as_bytes(),
            Self::Base(id) | Self::Manifest(id) => SnapshotId::of_manifest(contents) == *id,
            Self::Definition { .. } => {
                contents.split_last_chunk::<32>().is_some_and(|(body, hash)| blake3::hash(body) == *hash)
            }
            Self::Pin { .. } => true,
        }
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pack(id) => write!(f, "packs/{:02x}/{id}.pack", id.as_bytes()[0]),
            Self::Base(id) => write!(f, "bases/{id}.manifest"),
            Self::Definition { snapshot, file } => write!(f, "definitions/{snapshot}.{file}"),
            Self::Manifest(id) => write!(f, "manifests/{id}.manifest"),
            Self::Pin { snapshot, node, name } => write!(f, "pins/{snapshot}.{node}.{name}"),
        }
    }
}

/// The result of an upload, which becomes the *head* of its history. All snapshots can be recovered without it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// The service's newest snapshot at that time.
    pub latest: SnapshotId,
    /// The node that uploaded it.
    pub node: NodeId,
    /// When that upload began, in milliseconds since 1970.
    pub began_ms: u64,
    /// The last time at which the service is known to have had no newer snapshot.
    pub current_ms: u64,
    /// Whether the service has been deleted since.
    pub is_deleted: bool,
    /// The branch that was running. Version 0.2.0 does not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub branch: Option<Branch>,
}

/// The branch from which a snapshot was uploaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Branch {
    /// The primary's term.
    pub term: Term,
    /// The greatest term in which the cluster has uploaded.
    pub greatest_term: Term,
    /// The snapshot's own term and number.
    pub position: Held,
    /// When the snapshot was taken, in milliseconds since 1970.
    pub time_ms: u64,
}
