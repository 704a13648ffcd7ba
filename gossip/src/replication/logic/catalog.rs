//! Logic: catalogs, in which a primary lists the snapshots to replicate. Every node receives them; the newest wins.

use std::collections::{BTreeMap, BTreeSet};

use std::sync::Arc;

use serde::{Deserialize, Serialize, Serializer};
use sustain_proto::limits::{MANIFEST_BYTES_MAX, MANIFEST_PACKS_MAX};
use sustain_proto::{
    Held, KeyId, NodeId, PackId, ServiceName, Signature, SnapshotId, Term, TermOrigin, VersionedManifest,
    bounded, needed_keys,
};

use super::branch::Branch;
use super::codec::{self, EntryHashes};
use super::part::Pack;
use crate::limits;

/// The highest valid catalog number, low enough that additions cannot overflow.
const NUMBER_MAX: u64 = 1 << 48;

/// How many packs of the previous entry [`mentioned_packs`] compares with each pack.
const LOOK_AHEAD: usize = 8;

/// Starts a manifest of store format 2.
const FORMAT_2_MAGIC: &[u8] = b"SUSm";
/// Starts the `manifest` of an entry that lists staged packs.
const STAGED_TAG: &[u8] = b"SUKS";

/// Identifies a catalog of a service. The term identifies its branch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version {
    /// The primary's term.
    pub term: Term,
    /// Increases with each catalog of the branch, continuing from the inherited catalog.
    pub number: u64,
}

/// A retained snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The snapshot's id: the BLAKE3 hash of its manifest.
    pub id: SnapshotId,
    /// The term in which it was taken.
    pub term: Term,
    /// The origin of that term.
    pub origin: Option<TermOrigin>,
    /// Its sequence number. A rebase preserves it, so two entries may share one.
    pub seq: u64,
    /// The entry's position in the order of addition: unique within the catalog and at most the catalog's number.
    /// Reports acknowledge entries up to such a number.
    pub added: u64,
    /// Its base, which is also in the catalog.
    pub base: Option<SnapshotId>,
    /// The encoded manifest.
    #[serde(serialize_with = "as_bytes", deserialize_with = "bounded::bytes::<_, MANIFEST_BYTES_MAX>")]
    pub manifest: Arc<[u8]>,
    /// The packs and pack lists that its manifest names. Other entries may share them.
    #[serde(deserialize_with = "bounded::list::<_, _, MANIFEST_PACKS_MAX>")]
    pub packs: Vec<Pack>,
}

impl Entry {
    /// An entry that is no snapshot, but has replicas fetch the packs of a rebase of `base` before it is committed.
    pub(crate) fn staged(base: &Self, packs: Vec<Pack>) -> Self {
        let mut hasher = blake3::Hasher::new();
        hasher.update(base.id.as_bytes());
        packs.iter().for_each(|pack| _ = hasher.update(pack.id.as_bytes()));
        let manifest: Arc<[u8]> = [STAGED_TAG, hasher.finalize().as_bytes()].concat().into();
        Self {
            id: SnapshotId::of_manifest(&manifest),
            added: 0,
            base: Some(base.id),
            manifest,
            packs,
            ..*base
        }
    }

    /// Whether it was made by [`Entry::staged`].
    pub(crate) fn is_staged(&self) -> bool {
        self.manifest.starts_with(STAGED_TAG)
    }

    /// Whether its manifest is of store format 2, which wire version 4 does not carry.
    pub(crate) fn is_format_2(&self) -> bool {
        self.manifest.starts_with(FORMAT_2_MAGIC)
    }

    pub(crate) fn held(&self) -> Held {
        Held { term: self.term, seq: self.seq }
    }

    /// The highest k among its own packs.
    fn needed_max(&self) -> usize {
        self.packs.iter().filter_map(Pack::code).map(|code| code.needed).max().unwrap_or(1)
    }

    fn keys(&self) -> Vec<KeyId> {
        VersionedManifest::decode(&self.manifest).map_or_else(|_| Vec::new(), |(_, it)| needed_keys(&it))
    }
}

/// The packs of these entries, each with the `kind` of its entry. Successive deltas name mostly the same packs in the
/// same order, and most such repetitions within a kind are left out, which is far cheaper than looking them up.
pub(crate) fn mentioned_packs<K: Copy + Eq>(
    entries: &[Entry],
    kind: impl Fn(&Entry) -> K,
) -> impl Iterator<Item = (K, &Pack)> {
    let mut last: Option<(K, &[Pack])> = None;
    entries.iter().flat_map(move |entry| {
        let kind = kind(entry);
        let before = last.replace((kind, &entry.packs)).filter(|(other, _)| *other == kind);
        let mut rest = before.map_or(&[][..], |(_, packs)| packs);
        let is_new = move |pack: &&Pack| {
            let found = rest.iter().take(LOOK_AHEAD).position(|other| other.id == pack.id);
            rest = &rest[found.map_or(0, |at| at + 1)..];
            found.is_none()
        };
        entry.packs.iter().filter(is_new).map(move |pack| (kind, pack))
    })
}

/// What the replicas must have for an entry to be restorable.
#[derive(Debug, Clone, Copy)]
pub(super) struct Requirement {
    /// The numbers of the entry and of its base. A snapshot that a rebase has rewritten may precede its base.
    pub(super) entries: [u64; 2],
    /// The highest k among their packs. The pack with that k is the most fragile.
    pub(super) needed: usize,
}

fn as_bytes<S: Serializer>(bytes: &Arc<[u8]>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

/// Signs this node's catalogs and claims, and verifies those of other nodes.
pub trait Signer: std::fmt::Debug + Send + Sync {
    /// Signs `bytes` with this node's key.
    fn sign(&self, bytes: &[u8]) -> [u8; 64];

    /// Whether `signature` is `node`'s signature of `bytes`.
    fn is_by(&self, node: &NodeId, bytes: &[u8], signature: &[u8; 64]) -> bool;
}

/// The snapshots of a service to replicate, and the nodes that hold complete copies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    /// The service.
    pub service: ServiceName,
    /// The catalog's version.
    pub version: Version,
    /// The catalog of another term that this branch continues, if any. Entries added up to its number are identical
    /// in both.
    pub inherits: Option<Version>,
    /// The primary, which holds everything and signs the catalog. Always the term's node.
    pub server: NodeId,
    /// The number of node losses that the snapshots must survive (f).
    pub tolerance: u8,
    /// Warm standbys, which hold complete copies.
    #[serde(deserialize_with = "bounded::set::<_, _, _, { limits::WARM_MAX }>")]
    pub warm: BTreeSet<NodeId>,
    /// Nodes that hold new packs in full until they are spread, and encode their fragments.
    #[serde(deserialize_with = "bounded::set::<_, _, _, { limits::WARM_MAX }>")]
    pub encoders: BTreeSet<NodeId>,
    /// All entries up to this number were spread when the catalog was published.
    pub spread_to: u64,
    /// The origins of the known terms.
    #[serde(deserialize_with = "bounded::set::<_, _, _, { limits::TERMS_MAX }>")]
    pub terms: BTreeMap<Term, Option<TermOrigin>>,
    /// Heads of other branches that were merged into this one or released. They and their ancestors may be dropped.
    #[serde(deserialize_with = "bounded::set::<_, _, _, { limits::MERGED_MAX }>")]
    pub merged: BTreeSet<Held>,
    /// The retained snapshots, in order of addition.
    #[serde(deserialize_with = "bounded::list::<_, _, { limits::ENTRIES_MAX }>")]
    pub entries: Vec<Entry>,
    /// The primary's signature over all other fields.
    pub signature: Signature,
}

impl Catalog {
    /// Whether a node must hold complete copies of all packs.
    #[must_use]
    pub fn is_whole_holder(&self, node: &NodeId) -> bool {
        *node == self.server || self.warm.contains(node)
    }

    /// Whether any pack is erasure-coded.
    #[must_use]
    pub fn is_cut(&self) -> bool {
        self.entries.iter().flat_map(|entry| &entry.packs).any(|pack| pack.code().is_some())
    }

    /// The entries that are snapshots.
    pub(crate) fn snapshots(&self) -> impl DoubleEndedIterator<Item = &Entry> + Clone {
        self.entries.iter().filter(|entry| !entry.is_staged())
    }

    /// The newest snapshot, in its most recent form.
    pub(crate) fn newest(&self) -> Option<&Entry> {
        self.snapshots().max_by_key(|entry| (entry.held(), entry.added))
    }

    /// Each entry with what it needs.
    pub(super) fn requirements(&self) -> impl Iterator<Item = (&Entry, Requirement)> {
        let bases = self.entries.iter().filter(|entry| entry.base.is_none());
        let bases: BTreeMap<SnapshotId, (u64, usize)> =
            bases.map(|base| (base.id, (base.added, base.needed_max()))).collect();
        self.entries.iter().map(move |entry| {
            let base = entry.base.and_then(|base| bases.get(&base).copied());
            let (base, needed) = base.unwrap_or((entry.added, 1));
            (entry, Requirement { entries: [entry.added, base], needed: needed.max(entry.needed_max()) })
        })
    }

    /// The highest k among the packs that a snapshot needs.
    pub(crate) fn needed_max(&self, entry: &Entry) -> usize {
        let base = self.entries.iter().find(|other| Some(other.id) == entry.base);
        base.map_or(1, Entry::needed_max).max(entry.needed_max())
    }

    /// The distinct packs and lists, in order of addition.
    #[must_use]
    pub fn packs(&self) -> Vec<Pack> {
        let mut packs: Vec<Pack> =
            self.entries.iter().flat_map(|entry| entry.packs.iter().copied()).collect();
        packs.sort_unstable_by_key(|pack| (pack.added, pack.id));
        packs.dedup_by_key(|pack| pack.id);
        packs
    }

    /// All packs and lists that a snapshot names: its own and its base's.
    #[must_use]
    pub fn needed_by(&self, entry: &Entry) -> BTreeMap<PackId, Pack> {
        let base = self.entries.iter().find(|other| Some(other.id) == entry.base);
        let both = base.into_iter().chain([entry]);
        both.flat_map(|entry| &entry.packs).map(|pack| (pack.id, *pack)).collect()
    }

    /// The keys of its bases. A delta has the keys of its base.
    pub(crate) fn keys(&self) -> impl Iterator<Item = KeyId> {
        self.entries.iter().filter(|entry| entry.base.is_none()).flat_map(Entry::keys)
    }

    /// Whether it belongs to a purged service, given the keys of all such services. A primary that has taken snapshots
    /// under another key runs a later service of the same name, and unlists the purged data by itself.
    pub(crate) fn is_purged(&self, purged: &BTreeSet<KeyId>) -> bool {
        let own = || {
            self.snapshots()
                .rfind(|entry| entry.term == self.version.term)
                .and_then(|entry| entry.keys().pop())
        };
        !purged.is_empty()
            && self.keys().any(|key| purged.contains(&key))
            && own().is_none_or(|key| purged.contains(&key))
    }

    /// The catalog's branch.
    #[must_use]
    pub fn line(&self) -> Branch {
        Branch { service: self.service.clone(), term: self.version.term }
    }

    /// Signs the catalog. Returns false if it is too large to encode.
    pub(super) fn sign(&mut self, signer: &dyn Signer, hashes: &mut EntryHashes) -> bool {
        let Ok(hash) = codec::catalog_hash(self, hashes) else { return false };
        self.signature = Signature::from_bytes(&signer.sign(&hash));
        true
    }

    /// Whether the primary's signature is valid.
    #[must_use]
    pub fn is_signed(&self, signer: &dyn Signer) -> bool {
        self.is_signed_with(signer, &mut EntryHashes::default())
    }

    /// The same, reusing the hashes of an earlier catalog of the branch.
    pub(super) fn is_signed_with(&self, signer: &dyn Signer, hashes: &mut EntryHashes) -> bool {
        let signature = self.signature.to_bytes();
        codec::catalog_hash(self, hashes).is_ok_and(|hash| signer.is_by(&self.server, &hash, &signature))
    }

    /// Validates the fields other than the entries.
    pub(super) fn check_head(&self) -> Result<(), &'static str> {
        let number = self.version.number;
        if self.server != self.version.term.node {
            return Err("a catalog whose primary does not own its term");
        }
        if number > NUMBER_MAX
            || self.spread_to > number
            || self.inherits.is_some_and(|it| it.number > number)
        {
            return Err("a catalog with invalid numbers");
        }
        Ok(())
    }

    /// Validates the entries, which must be in ascending order and added after `after`.
    pub(super) fn check_entries(&self, after: u64) -> Result<(), &'static str> {
        let mut last = after;
        for entry in &self.entries {
            if entry.added <= last || entry.added > self.version.number {
                return Err("catalog entries out of order");
            }
            if SnapshotId::of_manifest(&entry.manifest) != entry.id {
                return Err("an entry with another snapshot's manifest");
            }
            if !entry.packs.iter().all(|pack| pack.is_possible() && pack.added <= entry.added) {
                return Err("an entry with an invalid pack");
            }
            last = entry.added;
        }
        Ok(())
    }

    /// The total size of the packs.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.packs().iter().map(|pack| pack.bytes + pack.content_bytes(true)).sum()
    }
}
