//! Identifier types and the hashes that define them.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::hex;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name([u8; 32]);

        impl $name {
            /// Size of the id in bytes.
            pub const BYTES: usize = 32;

            /// Creates an id from its bytes.
            #[must_use]
            pub const fn from_bytes(bytes: [u8; 32]) -> Self {
                Self(bytes)
            }

            /// The bytes of the id.
            #[must_use]
            pub const fn as_bytes(&self) -> &[u8; 32] {
                &self.0
            }

            /// The first 12 hexadecimal digits, for display.
            #[must_use]
            pub fn short(&self) -> String {
                hex::encode(&self.0[..6])
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({})", stringify!($name), self.short())
            }
        }

        as_text! { $name }
    };
}

macro_rules! as_text {
    ($name:ident) => {
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&hex::encode(&self.0))
            }
        }

        impl FromStr for $name {
            type Err = hex::HexError;
            fn from_str(text: &str) -> Result<Self, Self::Err> {
                hex::decode(text).map(Self)
            }
        }

        // Hexadecimal in human-readable formats (JSON, TOML); raw bytes on the wire and on disk.
        impl Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if serializer.is_human_readable() {
                    serializer.serialize_str(&hex::encode(&self.0))
                } else {
                    self.0.serialize(serializer)
                }
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                if deserializer.is_human_readable() {
                    let text = String::deserialize(deserializer)?;
                    text.parse().map_err(serde::de::Error::custom)
                } else {
                    Deserialize::deserialize(deserializer).map(Self)
                }
            }
        }
    };
}

id! {
    /// Identifies a chunk: the keyed BLAKE3 hash of its plaintext. Without the key, guesses about a chunk's contents
    /// cannot be confirmed.
    ChunkId
}
id! {
    /// Identifies a pack: the BLAKE3 hash of its file.
    PackId
}
id! {
    /// Identifies a fragment of a pack: the BLAKE3 hash of its bytes.
    FragmentId
}
id! {
    /// Identifies a snapshot: the BLAKE3 hash of its encoded manifest.
    SnapshotId
}
id! {
    /// The BLAKE3 of an encoded [`SnapshotIndex`](crate::SnapshotIndex).
    IndexRoot
}
id! {
    /// The BLAKE3 over names, sizes and chunk ids of all regions: equal for equal contents, whichever
    /// base, pack or generation holds them.
    ContentHash
}
id! {
    /// Identifies a node: its Ed25519 public key, which its certificate carries and every peer pins.
    NodeId
}

impl FragmentId {
    /// The id of a fragment with these bytes.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self(*blake3::hash(bytes).as_bytes())
    }
}

impl PackId {
    /// The id of a pack with these bytes.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self(*blake3::hash(bytes).as_bytes())
    }
}

impl SnapshotId {
    /// The id of the snapshot with this encoded manifest.
    #[must_use]
    pub fn of_manifest(encoded: &[u8]) -> Self {
        Self(*blake3::hash(encoded).as_bytes())
    }
}

impl IndexRoot {
    /// The root of this encoded index.
    #[must_use]
    pub fn of(encoded: &[u8]) -> Self {
        Self(*blake3::hash(encoded).as_bytes())
    }
}

/// A key fingerprint. Manifests and packs use it to identify their encryption key without revealing it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId([u8; KeyId::BYTES]);

as_text! { KeyId }

impl fmt::Debug for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyId({self})")
    }
}

impl KeyId {
    /// Size of a key id: large enough that the keys of a cluster do not collide by chance.
    pub const BYTES: usize = 8;

    /// Creates an id from its bytes.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; Self::BYTES]) -> Self {
        Self(bytes)
    }

    /// The bytes of the id.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; Self::BYTES] {
        &self.0
    }
}

/// The secret key for a service's chunk ids. `Debug` redacts it, so it never appears in a log.
#[derive(Clone, PartialEq, Eq)]
pub struct ChunkKey([u8; 32]);

impl ChunkKey {
    /// Derives the key from a service's 32-byte secret, which may be its cluster's or its store's.
    #[must_use]
    pub fn derive(secret: &[u8; 32]) -> Self {
        Self(blake3::derive_key("sustain 2026 chunk ids v1", secret))
    }

    /// The id of the chunk with this plaintext.
    #[must_use]
    pub fn chunk_id(&self, plain: &[u8]) -> ChunkId {
        ChunkId(*blake3::keyed_hash(&self.0, plain).as_bytes())
    }

    /// Returns a function that gives the id of the chunk which consists of `start` and the function's argument. It
    /// hashes `start` only once.
    pub fn chunk_ids_after(&self, start: &[u8]) -> impl Fn(&[u8]) -> ChunkId + use<> {
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        hasher.update(start);
        move |end| ChunkId(*hasher.clone().update(end).finalize().as_bytes())
    }

    /// The public id of the secret that this key was derived from.
    #[must_use]
    pub fn id(&self) -> KeyId {
        let hash = blake3::keyed_hash(&self.0, b"sustain key fingerprint");
        let mut id = [0; KeyId::BYTES];
        id.copy_from_slice(&hash.as_bytes()[..KeyId::BYTES]);
        KeyId(id)
    }
}

impl fmt::Debug for ChunkKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ChunkKey(..)")
    }
}
