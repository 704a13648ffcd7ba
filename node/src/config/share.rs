//! Limits on the resources that a node contributes to its cluster.

use std::num::NonZeroUsize;

use serde::{Deserialize, Serialize};
use sustain_gossip::Share;

use super::Bytes;

/// Minimum for `upload`. Transfers that share a lower rate would be treated as stalled.
const UPLOAD_MIN: u64 = 256 << 10;

/// The table `share`. Omitted keys mean no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct ShareConfig {
    /// The size of the store's packs beyond which the node accepts no snapshots from other nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage: Option<Bytes>,
    /// Total upload rate for snapshots, in bytes per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upload: Option<Bytes>,
    /// CPU cores for the node and its VMs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cores: Option<NonZeroUsize>,
}

impl ShareConfig {
    /// Whether no limit is set.
    #[must_use]
    pub fn is_unlimited(&self) -> bool {
        *self == Self::default()
    }

    /// Converts these limits for the cluster layer.
    #[must_use]
    pub fn given(&self) -> Share {
        Share {
            storage_bytes: self.storage.map(Bytes::get),
            upload_bytes_per_second: self.upload.map(Bytes::get),
        }
    }

    /// Validates the values.
    pub(super) fn check(&self) -> Result<(), String> {
        match self.upload {
            Some(upload) if upload.get() < UPLOAD_MIN => {
                let least = Bytes::new(UPLOAD_MIN);
                Err(format!("`share`: upload is {upload} per second; the minimum is {least}"))
            }
            _ => Ok(()),
        }
    }
}
