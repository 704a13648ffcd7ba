//! What nodes tell each other about a service's power state, cold boots and rollbacks (wire version 5).

use serde::{Deserialize, Serialize};

use crate::{Held, Term, bounded};

/// Whether a service runs, or which operator's command is in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PowerState {
    /// It is powered on.
    Running,
    /// It is powered off, and stays so until it is started.
    Stopped,
    /// It is being shut down.
    Stopping,
    /// It is being started.
    Starting,
    /// It is being shut down and started again.
    Restarting,
    /// It is being returned to an earlier snapshot.
    RollingBack,
}

impl PowerState {
    /// The state in words.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Stopped => "stopped",
            Self::Stopping => "stopping",
            Self::Starting => "starting",
            Self::Restarting => "restarting",
            Self::RollingBack => "rolling back",
        }
    }
}

/// The parts of a VM that change only when it boots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hardware {
    /// Bytes of memory.
    pub memory_bytes: u64,
    /// The number of virtual CPUs.
    pub cpus: u32,
    /// The CPU model.
    pub cpu: String,
    /// QEMU's machine type.
    pub machine: String,
    /// The size of the disk, if that is known.
    pub disk_bytes: Option<u64>,
    /// Whether it runs under KVM, unless that is left to the host.
    pub uses_kvm: Option<bool>,
}

/// The state that a rollback left, which every node pins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedPin {
    /// The snapshot.
    pub snapshot: Held,
    /// The pin was removed on some node, so all nodes remove it.
    pub is_released: bool,
    /// The sender has the snapshot and has pinned it.
    pub is_held: bool,
}

/// A restart in progress. If the primary is lost, its successor completes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingRestart {
    /// The term in which it began.
    pub term: Term,
    /// The id of the operator's command.
    pub id: u64,
    /// Whether it cuts the power.
    pub force: bool,
}

/// A node's part in a service's lifecycle.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lifecycle {
    /// The sender is the primary and has completed its takeover.
    pub is_primary: bool,
    /// The primary's state, as far as the sender knows.
    pub power: Option<PowerState>,
    /// The hardware of the primary's VM.
    pub hardware: Option<Hardware>,
    /// The restart that the sender has begun and not completed.
    pub restart: Option<PendingRestart>,
    /// The id of the last command that failed on the sender, and the reason.
    pub failed: Option<(u64, String)>,
    /// The sender has tried to resume this snapshot, and failed.
    pub cannot_resume: Option<Held>,
    /// The sender will not try to resume any snapshot.
    pub cannot_run: bool,
    /// The pins of the latest rollbacks.
    #[serde(deserialize_with = "bounded::list::<_, _, { Lifecycle::PINS_MAX }>")]
    pub pins: Vec<SharedPin>,
    /// Authenticates `pins` under the service's key.
    pub pins_proof: [u8; 32],
    /// The sender's settings make the service synchronous.
    pub is_sync: bool,
}

impl Lifecycle {
    /// The number of rollbacks whose pins are shared. Older pins remain on the nodes that have them.
    pub const PINS_MAX: usize = 16;
}
