//! A service's key, which hashes its chunks and encrypts its packs. It is derived from a secret that it never
//! reveals.

use std::fmt;
use std::sync::Arc;

use sustain_proto::{ChunkId, ChunkKey, KeyId};
use sustain_seal::SealKey;

/// A key derived from a secret. Clones are cheap, and `Debug` shows only the public id.
#[derive(Clone)]
pub struct ServiceKey(Arc<Derived>);

struct Derived {
    id: KeyId,
    chunks: ChunkKey,
    cipher: SealKey,
    control: [u8; 32],
    log: [u8; 32],
}

impl ServiceKey {
    /// Derives the key from secret bytes.
    #[must_use]
    pub fn derive(secret: &[u8; 32]) -> Self {
        let chunks = ChunkKey::derive(secret);
        let control = blake3::derive_key("sustain 2026 control requests", secret);
        let log = blake3::derive_key("sustain 2026 checkpoint log", secret);
        Self(Arc::new(Derived { id: chunks.id(), chunks, cipher: SealKey::derive(secret), control, log }))
    }

    /// The public id.
    #[must_use]
    pub fn id(&self) -> KeyId {
        self.0.id
    }

    /// Computes a chunk's id under this key.
    #[must_use]
    pub fn chunk_id(&self, plain: &[u8]) -> ChunkId {
        self.0.chunks.chunk_id(plain)
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn chunk_key(&self) -> &ChunkKey {
        &self.0.chunks
    }

    pub(crate) fn control(&self) -> [u8; 32] {
        self.0.control
    }

    pub(crate) fn log(&self) -> [u8; 32] {
        self.0.log
    }

    pub(crate) fn cipher(&self) -> &SealKey {
        &self.0.cipher
    }
}

impl PartialEq for ServiceKey {
    fn eq(&self, other: &Self) -> bool {
        self.0.chunks == other.0.chunks
    }
}

impl Eq for ServiceKey {}

impl fmt::Debug for ServiceKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ServiceKey({})", self.0.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debugging_a_key_shows_no_secret() {
        let secret: [u8; 32] = std::array::from_fn(|at| at as u8 + 0xa0);
        let key = ServiceKey::derive(&secret);
        assert_eq!(format!("{key:?}"), format!("ServiceKey({})", key.id()));
        assert_eq!(key, ServiceKey::derive(&secret));
        assert_ne!(key.id(), ServiceKey::derive(&[1; 32]).id());
    }
}
