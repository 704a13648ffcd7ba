//! Durability modes, which determine whether a service's output waits for replication.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Duration, ServiceConfig};

/// Whether a service's output waits until the state that produced it is replicated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DurabilityMode {
    /// Output leaves at once. A failure loses the work since the last replicated snapshot.
    #[default]
    Async,
    /// Output waits until a majority of the voters has stored the state that produced it.
    Sync,
    /// Output waits until a majority of the voters has stored what the guest had synced to its disk. A failover boots
    /// the guest.
    Disk,
}

impl DurabilityMode {
    /// The name in the configuration.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Async => "async",
            Self::Sync => "sync",
            Self::Disk => "disk",
        }
    }

    /// Whether the service has a checkpoint log. It then has one branch, and needs a majority of its voters.
    pub(crate) const fn has_log(self) -> bool {
        match self {
            Self::Async => false,
            Self::Sync | Self::Disk => true,
        }
    }

    /// Whether output waits for the commit of a checkpoint.
    pub(crate) const fn holds_output(self) -> bool {
        match self {
            Self::Async => false,
            Self::Sync | Self::Disk => true,
        }
    }

    /// Whether the guest's memory is replicated, so that a failover resumes the guest instead of booting it.
    pub(crate) const fn saves_memory(self) -> bool {
        match self {
            Self::Async | Self::Sync => true,
            Self::Disk => false,
        }
    }

    /// Whether checkpoints contain the guest's memory, which may then be the only place of an acknowledged write.
    pub(crate) const fn logs_memory(self) -> bool {
        self.has_log() && self.saves_memory()
    }

    /// The interval that commands write unless they are given one. In synchronous mode the log protects the time
    /// between snapshots, so the interval only bounds the log's length.
    #[must_use]
    pub const fn default_interval(self) -> Duration {
        match self {
            Self::Async => ServiceConfig::default_interval(),
            Self::Sync | Self::Disk => Duration::from_millis(5_000),
        }
    }
}

impl FromStr for DurabilityMode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let known = [Self::Sync, Self::Disk, Self::Async].into_iter().find(|mode| mode.as_str() == text);
        known.ok_or_else(|| "expected sync, disk or async".to_owned())
    }
}

impl fmt::Display for DurabilityMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
