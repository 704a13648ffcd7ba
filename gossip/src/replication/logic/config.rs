//! Logic: a keeper's settings.

use sustain_proto::limits::GROUP_BYTES;

use crate::limits;

/// With a limit on what it sends a node gives so many nodes something at once, and no more to each than they all take
/// in a second.
const LIMITED_SERVED_MAX: u64 = 4;

/// What a node is set to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicatorConfig {
    /// Neighbours at most (d); the same on all nodes.
    pub degree: usize,
    /// Losses that each neighbourhood, and each durable snapshot, is to survive (f).
    pub tolerance: usize,
    /// How long a dead member counts as a neighbour, so that a restart or a short partition moves nothing.
    pub hold_off_ms: u64,
    /// Most bytes of parts that this node stores; it says so where that makes it hold less than its share.
    pub storage_bytes_max: u64,
    /// Most bytes that this node sends in a second; none is no limit. It takes less of what is new from its server
    /// then, and gives others little at a time, so that nobody waits for what only it could give.
    pub upload_bytes_per_second: Option<u64>,
    /// Whether this node, as a server, gives each byte once and names others then.
    pub gives_once: bool,
    /// How long it is between two comparisons of what is known, each with another neighbour.
    pub compare_ms: u64,
}

impl Default for ReplicatorConfig {
    fn default() -> Self {
        Self {
            degree: limits::NEIGHBOURS_DEFAULT,
            tolerance: 1,
            hold_off_ms: 60_000,
            storage_bytes_max: u64::MAX,
            upload_bytes_per_second: None,
            gives_once: true,
            compare_ms: 2_000,
        }
    }
}

impl ReplicatorConfig {
    /// Most bytes that are given at a time, and taken of what nobody else has.
    pub(super) fn turn_bytes(&self) -> u64 {
        self.upload_bytes_per_second.map_or(limits::ASK_BYTES_MAX, |rate| {
            (rate / LIMITED_SERVED_MAX)
                .next_multiple_of(GROUP_BYTES)
                .clamp(GROUP_BYTES, limits::ASK_BYTES_MAX)
        })
    }

    /// How many are given something at a time.
    pub(super) fn served_max(&self) -> usize {
        if self.upload_bytes_per_second.is_some() { LIMITED_SERVED_MAX as usize } else { limits::SERVED_MAX }
    }

    /// How long it takes to send so many bytes.
    pub(super) fn upload_ms(&self, bytes: u64) -> u64 {
        self.upload_bytes_per_second.map_or(0, |rate| bytes.saturating_mul(1_000) / rate.max(1))
    }
}
