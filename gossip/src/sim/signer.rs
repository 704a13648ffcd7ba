//! Logic: cheap fake signatures, a hash of the node id and the data. They are not secure.

use sustain_proto::NodeId;

use crate::replication::logic::{Signer, mix};

/// Signs as one node.
#[derive(Debug)]
pub(crate) struct FakeSigner(pub(crate) NodeId);

fn fake_signature(node: &NodeId, bytes: &[u8]) -> [u8; 64] {
    let words = node.as_bytes().chunks(8).chain(bytes.chunks(8));
    let sum = words.fold(bytes.len() as u64, |sum, word| {
        let mut number = [0; 8];
        number[..word.len()].copy_from_slice(word);
        mix(sum ^ u64::from_le_bytes(number))
    });
    let mut fake_signature = [0; 64];
    fake_signature[..8].copy_from_slice(&sum.to_le_bytes());
    fake_signature
}

impl Signer for FakeSigner {
    fn sign(&self, bytes: &[u8]) -> [u8; 64] {
        fake_signature(&self.0, bytes)
    }

    fn is_by(&self, node: &NodeId, bytes: &[u8], signature: &[u8; 64]) -> bool {
        fake_signature(node, bytes) == *signature
    }
}
