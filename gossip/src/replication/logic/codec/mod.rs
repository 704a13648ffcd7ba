//! Logic: the encoding of replication messages, and the hashes that catalogs and claims sign.
//!
//! The envelope is the common one ([`sustain_proto::encode`]). A message has at most [`BULK_FRAME_BYTES_MAX`] bytes,
//! and each list's length is checked during decoding.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sustain_proto::limits::BULK_FRAME_BYTES_MAX;
use sustain_proto::{CodecError, Format, Held, NodeId, PackPage, ServiceName, Term, TermOrigin, bounded};

use super::catalog::{Catalog, Entry, Version};
use super::claims::Claim;
use super::message::Message;
use super::part::Pack;
use super::progress::Receipt;
use crate::limits;

const MESSAGE: Format =
    Format { name: "replication message", magic: *b"SUKM", version: 1, bytes_max: BULK_FRAME_BYTES_MAX };
const RECEIPT: Format =
    Format { name: "receipt", magic: *b"SUKR", version: 1, bytes_max: BULK_FRAME_BYTES_MAX };
const CATALOG: Format =
    Format { name: "catalog", magic: *b"SUKC", version: 1, bytes_max: limits::CATALOG_BYTES_MAX };
const ENTRY: Format =
    Format { name: "catalog entry", magic: *b"SUKE", version: 1, bytes_max: BULK_FRAME_BYTES_MAX };

/// A coded page is version 2 of a page, so that the store accepts it by its hash.
const CODED_PAGE: Format =
    Format { name: "coded page", magic: *b"SUSl", version: 2, bytes_max: limits::LIST_BYTES_MAX };

const CLAIM: Format = Format { name: "claim", magic: *b"SUKL", version: 1, bytes_max: 256 };

/// Encodes a message.
///
/// # Errors
/// If it is larger than a frame.
pub fn encode(message: &Message) -> Result<Vec<u8>, CodecError> {
    sustain_proto::encode(MESSAGE, message)
}

/// Decodes a message.
///
/// # Errors
/// If the input is not exactly one message of this version, or exceeds a limit.
pub fn decode(bytes: &[u8]) -> Result<Message, CodecError> {
    sustain_proto::decode(MESSAGE, bytes)
}

/// What one replicator sends to another. The magic number tells the kinds apart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Frame {
    Message(Message),
    Receipt(Receipt),
}

impl From<Message> for Frame {
    fn from(message: Message) -> Self {
        Self::Message(message)
    }
}

impl Frame {
    pub(crate) fn encode(&self) -> Result<Vec<u8>, CodecError> {
        match self {
            Self::Message(message) => encode(message),
            Self::Receipt(receipt) => sustain_proto::encode(RECEIPT, receipt),
        }
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        if bytes.starts_with(&RECEIPT.magic) {
            sustain_proto::decode(RECEIPT, bytes).map(Self::Receipt)
        } else {
            decode(bytes).map(Self::Message)
        }
    }
}

/// Encodes a catalog for storage.
///
/// # Errors
/// If it exceeds the size limit.
pub fn encode_catalog(catalog: &Catalog) -> Result<Vec<u8>, CodecError> {
    sustain_proto::encode(CATALOG, catalog)
}

/// Decodes a catalog without checking its signature.
///
/// # Errors
/// If the input is not exactly one catalog of this version, or exceeds a limit.
pub fn decode_catalog(bytes: &[u8]) -> Result<Catalog, CodecError> {
    sustain_proto::decode(CATALOG, bytes)
}

#[derive(Deserialize)]
struct CodedPage(#[serde(deserialize_with = "bounded::list::<_, _, { limits::LIST_PACKS_MAX }>")] Vec<Pack>);

/// Encodes a coded page.
pub(crate) fn encode_list(packs: &[Pack]) -> Result<Vec<u8>, CodecError> {
    sustain_proto::encode(CODED_PAGE, &packs)
}

/// Decodes a page or a coded page.
pub(crate) fn decode_list(bytes: &[u8]) -> Result<Vec<Pack>, CodecError> {
    if bytes.get(4..6) != Some(&CODED_PAGE.version.to_le_bytes()) {
        return Ok(PackPage::decode(bytes)?.packs.iter().map(|listed| Pack::uncut(listed.pack)).collect());
    }
    let CodedPage(packs) = sustain_proto::decode(CODED_PAGE, bytes)?;
    let is_valid = packs.iter().all(|pack| pack.is_possible() && !pack.is_list());
    if is_valid { Ok(packs) } else { Err(CodecError::NotCanonical { format: CODED_PAGE.name }) }
}

/// The entries of the catalog that was hashed last, and their hashes. Comparing an entry is cheaper than hashing it.
#[derive(Debug, Clone, Default)]
pub(super) struct EntryHashes(BTreeMap<u64, (Entry, blake3::Hash)>);

/// A catalog without its entries and signature.
#[derive(Serialize)]
struct Head<'a>(
    &'a ServiceName,
    Version,
    Option<Version>,
    NodeId,
    u8,
    &'a BTreeSet<NodeId>,
    &'a BTreeSet<NodeId>,
    u64,
    &'a BTreeMap<Term, Option<TermOrigin>>,
    &'a BTreeSet<Held>,
    usize,
);

/// The hash that the primary signs, which covers every field except the signature.
pub(super) fn catalog_hash(catalog: &Catalog, hashes: &mut EntryHashes) -> Result<[u8; 32], CodecError> {
    let Catalog { service, version, inherits, server, tolerance, warm, encoders, .. } = catalog;
    let Catalog { spread_to, terms, merged, entries, .. } = catalog;
    let head = Head(
        service,
        *version,
        *inherits,
        *server,
        *tolerance,
        warm,
        encoders,
        *spread_to,
        terms,
        merged,
        entries.len(),
    );
    let mut hasher = blake3::Hasher::new_derive_key("sustain 2026 signature of a catalog v1");
    hasher.update(blake3::hash(&sustain_proto::encode(CATALOG, &head)?).as_bytes());
    let mut before = std::mem::take(&mut hashes.0);
    for entry in entries {
        let known = match before.remove(&entry.added).filter(|(known, _)| known == entry) {
            Some(known) => known,
            None => (entry.clone(), blake3::hash(&sustain_proto::encode(ENTRY, entry)?)),
        };
        hasher.update(known.1.as_bytes());
        hashes.0.insert(entry.added, known);
    }
    Ok(*hasher.finalize().as_bytes())
}

/// The hash that a node signs for a claim.
pub(super) fn claim_hash(claim: &Claim) -> Result<[u8; 32], CodecError> {
    let mut hasher = blake3::Hasher::new_derive_key("sustain 2026 signature of a claim v1");
    hasher.update(&sustain_proto::encode(CLAIM, claim)?);
    Ok(*hasher.finalize().as_bytes())
}

/// An upper bound on the encoded size of an entry.
pub(super) fn entry_bytes(entry: &Entry) -> usize {
    // Per entry: an id, a term, an origin, a base and numbers. Per pack: an id, a hash, a code and two numbers.
    let pack_bytes = |pack: &Pack| if pack.sheet.is_some() || !entry.is_format_2() { 110 } else { 50 };
    400 + entry.manifest.len() + entry.packs.iter().map(pack_bytes).sum::<usize>()
}

/// The size up to which a node accepts a catalog with these entries. A primary publishes half as much.
pub(super) fn catalog_bytes_max<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> usize {
    let is_large = entries.into_iter().any(Entry::is_format_2);
    if is_large { limits::CATALOG_LARGE_BYTES_MAX } else { limits::CATALOG_BYTES_MAX }
}

#[cfg(test)]
mod tests;
