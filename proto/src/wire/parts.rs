//! Replication requests for bytes of a *part*: a complete pack or one of its fragments.

use serde::{Deserialize, Serialize};

use super::{WireError, at_most};
use crate::{GroupValue, NodeId, PackId, bounded, limits};

/// A half-open byte range of a part.
pub type ByteRange = (u64, u64);

/// A request for bytes of a part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ask {
    /// The pack.
    pub pack: PackId,
    /// The fragment index; `None` for the complete pack.
    pub fragment: Option<u8>,
    /// The missing ranges; the peer may send any one subrange. At most [`limits::MESSAGE_ASKED_RANGES_MAX`],
    /// ascending, each starting at a group boundary.
    #[serde(deserialize_with = "bounded::list::<_, _, { limits::MESSAGE_ASKED_RANGES_MAX }>")]
    pub missing: Vec<ByteRange>,
    /// The sender has found no other source for some time.
    pub is_stuck: bool,
    /// Whether to send the part's group list first, and for a fragment also its manifest.
    pub wants_list: bool,
}

impl Ask {
    pub(super) fn check(&self) -> Result<(), WireError> {
        check_ranges(&self.missing)
    }
}

/// An accepted [`Ask`]; the raw bytes follow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Granted {
    /// The range that follows, a subrange of one that was requested.
    pub range: ByteRange,
    /// The part's group chaining values, if requested; at most [`limits::PART_GROUPS_MAX`].
    #[serde(deserialize_with = "bounded::list::<_, _, { limits::PART_GROUPS_MAX }>")]
    pub groups: Vec<GroupValue>,
    /// The encoded fragment manifest, if it was requested and the part is a fragment.
    pub sheet: Option<Vec<u8>>,
}

impl Granted {
    pub(super) fn check(&self) -> Result<(), WireError> {
        let (groups, sheet) = (self.groups.len() as u64, self.sheet.as_ref().map_or(0, Vec::len) as u64);
        at_most("groups", groups, limits::PART_GROUPS_MAX as u64)?;
        at_most("bytes of a fragment manifest", sheet, limits::SHEET_BYTES_MAX as u64)?;
        check_ranges(&[self.range])
    }
}

/// The reason for denying an [`Ask`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Denial {
    /// The peer has none of the requested ranges.
    Lack {
        /// The ranges that it has, in the form of [`Ask::missing`].
        #[serde(deserialize_with = "bounded::list::<_, _, { limits::PART_GROUPS_MAX }>")]
        have: Vec<ByteRange>,
        /// Whether it is downloading more.
        is_coming: bool,
    },
    /// The peer has too many uploads in progress.
    Busy,
    /// Other nodes have the bytes, or soon will.
    Elsewhere {
        /// Those nodes, at most [`limits::MESSAGE_HINTS_MAX`].
        #[serde(deserialize_with = "bounded::list::<_, _, { limits::MESSAGE_HINTS_MAX }>")]
        nodes: Vec<NodeId>,
    },
}

impl Denial {
    pub(super) fn check(&self) -> Result<(), WireError> {
        match self {
            Self::Lack { have, .. } => {
                at_most("ranges", have.len() as u64, limits::PART_GROUPS_MAX as u64)?;
                check_order(have)
            }
            Self::Busy => Ok(()),
            Self::Elsewhere { nodes } => {
                at_most("nodes", nodes.len() as u64, limits::MESSAGE_HINTS_MAX as u64)
            }
        }
    }
}

fn check_ranges(ranges: &[ByteRange]) -> Result<(), WireError> {
    at_most("ranges", ranges.len() as u64, limits::MESSAGE_ASKED_RANGES_MAX as u64)?;
    check_order(ranges)
}

/// Checks that the ranges are non-empty, group-aligned, ascending and not adjacent.
fn check_order(ranges: &[ByteRange]) -> Result<(), WireError> {
    let mut end = 0;
    for (position, range) in ranges.iter().enumerate() {
        at_most("bytes of offset", range.1, limits::PACK_BYTES_MAX)?;
        at_most("bytes before a group", range.0 % limits::GROUP_BYTES, 0)?;
        at_most("bytes before the range that they end", end + u64::from(position > 0), range.0)?;
        at_most("bytes before the end of a range", range.0 + 1, range.1)?;
        end = range.1;
    }
    Ok(())
}
