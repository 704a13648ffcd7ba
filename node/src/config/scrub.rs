//! Background verification of the store.

use serde::{Deserialize, Serialize};

use super::{Bytes, Duration};

/// The table `scrub`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct ScrubConfig {
    /// Whether to check packs against their IDs in the background.
    pub enabled: bool,
    /// The interval at which each pack is checked.
    pub every: Duration,
    /// Maximum read rate in bytes per second.
    pub rate: Bytes,
}

impl Default for ScrubConfig {
    /// Weekly, at a rate with negligible disk load: one TiB takes a day and a half. Both values are estimates.
    fn default() -> Self {
        Self { enabled: true, every: Duration::from_millis(7 * 86_400_000), rate: Bytes::new(8 << 20) }
    }
}
