//! Manifests of either store format. Format 2 adds fields to those of [`Manifest`].

use std::fmt;
use std::ops::Deref;

use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError, Format};
use crate::{ChunkId, ListedPack, Manifest, ManifestError, PackRef, PageSummary, SnapshotId, limits};

const FORMAT: Format =
    Format { name: "manifest", magic: *b"SUSm", version: 2, bytes_max: limits::MANIFEST_BYTES_MAX };

/// The format of a store, or of one generation in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum StoreFormat {
    /// A base has one flat index and one flat pack list.
    V1,
    /// A base's index and pack list are trees, whose unchanged nodes later bases share.
    V2,
}

impl fmt::Display for StoreFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V1 => "1",
            Self::V2 => "2",
        })
    }
}

/// A chunk and its location in the packs of a base. The nodes of a base's tree are chunks too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacedChunk {
    /// Its id.
    pub id: ChunkId,
    /// The [number](ListedPack::number) of its pack.
    pub pack: u64,
    /// Its number among the chunks of that pack.
    pub record: u32,
    /// Its share of the pack's size in bytes; at least 1.
    pub weight: u32,
}

/// The fields of a [`ListedPack`] that [`Manifest::packs`] lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackUse {
    /// See [`ListedPack::number`].
    pub number: u64,
    /// See [`ListedPack::live_bytes`].
    pub live_bytes: u64,
    /// See [`ListedPack::is_full`].
    pub is_full: bool,
}

/// The index and the pack list of a format 2 base.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaseTree {
    /// The root of the index; `None` if all regions are zero.
    pub root: Option<PlacedChunk>,
    /// Describes the first entries of [`Manifest::packs`], which are the newest packs, by ascending number.
    pub direct: Vec<PackUse>,
    /// Describes the remaining entries, which are the pages that list older packs, by ascending number.
    pub pages: Vec<PageSummary>,
    /// The number for the next new pack.
    pub next_number: u64,
    /// The region, by its place in the manifest, and the position at which compaction continues.
    pub sweep: (u8, u64),
}

/// A record that the store keeps in a manifest without interpreting it. Rebases preserve it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extension {
    /// Identifies its meaning. Readers ignore tags that they do not know.
    pub tag: u32,
    /// Its contents, which are not encrypted.
    pub bytes: Vec<u8>,
}

/// The fields that format 2 adds to a manifest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestV2 {
    /// Present exactly if the snapshot is a base, which then has no [`Manifest::indexes`].
    pub tree: Option<BaseTree>,
    /// The non-zero chunks of a base, or the entries of a delta's index.
    pub chunks: u64,
    /// By ascending tag.
    pub extensions: Vec<Extension>,
}

/// A manifest of either format. It dereferences to the fields that both have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VersionedManifest {
    /// The fields of both formats.
    pub common: Manifest,
    /// The further fields of format 2; `None` for format 1.
    pub v2: Option<ManifestV2>,
}

impl Deref for VersionedManifest {
    type Target = Manifest;

    fn deref(&self) -> &Manifest {
        &self.common
    }
}

impl From<Manifest> for VersionedManifest {
    fn from(common: Manifest) -> Self {
        Self { common, v2: None }
    }
}

impl VersionedManifest {
    /// Creates a manifest, which is of format 2 if it has that format's fields.
    #[must_use]
    pub const fn new(common: Manifest, v2: Option<ManifestV2>) -> Self {
        Self { common, v2 }
    }

    /// Checks the limits, encodes, and computes the snapshot's id.
    ///
    /// # Errors
    /// If a limit is exceeded, or the fields contradict each other.
    pub fn encode(&self) -> Result<(SnapshotId, Vec<u8>), ManifestError> {
        let Some(v2) = &self.v2 else { return self.common.encode() };
        self.common.check()?;
        v2.check(&self.common)?;
        let bytes = codec::encode(FORMAT, &(&self.common, v2))?;
        Ok((SnapshotId::of_manifest(&bytes), bytes))
    }

    /// Decodes a manifest of either format, checks its limits, and computes its id.
    ///
    /// # Errors
    /// If the input is not a canonical manifest, or exceeds a limit.
    pub fn decode(bytes: &[u8]) -> Result<(SnapshotId, Self), ManifestError> {
        let manifest = if bytes.starts_with(&FORMAT.magic) {
            let (common, v2) = codec::decode(FORMAT, bytes)?;
            Self { common, v2: Some(v2) }
        } else {
            Manifest::decode_unchecked(bytes)?.into()
        };
        let (id, canonical) = manifest.encode()?;
        if canonical != bytes {
            return Err(CodecError::NotCanonical { format: FORMAT.name }.into());
        }
        Ok((id, manifest))
    }

    /// Its format.
    #[must_use]
    pub const fn format(&self) -> StoreFormat {
        if self.v2.is_some() { StoreFormat::V2 } else { StoreFormat::V1 }
    }

    /// The tree, if it is a format 2 base.
    #[must_use]
    pub fn tree(&self) -> Option<&BaseTree> {
        self.v2.as_ref()?.tree.as_ref()
    }

    /// The entries of [`Manifest::packs`] that are packs.
    #[must_use]
    pub fn direct_packs(&self) -> &[PackRef] {
        &self.packs[..self.packs.len() - self.pages().len()]
    }

    /// The entries of [`Manifest::packs`] that are [pages](crate::PackPage), which list further packs.
    #[must_use]
    pub fn pages(&self) -> &[PackRef] {
        let pages = self.tree().map_or(0, |tree| tree.pages.len());
        &self.packs[self.packs.len().saturating_sub(pages)..]
    }

    /// The direct packs of a format 2 base as entries of its pack list.
    pub fn direct_entries(&self) -> impl Iterator<Item = ListedPack> + '_ {
        let uses = self.tree().into_iter().flat_map(|tree| &tree.direct);
        uses.zip(&self.packs).map(|(&PackUse { number, live_bytes, is_full }, &pack)| ListedPack {
            number,
            pack,
            live_bytes,
            is_full,
        })
    }

    /// The total size of the packs that its pages list.
    #[must_use]
    pub fn paged_bytes(&self) -> u64 {
        let pages = self.tree().into_iter().flat_map(|tree| &tree.pages);
        pages.fold(0, |sum, page| sum.saturating_add(page.bytes))
    }

    /// The total size of the files that it lists, directly or in pages.
    #[must_use]
    pub fn packs_bytes(&self) -> u64 {
        self.packs.iter().fold(self.paged_bytes(), |sum, pack| sum.saturating_add(pack.bytes))
    }
}

impl ManifestV2 {
    fn check(&self, common: &Manifest) -> Result<(), ManifestError> {
        let require = |holds, reason| if holds { Ok(()) } else { Err(ManifestError::Invalid { reason }) };
        let extensions = &self.extensions;
        require(extensions.is_sorted_by(|one, next| one.tag < next.tag), "its extensions are out of order")?;
        let bytes = extensions.iter().map(|extension| extension.bytes.len()).sum::<usize>();
        require(
            extensions.len() <= limits::EXTENSIONS_MAX && bytes <= limits::EXTENSIONS_BYTES_MAX,
            "its extensions are too large",
        )?;
        require(self.tree.is_some() == common.base().is_none(), "exactly a base must have a tree")?;
        let Some(tree) = &self.tree else {
            return require(
                common.packs.len() <= limits::DELTA_PACKS_MAX && self.chunks <= limits::DELTA_CHUNKS_MAX,
                "it is too large for a delta",
            );
        };
        require(common.indexes.is_empty(), "it has both a tree and a flat index")?;
        require(
            tree.direct.len() <= limits::DIRECT_PACKS_MAX && tree.pages.len() <= limits::PAGES_MAX,
            "its pack list is too long",
        )?;
        require(
            tree.direct.len() + tree.pages.len() == common.packs.len(),
            "its tree does not describe its packs",
        )?;
        let mut pages = common.packs[tree.direct.len()..].iter();
        require(pages.all(|page| page.bytes <= limits::PAGE_BYTES_MAX as u64), "a page is too large")?;
        let numbers = tree.pages.iter().map(|page| page.first);
        let numbers = numbers.chain(tree.direct.iter().map(|pack| pack.number)).chain([tree.next_number]);
        require(
            numbers.is_sorted_by(|one, next| one < next) && tree.next_number <= limits::PACK_NUMBER_MAX,
            "the numbers of its packs are out of order",
        )
    }
}
