//! Snapshot manifests. The hash of a manifest is the snapshot's id.

use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError, Format};
use crate::{
    ContentHash, IndexRoot, KeyId, PackId, RegionName, ServiceName, SnapshotId, Term, TermOrigin, limits,
};

const FORMAT: Format =
    Format { name: "manifest", magic: *b"SUSM", version: 1, bytes_max: limits::MANIFEST_BYTES_MAX };

/// A region's name and size.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Region {
    /// Its name, unique within the snapshot.
    pub name: RegionName,
    /// Its size.
    pub bytes: u64,
}

/// A pack that a snapshot needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackRef {
    /// Its id.
    pub id: PackId,
    /// The size of its file.
    pub bytes: u64,
}

/// Identifies a snapshot by term and sequence number. Unlike its id, these survive a rebase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Held {
    /// The term in which it was taken.
    pub term: Term,
    /// Its sequence number.
    pub seq: u64,
}

/// Whether a snapshot is self-contained or refers to a base.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotKind {
    /// The first snapshot of a generation; its index is complete.
    Base {
        /// The snapshots with identical contents from which a rebase created this one; empty for a service's first
        /// base.
        came_from: Vec<SnapshotId>,
        /// Older snapshots and heads of other branches that the rebase retained, newest first. A replica waits for
        /// their rewritten versions before it prunes its own copies.
        held: Vec<Held>,
    },
    /// Positions missing from this snapshot's index have the base's contents.
    Delta {
        /// The base, which is never a delta itself.
        base: SnapshotId,
    },
}

/// A snapshot's description.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The service that it belongs to.
    pub service: ServiceName,
    /// The key that encrypts its packs.
    pub key: KeyId,
    /// The term in which it was taken.
    pub term: Term,
    /// The origin of that term; `None` for a service's first term.
    pub origin: Option<TermOrigin>,
    /// Sequence number: one more than its first parent's. A rebase preserves it.
    pub seq: u64,
    /// Wall-clock creation time, in milliseconds since the Unix epoch. For display only.
    pub time_ms: u64,
    /// Base or delta.
    pub kind: SnapshotKind,
    /// Its parents: none, one, or two for a merge.
    pub parents: Vec<SnapshotId>,
    /// The regions, in the order in which they were given.
    pub regions: Vec<Region>,
    /// The roots of the index parts. Later parts override earlier ones. A base has one part.
    pub indexes: Vec<IndexRoot>,
    /// The hash of the restored contents, under this manifest's key.
    pub content: ContentHash,
    /// The content hash under the snapshot's original key, if the key has changed.
    pub first_content: Option<ContentHash>,
    /// The packs that hold its index and those of its chunks that are not in the base's packs. For a large format 2
    /// base, the last entries are [pages](crate::VersionedManifest::pages) that list further packs.
    pub packs: Vec<PackRef>,
}

/// An invalid manifest.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    /// The encoding is invalid.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// A count exceeds its limit.
    #[error("it has {found} {what}, at most {max} are allowed")]
    TooMany {
        /// The items counted.
        what: &'static str,
        /// The limit.
        max: usize,
        /// The actual count.
        found: usize,
    },
    /// Two regions have the same name.
    #[error("region {name} is listed twice")]
    DuplicateRegion {
        /// Its name.
        name: RegionName,
    },
    /// A region or pack exceeds its size limit.
    #[error("{what} is too large: {bytes} bytes (limit {bytes_max})")]
    TooLarge {
        /// The region or pack.
        what: String,
        /// Its size.
        bytes: u64,
        /// The limit.
        bytes_max: u64,
    },
    /// The fields of a format 2 manifest contradict each other or exceed a limit.
    #[error("manifest is invalid: {reason}")]
    Invalid {
        /// The reason.
        reason: &'static str,
    },
}

impl Manifest {
    /// Checks the limits, encodes in format 1, and computes the snapshot's id.
    ///
    /// # Errors
    /// If a limit is exceeded.
    pub fn encode(&self) -> Result<(SnapshotId, Vec<u8>), ManifestError> {
        self.check()?;
        let bytes = codec::encode(FORMAT, self)?;
        Ok((SnapshotId::of_manifest(&bytes), bytes))
    }

    /// Decodes a manifest, checks its limits, and computes its id.
    ///
    /// Only the canonical encoding, as written by [`encode`](Self::encode), is accepted. Otherwise overlong varints
    /// would give one snapshot several ids.
    ///
    /// Of a format 2 manifest this returns only the fields that both formats have, which do not encode to the same
    /// bytes. [`VersionedManifest`](crate::VersionedManifest) has all of them.
    ///
    /// # Errors
    /// If the input is not a canonical manifest, or exceeds a limit.
    pub fn decode(bytes: &[u8]) -> Result<(SnapshotId, Self), ManifestError> {
        crate::VersionedManifest::decode(bytes).map(|(id, manifest)| (id, manifest.common))
    }

    /// Parses a format 1 manifest without checking its limits.
    pub(crate) fn decode_unchecked(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode(FORMAT, bytes)
    }

    /// The base that a delta refers to; none for a base.
    #[must_use]
    pub fn base(&self) -> Option<SnapshotId> {
        match &self.kind {
            SnapshotKind::Base { .. } => None,
            SnapshotKind::Delta { base } => Some(*base),
        }
    }

    /// A content hash that no rebase changes, even one that changes the key.
    #[must_use]
    pub fn identity(&self) -> ContentHash {
        self.first_content.unwrap_or(self.content)
    }

    /// The total size of the regions. Saturates, since the manifest may be unchecked.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.regions.iter().fold(0, |sum, region| sum.saturating_add(region.bytes))
    }

    pub(crate) fn check(&self) -> Result<(), ManifestError> {
        check_count("regions", self.regions.len(), limits::REGIONS_MAX)?;
        check_count("parents", self.parents.len(), limits::PARENTS_MAX)?;
        check_count("parts of an index", self.indexes.len(), limits::INDEX_PARTS_MAX)?;
        check_count("packs", self.packs.len(), limits::MANIFEST_PACKS_MAX)?;
        if let SnapshotKind::Base { came_from, held } = &self.kind {
            check_count("snapshots that it came from", came_from.len(), limits::CAME_FROM_MAX)?;
            check_count("snapshots that were kept", held.len(), limits::HELD_MAX)?;
        }
        for (position, region) in self.regions.iter().enumerate() {
            if self.regions[..position].iter().any(|other| other.name == region.name) {
                return Err(ManifestError::DuplicateRegion { name: region.name.clone() });
            }
            check_bytes(|| format!("region {}", region.name), region.bytes, limits::REGION_BYTES_MAX)?;
        }
        for pack in &self.packs {
            check_bytes(|| format!("pack {}", pack.id.short()), pack.bytes, limits::PACK_BYTES_MAX)?;
        }
        Ok(())
    }
}

fn check_count(what: &'static str, found: usize, max: usize) -> Result<(), ManifestError> {
    if found > max { Err(ManifestError::TooMany { what, max, found }) } else { Ok(()) }
}

fn check_bytes(what: impl FnOnce() -> String, bytes: u64, bytes_max: u64) -> Result<(), ManifestError> {
    if bytes > bytes_max { Err(ManifestError::TooLarge { what: what(), bytes, bytes_max }) } else { Ok(()) }
}
