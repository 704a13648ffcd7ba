//! The number of neighbours, and the delay before a failed one is replaced.

use serde::{Deserialize, Serialize};
use sustain_gossip::Tuning;

use super::Duration;

/// Maximum number of neighbours. More would slow down computing the overlay without making fragments smaller.
const NEIGHBOURS_MAX: usize = 64;

/// The table `overlay`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct OverlayConfig {
    /// Maximum neighbours per node (d). Must be the same on every node, since each computes the overlay itself.
    pub neighbours: usize,
    /// How long a failed node keeps its place in the overlay before other nodes take over its data.
    pub hold_off: Duration,
}

impl Default for OverlayConfig {
    fn default() -> Self {
        let Tuning { neighbours, hold_off_ms, .. } = Tuning::default();
        Self { neighbours, hold_off: Duration::from_millis(hold_off_ms) }
    }
}

impl OverlayConfig {
    /// Converts these settings for the cluster layer.
    #[must_use]
    pub fn tuning(&self) -> Tuning {
        let mut tuning = Tuning::default();
        (tuning.neighbours, tuning.hold_off_ms) = (self.neighbours, self.hold_off.as_millis());
        tuning
    }

    /// Validates the values.
    pub(super) fn check(&self) -> Result<(), String> {
        if (2..=NEIGHBOURS_MAX).contains(&self.neighbours) {
            return Ok(());
        }
        Err(format!("`overlay`: neighbours is {}, it must be 2 to {NEIGHBOURS_MAX}", self.neighbours))
    }
}
