//! Logic: replication settings.

use sustain_proto::limits::GROUP_BYTES;

use crate::limits;

/// Concurrent uploads of a node with an upload limit. Each is sized so that together they take one second.
const LIMITED_UPLOADS_MAX: u64 = 4;

/// The replication settings of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicatorConfig {
    /// Maximum neighbours per node (d); must be equal on all nodes.
    pub degree: usize,
    /// The number of node losses that each neighbourhood and each durable snapshot must survive (f).
    pub tolerance: usize,
    /// How long a dead member stays in the overlay, so that a restart or a short partition moves no data.
    pub hold_off_ms: u64,
    /// Maximum bytes of parts that this node stores. The node reports when this keeps it from holding its share.
    pub storage_bytes_max: u64,
    /// The upload limit, if any. A limited node takes less new data from the primary and uploads in small ranges, so
    /// that no peer waits long for data that only this node has.
    pub upload_bytes_per_second: Option<u64>,
    /// Whether this node, as a primary, uploads each byte once and then redirects requests to other nodes.
    pub gives_once: bool,
    /// The interval between anti-entropy rounds, each with a random peer.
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
    /// The maximum size of one upload, and of one download of data that only the primary has.
    pub(super) fn transfer_bytes_max(&self) -> u64 {
        self.upload_bytes_per_second.map_or(limits::ASK_BYTES_MAX, |rate| {
            (rate / LIMITED_UPLOADS_MAX)
                .next_multiple_of(GROUP_BYTES)
                .clamp(GROUP_BYTES, limits::ASK_BYTES_MAX)
        })
    }

    /// The maximum number of concurrent uploads.
    pub(super) fn uploads_max(&self) -> usize {
        if self.upload_bytes_per_second.is_some() { LIMITED_UPLOADS_MAX as usize } else { limits::SERVED_MAX }
    }

    /// The time needed to upload `bytes`.
    pub(super) fn upload_ms(&self, bytes: u64) -> u64 {
        self.upload_bytes_per_second.map_or(0, |rate| bytes.saturating_mul(1_000) / rate.max(1))
    }
}
