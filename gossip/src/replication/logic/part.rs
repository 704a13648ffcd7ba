//! Logic: parts, the units of replication: a complete pack or one of its fragments.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use sustain_mesh::placement::code::Code;
use sustain_mesh::placement::holdings::Fragment;
use sustain_proto::limits::PACK_BYTES_MAX;
use sustain_proto::{Cut, PackId, PackRef};

use crate::limits;

/// Starts the `sheet` of a list. The k and m of its strictest code follow, or two zeros, and at byte 8 the total size
/// of its packs (u64).
const LIST_TAG: [u8; 4] = *b"list";

/// A pack as listed in a catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pack {
    /// Its id.
    pub id: PackId,
    /// Its size.
    pub bytes: u64,
    /// Its erasure code; `None` if every node holds a complete copy.
    pub cut: Option<Cut>,
    /// The BLAKE3 hash of its encoded fragment manifest, if it has a `cut`. Without one, this marks a list of further
    /// packs, and summarizes them.
    pub sheet: Option<[u8; 32]>,
    /// The number of the first entry that listed it. It stays the same when that entry is removed.
    pub added: u64,
}

/// Selects a complete pack or one of its fragments.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Which {
    /// The complete pack.
    Whole,
    /// The fragment with this index.
    Fragment(Fragment),
}

/// The unit that is stored, requested and sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Part {
    /// The pack.
    pub pack: PackId,
    /// The complete pack or a fragment.
    pub which: Which,
}

/// All parts of a pack.
pub(super) fn parts_of(pack: PackId) -> RangeInclusive<Part> {
    Part { pack, which: Which::Whole }..=Part { pack, which: Which::Fragment(Fragment::MAX) }
}

impl Pack {
    /// Describes a pack of which every node holds a complete copy.
    pub(crate) fn uncut(PackRef { id, bytes }: PackRef) -> Self {
        Self { id, bytes, cut: None, sheet: None, added: 0 }
    }

    /// Describes a list of `packs`. Every node holds it completely.
    pub(crate) fn list(id: PackId, bytes: u64, packs: &[Self]) -> Self {
        let cut = packs.iter().filter_map(|pack| pack.cut).max_by_key(|cut| cut.needed);
        let mut summary = [0; 32];
        summary[..4].copy_from_slice(&LIST_TAG);
        (summary[4], summary[5]) = cut.map_or((0, 0), |cut| (cut.needed, cut.total));
        summary[8..16].copy_from_slice(&packs.iter().map(|pack| pack.bytes).sum::<u64>().to_le_bytes());
        Self { id, bytes, cut: None, sheet: Some(summary), added: 0 }
    }

    fn summary(&self) -> Option<&[u8; 32]> {
        self.sheet.as_ref().filter(|sheet| self.cut.is_none() && sheet.starts_with(&LIST_TAG))
    }

    /// Whether it is a list of further packs.
    pub(crate) fn is_list(&self) -> bool {
        self.summary().is_some()
    }

    /// Its erasure code; for a list, that of its pack that needs the most fragments.
    pub(crate) fn code(&self) -> Option<Code> {
        let listed =
            || self.summary().map(|summary| (summary[4], summary[5])).filter(|(needed, _)| *needed > 0);
        let (needed, total) = self.cut.map(|cut| (cut.needed, cut.total)).or_else(listed)?;
        Some(Code { needed: needed.into(), total: total.into() })
    }

    /// For a list, the size of its packs, or about that of one fragment of each. Otherwise 0.
    pub(crate) fn content_bytes(&self, is_whole: bool) -> u64 {
        let bytes = self.summary().and_then(|summary| summary[8..].first_chunk());
        let needed = self.code().filter(|_| !is_whole).map_or(1, |code| code.needed as u64);
        bytes.map_or(0, |bytes| u64::from_le_bytes(*bytes)) / needed.max(1)
    }

    /// Whether the fields are valid and consistent.
    #[must_use]
    pub fn is_possible(&self) -> bool {
        self.bytes <= PACK_BYTES_MAX
            && self.cut.is_none_or(|cut| cut.check().is_ok())
            && (self.cut.is_some() == self.sheet.is_some() || self.is_list())
            && self.code().is_none_or(|code| 2 <= code.needed && code.needed <= code.total)
            && self.content_bytes(true) <= PACK_BYTES_MAX * limits::LIST_PACKS_MAX as u64
    }

    /// The part that is the complete pack.
    #[must_use]
    pub fn whole(&self) -> Part {
        Part { pack: self.id, which: Which::Whole }
    }

    /// The part that a node with this fragment index holds: the complete pack if it is not erasure-coded.
    #[must_use]
    pub fn share(&self, index: Fragment) -> Part {
        let which = if self.cut.is_some() { Which::Fragment(index) } else { Which::Whole };
        Part { pack: self.id, which }
    }

    /// The part that a report with these fields acknowledges; `None` if it needs a fragment index and has none.
    #[must_use]
    pub fn held(&self, is_whole: bool, index: Option<Fragment>) -> Option<Part> {
        if is_whole || self.cut.is_none() { Some(self.whole()) } else { index.map(|index| self.share(index)) }
    }

    /// The size of a part of this pack.
    #[must_use]
    pub fn part_bytes(&self, which: Which) -> u64 {
        match (which, self.cut) {
            (Which::Fragment(_), Some(cut)) => cut.fragment_bytes(self.bytes),
            _ => self.bytes,
        }
    }

    /// The fragments needed to rebuild the pack (k); 1 if it is not erasure-coded.
    #[must_use]
    pub fn needed(&self) -> usize {
        self.cut.map_or(1, |cut| usize::from(cut.needed))
    }
}
