//! Signs catalogs with the node key, and verifies the signatures of other nodes.

use ring::signature::{ED25519, Ed25519KeyPair, UnparsedPublicKey};
use sustain_mesh::error::StartError;
use sustain_mesh::identity::NodeKey;
use sustain_proto::NodeId;

use crate::replication::logic::Signer;

/// A node key, prepared for signing.
#[derive(Debug)]
pub(crate) struct KeySigner {
    pair: Ed25519KeyPair,
}

impl KeySigner {
    pub(crate) fn new(key: &NodeKey) -> Result<Self, StartError> {
        let pair = Ed25519KeyPair::from_seed_and_public_key(key.secret(), key.node_id().as_bytes());
        Ok(Self { pair: pair.map_err(|_| StartError::Random)? })
    }
}

impl Signer for KeySigner {
    fn sign(&self, bytes: &[u8]) -> [u8; 64] {
        // An Ed25519 signature always has 64 bytes.
        <[u8; 64]>::try_from(self.pair.sign(bytes).as_ref()).unwrap_or([0; 64])
    }

    fn is_by(&self, node: &NodeId, bytes: &[u8], signature: &[u8; 64]) -> bool {
        UnparsedPublicKey::new(&ED25519, node.as_bytes()).verify(bytes, signature).is_ok()
    }
}
