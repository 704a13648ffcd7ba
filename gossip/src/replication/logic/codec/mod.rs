//! Logic: the encoding of replication messages, and the hashes that catalogs and claims sign.
//!
//! The envelope is the common one ([`sustain_proto::encode`]). A message has at most [`BULK_FRAME_BYTES_MAX`] bytes,
//! and each list's length is checked during decoding.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use sustain_proto::limits::BULK_FRAME_BYTES_MAX;
use sustain_proto::{CodecError, Format, Held, NodeId, ServiceName, Term, TermOrigin};

use super::catalog::{Catalog, Entry, Version};
use super::claims::Claim;
use super::message::Message;
use crate::limits;

const MESSAGE: Format =
    Format { name: "replication message", magic: *b"SUKM", version: 1, bytes_max: BULK_FRAME_BYTES_MAX };
const CATALOG: Format =
    Format { name: "catalog", magic: *b"SUKC", version: 1, bytes_max: limits::CATALOG_BYTES_MAX };
const ENTRY: Format =
    Format { name: "catalog entry", magic: *b"SUKE", version: 1, bytes_max: BULK_FRAME_BYTES_MAX };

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
pub(super) fn catalog_hash(catalog: &Catalog) -> Result<[u8; 32], CodecError> {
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
    for entry in entries {
        hasher.update(blake3::hash(&sustain_proto::encode(ENTRY, entry)?).as_bytes());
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
    400 + entry.manifest.len() + entry.packs.len() * 110
}

#[cfg(test)]
mod tests;
