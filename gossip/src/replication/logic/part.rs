//! Logic: parts, the units of replication: a complete pack or one of its fragments.

use serde::{Deserialize, Serialize};
use sustain_proto::limits::PACK_BYTES_MAX;
use sustain_proto::{Cut, PackId};

use crate::placement::holdings::Fragment;

/// A pack as listed in a catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pack {
    /// Its id.
    pub id: PackId,
    /// Its size.
    pub bytes: u64,
    /// Its erasure code; `None` if every node holds a complete copy.
    pub cut: Option<Cut>,
    /// The BLAKE3 hash of its encoded fragment manifest; present exactly if `cut` is.
    pub sheet: Option<[u8; 32]>,
    /// The number of the first entry that listed it. It stays the same when that entry is removed.
    pub added: u64,
}

/// Selects a complete pack or one of its fragments.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Which {
    /// The complete pack.
    Whole,
    /// The fragment with this index.
    Fragment(Fragment),
}

/// The unit that is stored, requested and sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Part {
    /// The pack.
    pub pack: PackId,
    /// The complete pack or a fragment.
    pub which: Which,
}

impl Pack {
    /// Whether the fields are valid and consistent.
    #[must_use]
    pub fn is_possible(&self) -> bool {
        self.bytes <= PACK_BYTES_MAX
            && self.cut.is_none_or(|cut| cut.check().is_ok())
            && self.cut.is_some() == self.sheet.is_some()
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
