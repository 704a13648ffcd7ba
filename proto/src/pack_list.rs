//! The pack list of a format 2 base. The manifest holds the newest entries and names pages that hold the others.
//!
//! Pages are not encrypted, so that nodes without the key can replicate a base. They are stored and sent like packs.

use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError, Format};
use crate::{PackRef, bounded, limits};

const FORMAT: Format =
    Format { name: "pack list page", magic: *b"SUSl", version: 1, bytes_max: limits::PAGE_BYTES_MAX };

/// An entry of a base's pack list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedPack {
    /// The number by which the base's tree names the pack. Later bases keep it, and give new packs greater ones.
    pub number: u64,
    /// The pack.
    pub pack: PackRef,
    /// The sum of the weights of the tree's entries that name the pack.
    pub live_bytes: u64,
    /// Whether the pack was closed because it could take no more, so that merging it would gain nothing.
    pub is_full: bool,
}

impl ListedPack {
    /// The live part of the pack in thousandths, at most 1,000.
    #[must_use]
    pub fn live_share(&self) -> u16 {
        (self.live_bytes.saturating_mul(1_000) / self.pack.bytes.max(1)).min(1_000) as u16
    }
}

/// Consecutive entries of a base's pack list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackPage {
    /// At least one entry, by ascending number.
    #[serde(deserialize_with = "bounded::list::<_, _, { limits::PAGE_PACKS_MAX }>")]
    pub packs: Vec<ListedPack>,
}

/// What a manifest records about a page, so that most work need not read the page.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageSummary {
    /// The number of its first entry.
    pub first: u64,
    /// The number of entries.
    pub packs: u32,
    /// The total size of their packs.
    pub bytes: u64,
    /// The lowest [`ListedPack::live_share`].
    pub live_share_min: u16,
}

impl PackPage {
    /// Whether a file that starts with these bytes is a page rather than a pack.
    #[must_use]
    pub fn is_page(start: &[u8]) -> bool {
        start.starts_with(&FORMAT.magic)
    }

    /// Encodes the page, and returns the id and size of its file.
    ///
    /// # Errors
    /// If it is empty, too long or out of order, or a pack is too large.
    pub fn encode(&self) -> Result<(PackRef, Vec<u8>), CodecError> {
        self.check()?;
        let bytes = codec::encode(FORMAT, self)?;
        Ok((PackRef { id: crate::PackId::of(&bytes), bytes: bytes.len() as u64 }, bytes))
    }

    /// Decodes a page. The caller has compared the bytes with their id.
    ///
    /// # Errors
    /// If the input is not a valid page.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let page: Self = codec::decode(FORMAT, bytes)?;
        page.check()?;
        Ok(page)
    }

    /// The summary that a manifest records.
    #[must_use]
    pub fn summary(&self) -> PageSummary {
        PageSummary {
            first: self.packs.first().map_or(0, |listed| listed.number),
            packs: u32::try_from(self.packs.len()).unwrap_or(u32::MAX),
            bytes: self.packs.iter().fold(0, |sum, listed| sum.saturating_add(listed.pack.bytes)),
            live_share_min: self.packs.iter().map(ListedPack::live_share).min().unwrap_or(0),
        }
    }

    fn check(&self) -> Result<(), CodecError> {
        let too_many = |what, max| Err(CodecError::TooMany { format: FORMAT.name, what, max });
        if self.packs.len() > limits::PAGE_PACKS_MAX {
            return too_many("packs", limits::PAGE_PACKS_MAX);
        }
        if self.packs.iter().any(|listed| listed.pack.bytes > limits::PACK_BYTES_MAX) {
            return too_many("bytes in a pack", limits::PACK_BYTES_MAX as usize);
        }
        if self.packs.is_empty() || !self.packs.is_sorted_by(|one, next| one.number < next.number) {
            return Err(CodecError::NotCanonical { format: FORMAT.name });
        }
        Ok(())
    }
}
