//! Logic: a node's identity in SWIM. A node takes a new incarnation when it restarts or was declared down.

use sustain_proto::NodeId;

use serde::{Deserialize, Serialize};

/// Maximum increase of an incarnation number in one step. Each increment is a restart or a false alarm, so a larger
/// step can only be an attempt to exhaust the victim's numbers.
const SKIPPED_MAX: u64 = 1 << 20;

/// One incarnation of a node. The higher number wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Incarnation {
    /// The node.
    pub node: NodeId,
    /// The incarnation number.
    pub number: u64,
}

impl Incarnation {
    /// Whether this number may follow the known one.
    pub(crate) fn is_plausible(&self, known: u64) -> bool {
        self.number <= known.saturating_add(SKIPPED_MAX)
    }
}

impl foca::Identity for Incarnation {
    type Addr = NodeId;

    fn renew(&self) -> Option<Self> {
        Some(Self { node: self.node, number: self.number.checked_add(1)? })
    }

    fn addr(&self) -> NodeId {
        self.node
    }

    fn win_addr_conflict(&self, other: &Self) -> bool {
        self.number > other.number
    }
}
