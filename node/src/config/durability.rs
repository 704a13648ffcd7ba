//! Durability modes, which determine whether a service's output waits for replication.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Duration, ServiceConfig, ServiceSettings};

/// Whether a service's output waits until the state that produced it is replicated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum DurabilityMode {
    /// Output leaves at once. A failure loses the work since the last replicated snapshot.
    #[default]
    Async,
    /// Output waits until a majority of the voters has stored the state that produced it.
    Sync,
}

impl DurabilityMode {
    /// The name in the configuration.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Async => "async",
            Self::Sync => "sync",
        }
    }

    /// The value to store. The default is left out, so that a release without the key can read the settings.
    #[must_use]
    pub fn key(self) -> Option<Self> {
        (self != Self::default()).then_some(self)
    }

    /// The interval that commands write unless they are given one. In synchronous mode the log protects the time
    /// between snapshots, so the interval only bounds the log's length.
    #[must_use]
    pub const fn default_interval(self) -> Duration {
        match self {
            Self::Async => ServiceConfig::default_interval(),
            Self::Sync => Duration::from_millis(5_000),
        }
    }
}

impl FromStr for DurabilityMode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let known = [Self::Sync, Self::Async].into_iter().find(|mode| mode.as_str() == text);
        known.ok_or_else(|| "expected sync or async".to_owned())
    }
}

impl fmt::Display for DurabilityMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl ServiceSettings {
    /// The setting that rules out synchronous mode, if any, and why.
    #[must_use]
    pub fn sync_obstacle(&self) -> Option<&'static str> {
        let obstacles = [
            (
                self.command.is_some(),
                "the command driver cannot take a checkpoint before each reply, which needs a VM",
            ),
            (
                !self.kind.changes(),
                "a service of type 0 has no writes to protect, and runs as several copies",
            ),
            (
                self.merge.is_some(),
                "a merge helper reconciles branches, which synchronous mode never creates",
            ),
            (
                self.options.minority_takeover == Some(true),
                "minority-takeover lets a minority continue, which may lack acknowledged writes",
            ),
            (
                self.hardware.cold_boot,
                "cold-boot discards the guest's memory, which may hold acknowledged writes",
            ),
        ];
        obstacles.into_iter().find_map(|(applies, why)| applies.then_some(why))
    }
}
