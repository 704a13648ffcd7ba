//! The entries of a log, and the points at which a log can begin.

use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use sustain_proto::{Held, NodeId, Term, bounded};

use crate::limits::{ENTRY_OVERHEAD_BYTES, PAYLOAD_BYTES_MAX, PIECE_RELIEF_DIVISOR, VOTERS_MAX};
use crate::piece::PackPiece;

/// The hash of an entry, which covers all entries before it.
pub(crate) type Hash = [u8; 32];

/// A place in a log. Of two logs, the one that ends at the greater position is more up to date.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    /// The term of the primary that wrote it.
    pub term: Term,
    /// One more than the index before it.
    pub index: u64,
}

/// A replica that counts towards majorities.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Voter {
    /// Its node.
    pub node: NodeId,
    /// Changes when the replica may have forgotten a promise or an entry, which makes it a different voter.
    pub incarnation: u64,
}

pub(crate) fn voter_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Voter>, D::Error> {
    bounded::list::<D, Voter, VOTERS_MAX>(deserializer)
}

/// A restore point: a position whose state is a snapshot in the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Point {
    /// The position.
    pub position: Position,
    /// The hash that the next entry continues.
    pub hash: Hash,
    /// The snapshot.
    pub snapshot: Held,
    /// The voters at this position.
    #[serde(deserialize_with = "voter_list")]
    pub voters: Vec<Voter>,
}

impl Point {
    /// Creates a *bookmark*, at which a witness's log begins. Its snapshot never exists, and no snapshot of its term
    /// is later, so no takeover restores a state from before it.
    pub(crate) const fn bookmark(position: Position, hash: Hash, voters: Vec<Voter>) -> Self {
        Self { position, hash, snapshot: Held { term: position.term, seq: u64::MAX }, voters }
    }

    pub(crate) const fn is_bookmark(&self) -> bool {
        self.snapshot.seq == u64::MAX
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) position: Position,
    pub(crate) previous: Hash,
    /// The voters from this entry on; empty if they do not change.
    #[serde(deserialize_with = "voter_list")]
    pub(crate) voters: Vec<Voter>,
    /// The snapshot that is written from the state after this entry. Writing it may fail.
    pub(crate) snapshot: Option<Held>,
}

/// The place of a payload in a log's file.
pub(crate) trait StoredPayload: Debug + Send + Sync {
    fn bytes(&self) -> usize;

    /// Reads what is in a part of that place now. The log may have reused it.
    fn read(&self, range: Range<usize>) -> io::Result<Vec<u8>>;
}

#[derive(Debug)]
enum Payload {
    Loaded(Vec<u8>),
    /// Only a replica has such entries. It passes them to other crates only after [`Entry::loaded`], or for a replay.
    Stored(Box<dyn StoredPayload>),
}

/// A checkpoint or a change of voters. Clones share the data.
#[derive(Debug, Clone)]
pub struct Entry(Arc<(Header, Payload, Hash, Option<PackPiece>)>);

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.hash() == other.hash()
    }
}

impl Eq for Entry {}

const HASH_CONTEXT: &str = "sustain 2026 log entries";

/// Hashes a value's encoding, followed by raw bytes.
pub(crate) fn hash_of(value: &impl Serialize, bytes: &[u8]) -> Hash {
    let mut hasher = blake3::Hasher::new_derive_key(HASH_CONTEXT);
    // These types always encode.
    hasher.update(&postcard::to_vec(value).unwrap_or_default());
    hasher.update(bytes).finalize().into()
}

/// Computes [`hash_of`] from parts of the bytes.
pub(crate) struct PartHasher {
    hasher: blake3::Hasher,
    pending: Vec<u8>,
}

impl PartHasher {
    /// BLAKE3 is fastest on large, aligned inputs.
    const STEP_BYTES: usize = 64 << 10;

    pub(crate) fn new(value: &impl Serialize) -> Self {
        let pending = postcard::to_vec(value).unwrap_or_default();
        Self { hasher: blake3::Hasher::new_derive_key(HASH_CONTEXT), pending }
    }

    pub(crate) fn add(&mut self, part: &[u8]) {
        self.pending.extend_from_slice(part);
        let bytes = self.pending.len() / Self::STEP_BYTES * Self::STEP_BYTES;
        self.hasher.update(self.pending.drain(..bytes).as_slice());
    }

    pub(crate) fn finish(mut self) -> Hash {
        self.hasher.update(&self.pending).finalize().into()
    }
}

impl Entry {
    pub(crate) fn new(header: Header, payload: Vec<u8>) -> Self {
        let hash = hash_of(&header, &payload);
        let piece = PackPiece::of(&payload);
        Self(Arc::new((header, Payload::Loaded(payload), hash, piece)))
    }

    /// The same entry without its payload, which is in this place.
    pub(crate) fn stored_at(&self, place: Box<dyn StoredPayload>) -> Self {
        Self(Arc::new((self.header().clone(), Payload::Stored(place), self.hash(), self.piece())))
    }

    /// The same entry with its payload.
    pub(crate) fn loaded(&self) -> io::Result<Self> {
        let Payload::Stored(place) = &self.0.1 else { return Ok(self.clone()) };
        let entry = Self::new(self.header().clone(), place.read(0..place.bytes())?);
        if entry == *self {
            Ok(entry)
        } else {
            Err(io::Error::new(io::ErrorKind::InvalidData, "an entry in the log's file has changed"))
        }
    }

    /// Reads a part of its payload, and verifies nothing.
    pub(crate) fn read(&self, range: Range<usize>) -> io::Result<Vec<u8>> {
        if range.start > range.end || range.end > self.payload_bytes() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        match &self.0.1 {
            Payload::Loaded(bytes) => Ok(bytes[range].to_vec()),
            Payload::Stored(place) => place.read(range),
        }
    }

    /// The piece of a pack that its payload carries.
    pub(crate) fn piece(&self) -> Option<PackPiece> {
        self.0.3
    }

    pub(crate) fn header(&self) -> &Header {
        &self.0.0
    }

    /// Its position.
    #[must_use]
    pub fn position(&self) -> Position {
        self.header().position
    }

    /// The encrypted checkpoint; empty if the state does not change.
    #[must_use]
    pub fn payload(&self) -> &[u8] {
        match &self.0.1 {
            Payload::Loaded(bytes) => bytes,
            Payload::Stored(_) => &[],
        }
    }

    /// The size of its payload, whether or not that is loaded.
    pub(crate) fn payload_bytes(&self) -> usize {
        match &self.0.1 {
            Payload::Loaded(bytes) => bytes.len(),
            Payload::Stored(place) => place.bytes(),
        }
    }

    pub(crate) fn hash(&self) -> Hash {
        self.0.2
    }

    /// What it counts towards bounds.
    pub(crate) fn weight(&self) -> usize {
        self.payload_bytes() + ENTRY_OVERHEAD_BYTES
    }

    /// The part of its weight that does not count for a replica with a store, whose snapshot will use that piece.
    pub(crate) fn relief(&self) -> usize {
        self.piece().map_or(0, |piece| piece.bytes as usize / PIECE_RELIEF_DIVISOR)
    }
}

/// Encodes like a list of bytes, in one copy.
struct Raw<'a>(&'a [u8]);

impl Serialize for Raw<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

impl Serialize for Entry {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let loaded = self.loaded().map_err(ser::Error::custom)?;
        (loaded.header(), Raw(loaded.payload())).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Entry {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (header, payload) = <(Header, &[u8])>::deserialize(deserializer)?;
        if payload.len() > PAYLOAD_BYTES_MAX {
            return Err(de::Error::custom("the checkpoint is too large"));
        }
        Ok(Self::new(header, payload.to_vec()))
    }
}
