//! Logic: who may author facts.
//!
//! Each cluster secret yields a signing key, whose public half is an *authority*. A node with the secret trusts exactly
//! the authorities that it can derive. A node without it learns them from its peers, and only relays.

use std::collections::{BTreeMap, BTreeSet};

use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use serde::{Deserialize, Serialize};
use sustain_proto::{CodecError, KeyId, NodeId, Signature, bounded};
use sustain_store::{Secret, Secrets};

use super::fact::{Authority, Checked, Fact, Hash, Revision};
use crate::definitions::limits;

const SIGNING_CONTEXT: &str = "sustain 2026 definition signing key v1";
const FACT_CONTEXT: &str = "sustain 2026 definition fact v1";
const CREDENTIALS_CONTEXT: &str = "sustain 2026 definition authorities v1";

/// One cluster secret, ready to sign and to wrap.
pub(crate) struct Signer {
    secret: Secret,
    pair: Ed25519KeyPair,
    pub(crate) authority: Authority,
    pub(crate) key_id: KeyId,
}

impl Signer {
    /// The signers of all secrets, newest first.
    pub(crate) fn all(secrets: Option<&Secrets>) -> Vec<Self> {
        let mut all: Vec<Self> = secrets.into_iter().flat_map(Secrets::iter).filter_map(Self::of).collect();
        all.reverse();
        all
    }

    fn of(secret: &Secret) -> Option<Self> {
        // Neither step fails for a seed of 32 bytes.
        let pair = Ed25519KeyPair::from_seed_unchecked(&secret.derive(SIGNING_CONTEXT)).ok()?;
        let authority = Authority(pair.public_key().as_ref().try_into().ok()?);
        Some(Self { secret: secret.clone(), pair, authority, key_id: secret.id() })
    }

    /// Signs a revision, and attaches `secrets` in encrypted form. Every node produces the same bytes.
    pub(crate) fn sign(&self, revision: Revision, secrets: &[Secret]) -> Result<Checked, CodecError> {
        let revision_hash = revision.hash()?;
        let wrapped = if secrets.is_empty() { Vec::new() } else { self.secret.wrap(&revision_hash, secrets) };
        let hash = fact_hash(&revision_hash, self.authority, &wrapped);
        let fact = Fact { revision, authority: self.authority, wrapped, signature: self.signature(&hash) };
        Ok(Checked { fact, revision_hash, hash })
    }

    fn signature(&self, hash: &Hash) -> Signature {
        let mut bytes = [0; 64];
        bytes.copy_from_slice(self.pair.sign(hash).as_ref());
        Signature::from_bytes(&bytes)
    }
}

/// The secrets that a fact carries, if one of the signers can decrypt them.
pub(crate) fn unwrap(signers: &[Signer], checked: &Checked) -> Vec<Secret> {
    let signer = signers.iter().find(|signer| signer.authority == checked.fact.authority);
    signer.and_then(|it| it.secret.unwrap(&checked.revision_hash, &checked.fact.wrapped)).unwrap_or_default()
}

/// Verifies a fact's limits and signature, but not whether its authority is trusted.
pub(crate) fn check(fact: Fact) -> Option<Checked> {
    if fact.revision.settings().is_some_and(|settings| settings.text.len() > limits::SETTINGS_BYTES_MAX) {
        return None;
    }
    let revision_hash = fact.revision.hash().ok()?;
    let hash = fact_hash(&revision_hash, fact.authority, &fact.wrapped);
    is_signed(fact.authority, &hash, fact.signature).then_some(Checked { fact, revision_hash, hash })
}

fn fact_hash(revision: &Hash, authority: Authority, wrapped: &[u8]) -> Hash {
    let mut hasher = blake3::Hasher::new_derive_key(FACT_CONTEXT);
    hasher.update(revision).update(&authority.0).update(wrapped).finalize().into()
}

fn is_signed(authority: Authority, hash: &Hash, signature: Signature) -> bool {
    UnparsedPublicKey::new(&ED25519, authority.0).verify(hash, &signature.to_bytes()).is_ok()
}

/// The authorities that a node trusts. A node with the secrets signs the list with each of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Credentials {
    #[serde(deserialize_with = "bounded::list::<_, _, { limits::AUTHORITIES_MAX }>")]
    pub(crate) authorities: Vec<Authority>,
    #[serde(deserialize_with = "bounded::list::<_, _, { limits::AUTHORITIES_MAX }>")]
    pub(crate) signatures: Vec<Signature>,
}

impl Credentials {
    pub(crate) fn of(signers: &[Signer]) -> Self {
        let authorities = signers.iter().map(|signer| signer.authority).collect();
        let unsigned = Self { authorities, signatures: Vec::new() };
        let hash = unsigned.hash();
        Self { signatures: signers.iter().map(|signer| signer.signature(&hash)).collect(), ..unsigned }
    }

    fn hash(&self) -> Hash {
        let mut hasher = blake3::Hasher::new_derive_key(CREDENTIALS_CONTEXT);
        for authority in &self.authorities {
            hasher.update(&authority.0);
        }
        hasher.finalize().into()
    }

    fn is_signed_by(&self, is_trusted: impl Fn(&Authority) -> bool) -> bool {
        let mut signed = self.authorities.iter().zip(&self.signatures);
        signed.any(|(by, signature)| is_trusted(by) && is_signed(*by, &self.hash(), *signature))
    }
}

/// What a node without the cluster secret has heard about the authorities.
#[derive(Debug, Default)]
pub(crate) struct Vouchers(BTreeMap<NodeId, Vec<Authority>>);

impl Vouchers {
    /// Records a peer's credentials, and returns the authorities to trust in addition to `trusted`.
    ///
    /// The first ones come from the member that invited this node, or from half of the peers. If no member invited it,
    /// they come from the first peer with a secret. Later ones need the signature of a trusted one, or most peers.
    pub(crate) fn hear(
        &mut self,
        trusted: &BTreeSet<Authority>,
        (from, credentials): (NodeId, &Credentials),
        peers: &BTreeSet<NodeId>,
        inviter: Option<NodeId>,
    ) -> Vec<Authority> {
        self.0.insert(from, credentials.authorities.clone());
        self.0.retain(|peer, _| peers.contains(peer));
        let new = credentials.authorities.iter().filter(|authority| !trusted.contains(authority));
        let is_believed = || match (trusted.is_empty(), inviter) {
            (true, Some(inviter)) => from == inviter,
            (true, None) => credentials.is_signed_by(|_| true),
            (false, _) => credentials.is_signed_by(|authority| trusted.contains(authority)),
        };
        let is_vouched = |authority: &Authority| {
            let votes = self.0.values().filter(|list| list.contains(authority)).count();
            2 * votes + usize::from(trusted.is_empty()) > peers.len()
        };
        let room = limits::AUTHORITIES_MAX.saturating_sub(trusted.len());
        new.filter(|authority| is_vouched(authority) || is_believed()).take(room).copied().collect()
    }
}
