//! The event payload that describes how a guest was adjusted after a restore.

use serde::{Deserialize, Serialize};
use sustain_vmdriver::{WakeReport, WakeStep};

/// The adjustments made to a restored guest: clock, network and entropy.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Woken {
    /// The offset of the guest's clock from the host's before it was set, in milliseconds; negative if it was behind.
    pub clock_before_ms: Option<f64>,
    /// The offset afterwards.
    pub clock_after_ms: Option<f64>,
    /// The guest's host name.
    pub host_name: Option<String>,
    /// The steps that were not completed, each with its reason.
    pub undone: Vec<String>,
}

/// The name of the clock step in [`Woken::undone`].
const CLOCK: &str = "setting the clock";

impl Woken {
    /// Whether the guest's clock was set.
    #[must_use]
    pub fn is_clock_set(&self) -> bool {
        self.clock_after_ms.is_some() && !self.undone.iter().any(|what| what.starts_with(CLOCK))
    }
}

impl From<WakeReport> for Woken {
    fn from(report: WakeReport) -> Self {
        let WakeReport { network, entropy, clock, host_name, .. } = report;
        let steps = [
            ("announcing the network card", network),
            ("reseeding the random number generator", entropy),
            (CLOCK, clock),
            ("reading the host name", host_name),
        ];
        let undone = steps.into_iter().filter_map(|(what, step)| match step {
            WakeStep::Done { .. } => None,
            WakeStep::NoAgent => Some(format!("{what}: the guest has no agent")),
            WakeStep::Failed { reason } => Some(format!("{what}: {reason}")),
        });
        Self {
            undone: undone.collect(),
            clock_before_ms: report.clock_before_ms,
            clock_after_ms: report.clock_after_ms,
            host_name: report.host_name_found,
        }
    }
}
