//! Logic: claims, in which each node announces the fragment that it holds. Claims are signed so that others can relay
//! them, and a node's newest claim wins.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sustain_mesh::placement::holdings::{Fragment, Holdings};
use sustain_mesh::placement::overlay::Members;
use sustain_proto::{NodeId, Signature, Signed};

use super::catalog::Signer;
use super::codec;
use crate::limits;

/// A node's announcement of its fragment index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The node.
    pub node: NodeId,
    /// The node's incarnation, which increases with each start.
    pub life: u64,
    /// Increases with each claim of this incarnation.
    pub number: u64,
    /// The index of the fragment that it holds of every pack.
    pub index: Option<Fragment>,
    /// The index that it is moving to.
    pub moving: Option<Fragment>,
}

impl Claim {
    fn version(&self) -> (u64, u64) {
        (self.life, self.number)
    }

    /// Whether this claim is newer than `other`.
    pub(super) fn is_after(&self, other: &Self) -> bool {
        self.version() > other.version()
    }

    /// Signs the claim, so that other nodes can relay it.
    #[must_use]
    pub fn sign(self, signer: &dyn Signer) -> Signed<Self> {
        let signature = codec::claim_hash(&self).map_or([0; 64], |hash| signer.sign(&hash));
        Signed { body: self, signature: Signature::from_bytes(&signature) }
    }

    fn hash(&self) -> u64 {
        let (head, _) = self.node.as_bytes().split_first_chunk().unwrap_or((&[0; 8], &[]));
        mix(mix(u64::from_le_bytes(*head) ^ mix(self.life)) ^ self.number)
    }

    fn bucket(node: &NodeId) -> usize {
        usize::from(node.as_bytes()[31]) % limits::CLAIM_BUCKETS
    }
}

/// The `SplitMix64` bit mixer.
pub(crate) fn mix(number: u64) -> u64 {
    let number = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// Whether a claim has a valid signature of its node.
pub(super) fn is_signed(claim: &Signed<Claim>, signer: &dyn Signer) -> bool {
    let signature = claim.signature.to_bytes();
    codec::claim_hash(&claim.body).is_ok_and(|hash| signer.is_by(&claim.body.node, &hash, &signature))
}

/// A hash of the claims in each bucket. Two nodes exchange the claims of the buckets that differ.
pub type Buckets = [u64; limits::CLAIM_BUCKETS];

/// The newest claim of each node.
#[derive(Debug, Clone, Default)]
pub struct Claims {
    all: BTreeMap<NodeId, Claim>,
    /// The signatures of the claims that can be relayed.
    signatures: BTreeMap<NodeId, Signature>,
    buckets: Buckets,
    /// The current holders of each fragment, ignoring moves in progress.
    holders: BTreeMap<Fragment, BTreeSet<NodeId>>,
    /// The fragments of the overlay's members once all moves are complete.
    holdings: Holdings,
    /// The overlay's members.
    counting: Members,
}

impl Claims {
    /// Whether a claim is newer than the known one, or is from a new node and fits in the table.
    #[must_use]
    pub fn is_news(&self, claim: &Claim) -> bool {
        match self.all.get(&claim.node) {
            Some(old) => old.version() < claim.version(),
            None => self.all.len() < limits::CLAIMS_MAX,
        }
    }

    /// Stores a claim if it is new, and returns whether it was. A claim without its node's signature is not relayed.
    pub fn put(&mut self, claim: Claim, signature: Option<Signature>) -> bool {
        if !self.is_news(&claim) {
            return false;
        }
        self.remove(&claim.node);
        self.signatures.extend(signature.map(|signature| (claim.node, signature)));
        self.buckets[Claim::bucket(&claim.node)] ^= claim.hash();
        if let Some(index) = claim.index {
            self.holders.entry(index).or_default().insert(claim.node);
        }
        if let Some(index) = claim.moving.or(claim.index).filter(|_| self.counting.contains_key(&claim.node))
        {
            self.holdings.set(claim.node, index);
        }
        self.all.insert(claim.node, claim);
        true
    }

    /// Restricts [`Claims::holdings`] to these members.
    pub fn count(&mut self, counting: &Members) {
        self.counting.clone_from(counting);
        for claim in self.all.values() {
            match claim.moving.or(claim.index) {
                Some(index) if counting.contains_key(&claim.node) => self.holdings.set(claim.node, index),
                _ => self.holdings.remove(&claim.node),
            }
        }
    }

    /// Forgets a node.
    pub fn remove(&mut self, node: &NodeId) {
        let Some(old) = self.all.remove(node) else { return };
        self.signatures.remove(node);
        self.buckets[Claim::bucket(node)] ^= old.hash();
        if let Some(holders) = old.index.and_then(|index| self.holders.get_mut(&index)) {
            holders.remove(node);
        }
        self.holdings.remove(node);
    }

    /// A node's claim.
    #[must_use]
    pub fn of(&self, node: &NodeId) -> Option<&Claim> {
        self.all.get(node)
    }

    /// A node's claim with its signature, if it has one.
    #[must_use]
    pub fn signed(&self, node: &NodeId) -> Option<Signed<Claim>> {
        let (body, signature) = self.all.get(node).zip(self.signatures.get(node))?;
        Some(Signed { body: *body, signature: *signature })
    }

    /// The nodes that claim a fragment.
    pub fn holders(&self, index: Fragment) -> impl Iterator<Item = NodeId> + '_ {
        self.holders.get(&index).into_iter().flatten().copied()
    }

    /// The fragments that at least one node claims.
    pub fn held(&self) -> impl Iterator<Item = Fragment> + '_ {
        self.holders.iter().filter(|(_, holders)| !holders.is_empty()).map(|(index, _)| *index)
    }

    /// The fragments of the overlay's members once all moves are complete.
    #[must_use]
    pub fn holdings(&self) -> &Holdings {
        &self.holdings
    }

    /// The bucket hashes that nodes compare.
    #[must_use]
    pub fn buckets(&self) -> Buckets {
        self.buckets
    }

    /// The signed claims in the buckets whose hashes differ from `theirs`.
    #[must_use]
    pub fn differing(&self, theirs: &Buckets) -> Vec<Signed<Claim>> {
        let differs = |node: &&NodeId| self.buckets[Claim::bucket(node)] != theirs[Claim::bucket(node)];
        self.signatures.keys().filter(differs).filter_map(|node| self.signed(node)).collect()
    }

    /// The signed claims in the `differing` buckets that are missing from `theirs` or newer.
    #[must_use]
    pub fn newer<'a>(&self, theirs: impl Iterator<Item = &'a Claim>, differing: u64) -> Vec<Signed<Claim>> {
        let theirs: BTreeMap<NodeId, (u64, u64)> =
            theirs.map(|claim| (claim.node, claim.version())).collect();
        let is_requested = |node: &NodeId| differing >> Claim::bucket(node) & 1 == 1;
        let is_newer = |claim: &Signed<Claim>| {
            let node = &claim.body.node;
            is_requested(node) && theirs.get(node).is_none_or(|version| *version < claim.body.version())
        };
        self.signatures.keys().filter_map(|node| self.signed(node)).filter(is_newer).collect()
    }

    /// A bitmap of the buckets whose hashes differ from `theirs`.
    #[must_use]
    pub fn difference(&self, theirs: &Buckets) -> u64 {
        let bits = self.buckets.iter().zip(theirs).enumerate();
        bits.filter(|(_, (one, other))| one != other).fold(0, |bits, (bucket, _)| bits | 1 << bucket)
    }

    /// The number of nodes with a known claim.
    #[must_use]
    pub fn known(&self) -> usize {
        self.all.len()
    }
}
