//! Logic: signs and verifies roster statements.

use ring::signature::{ED25519, UnparsedPublicKey};
use sustain_proto::{Signature, Signed, Statement};

use crate::error::StatementError;
use crate::identity::NodeKey;

/// Signs a statement with the key of its signer.
///
/// # Errors
/// Fails if the statement names another signer or cannot be encoded.
pub fn sign<T: Statement>(key: &NodeKey, body: T) -> Result<Signed<T>, StatementError> {
    if body.signer() != key.node_id() {
        return Err(StatementError::Key);
    }
    let bytes = body.signed_bytes()?;
    let pair = key.pair().ok_or(StatementError::Key)?;
    let signature = <[u8; 64]>::try_from(pair.sign(&bytes).as_ref()).map_err(|_| StatementError::Key)?;
    Ok(Signed { body, signature: Signature::from_bytes(&signature) })
}

/// Verifies a statement's signature.
///
/// # Errors
/// Fails if the signature is not that of the named signer.
pub(crate) fn check<T: Statement>(signed: &Signed<T>) -> Result<(), StatementError> {
    let bytes = signed.body.signed_bytes()?;
    UnparsedPublicKey::new(&ED25519, signed.body.signer().as_bytes())
        .verify(&bytes, &signed.signature.to_bytes())
        .map_err(|_| StatementError::Signature)
}

#[cfg(test)]
mod tests {
    use sustain_proto::Removal;

    use super::*;

    #[test]
    fn only_the_signer_can_sign_and_changes_are_detected() {
        let (key, other) = (NodeKey::generate().unwrap(), NodeKey::generate().unwrap());
        let removal = Removal { node: other.node_id(), by: key.node_id() };
        assert!(matches!(sign(&other, removal.clone()), Err(StatementError::Key)));
        let signed = sign(&key, removal).unwrap();
        check(&signed).unwrap();
        let mut changed = signed.clone();
        changed.body.node = key.node_id();
        assert!(matches!(check(&changed), Err(StatementError::Signature)));
        let mut changed = signed;
        changed.body.by = other.node_id();
        assert!(matches!(check(&changed), Err(StatementError::Signature)));
    }
}
