//! The configuration of a service: its workload, driver and durability settings.

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use sustain_failover::{ElectionRule, NewestFirst, StaticPriority};
use sustain_proto::ServiceName;
use sustain_store::RebasePolicy;
use sustain_vmdriver::Accel;

use super::{Bytes, Duration, ProbeConfig, ServiceType};
use crate::limits;

/// The node losses that a durable snapshot survives unless the service says otherwise.
pub(crate) const TOLERANCE_DEFAULT: u32 = 1;

/// An entry of `services`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct ServiceConfig {
    /// Its name.
    pub name: ServiceName,
    /// Name of the node that first starts it.
    pub first_server: String,
    /// Its behaviour during a partition.
    #[serde(default, rename = "type")]
    pub kind: ServiceType,
    /// File with the service's own secret, mode 0600. By default its key is derived from the cluster secret. A node
    /// without the file only stores encrypted data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_file: Option<PathBuf>,
    /// Time between snapshots.
    #[serde(default = "ServiceConfig::default_interval")]
    pub interval: Duration,
    /// Number of node losses that a durable snapshot survives, besides the primary.
    #[serde(default = "ServiceConfig::default_tolerance")]
    pub tolerance: u32,
    /// Number of snapshots after which the newest becomes the base of a new generation.
    #[serde(default = "ServiceConfig::default_rebase_after")]
    pub rebase_after: u32,
    /// Also rebase when the deltas exceed this percentage of the base's size.
    #[serde(default = "ServiceConfig::default_rebase_delta_percent")]
    pub rebase_delta_percent: u32,
    /// Also rebase when a generation's unused data exceeds this percentage of its live data.
    #[serde(default = "ServiceConfig::default_rebase_dead_percent")]
    pub rebase_dead_percent: u32,
    /// A rebase retains this many of the newest snapshots.
    #[serde(default)]
    pub keep_last: u32,
    /// A rebase retains the newest snapshot of each of this many hours.
    #[serde(default)]
    pub keep_hourly: u32,
    /// A rebase retains the newest snapshot of each of this many days.
    #[serde(default)]
    pub keep_daily: u32,
    /// How long a client's connection is held while there is no primary.
    #[serde(default = "ServiceConfig::default_hold")]
    pub hold: Duration,
    /// The interval at which each standby tests a restore of the newest durable snapshot. Disabled by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drill_every: Option<Duration>,
    /// The rule that selects the next primary. Must be the same on every node.
    #[serde(default, skip_serializing_if = "Election::is_default")]
    pub election: Election,
    /// How long to wait for a branch that no reachable node can rebuild before abandoning it (Δf in the paper).
    /// By default only `snapctl declare-lost` abandons one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_after: Option<Duration>,
    /// The driver that runs it.
    #[serde(default)]
    pub driver: DriverKind,
    /// The ports through which clients reach it. The first is its main port.
    #[serde(default)]
    pub forwards: Vec<ForwardConfig>,
    /// The virtual machine, for the driver `qemu`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<VmConfig>,
    /// The programs, for the driver `command`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<CommandConfig>,
    /// The merge helper. Without one, the losing branch stays in the stores unmerged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub merge: Option<MergeConfig>,
    /// A program, with its leading arguments, that is notified of where the service runs. See
    /// `docs/guide/clients.md`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hook: Vec<String>,
    /// The health check. Without one, the service counts as healthy while its VM runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe: Option<ProbeConfig>,
}

/// Returns a service in which every key has its default. It still needs a VM or programs to run.
#[must_use]
pub fn default_service(name: ServiceName, first_server: String) -> ServiceConfig {
    ServiceConfig {
        name,
        first_server,
        kind: ServiceType::default(),
        secret_file: None,
        interval: ServiceConfig::default_interval(),
        tolerance: ServiceConfig::default_tolerance(),
        rebase_after: ServiceConfig::default_rebase_after(),
        rebase_delta_percent: ServiceConfig::default_rebase_delta_percent(),
        rebase_dead_percent: ServiceConfig::default_rebase_dead_percent(),
        keep_last: 0,
        keep_hourly: 0,
        keep_daily: 0,
        hold: ServiceConfig::default_hold(),
        drill_every: None,
        election: Election::default(),
        lost_after: ServiceConfig::default_lost_after(),
        driver: DriverKind::default(),
        forwards: Vec::new(),
        vm: None,
        command: None,
        merge: None,
        hook: Vec::new(),
        probe: None,
    }
}

/// The helper that merges two branches after a partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct MergeConfig {
    /// The program, in the VM or next to the service. See `docs/guide/merging.md`.
    pub helper: String,
    /// How long it may take to export one branch's changes, and to import them.
    #[serde(default = "MergeConfig::default_timeout")]
    pub timeout: Duration,
}

/// The rule that selects the next primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Election {
    /// The reachable node with the highest priority.
    #[default]
    Priority,
    /// The node that already has the newest snapshot. Priority breaks ties.
    Newest,
}

impl Election {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The implementation of this rule.
    pub(crate) fn rule(self) -> Box<dyn ElectionRule> {
        match self {
            Self::Priority => Box::new(StaticPriority),
            Self::Newest => Box::new(NewestFirst),
        }
    }
}

/// The driver that runs a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DriverKind {
    /// A virtual machine in QEMU.
    #[default]
    Qemu,
    /// User-supplied programs.
    Command,
}

impl DriverKind {
    /// The name in the configuration.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Qemu => "qemu",
            Self::Command => "command",
        }
    }
}

/// A port of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct ForwardConfig {
    /// The TCP address on which this node accepts clients. It differs between nodes.
    pub listen: SocketAddr,
    /// The TCP port inside the guest: the same on every node.
    pub guest_port: NonZeroU16,
    /// Text to send to clients while a service of type 2 must refuse them. Without it, the port is closed during that
    /// time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
}

/// The virtual machine of a service. It must be the same on every node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct VmConfig {
    /// Guest memory.
    pub memory: Bytes,
    /// Number of virtual CPUs.
    #[serde(default = "VmConfig::default_cpus")]
    pub cpus: u32,
    /// The guest's kernel; without one it boots from its disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel: Option<PathBuf>,
    /// The guest's initial RAM file system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initramfs: Option<PathBuf>,
    /// The guest's kernel command line, replacing the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel_args: Option<String>,
    /// The initial disk image, raw or qcow2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<PathBuf>,
    /// KVM or emulation. `auto` uses KVM if it works.
    #[serde(default)]
    pub accel: Accel,
    /// Whether the guest may open outbound connections.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub outbound: bool,
}

/// The programs that run a service. They must behave the same on every node. See `docs/reference/command-driver.md`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct CommandConfig {
    /// Directory with one program per verb.
    pub folder: PathBuf,
    /// How long `snapshot` may take.
    #[serde(default = "CommandConfig::default_snapshot_timeout")]
    pub snapshot_timeout: Duration,
    /// How long `restore` may take, and how long a started service may take to be `alive`.
    #[serde(default = "CommandConfig::default_start_timeout")]
    pub start_timeout: Duration,
}

impl ServiceConfig {
    /// One second: it bounds the work that a failure loses, and most hosts can sustain it.
    #[must_use]
    pub const fn default_interval() -> Duration {
        Duration::from_millis(1_000)
    }

    /// Long enough for a takeover, which takes a few seconds. Most clients wait that long.
    #[must_use]
    pub const fn default_hold() -> Duration {
        Duration::from_millis(limits::CLIENT_HOLD.as_millis() as u64)
    }

    /// Never: a machine that is away may hold the only copy of a branch.
    #[must_use]
    pub const fn default_lost_after() -> Option<Duration> {
        None
    }

    /// One loss besides the primary.
    #[must_use]
    pub const fn default_tolerance() -> u32 {
        TOLERANCE_DEFAULT
    }

    /// The store's default.
    #[must_use]
    pub const fn default_rebase_after() -> u32 {
        sustain_store::limits::REBASE_DELTAS
    }

    /// The store's default.
    #[must_use]
    pub const fn default_rebase_delta_percent() -> u32 {
        sustain_store::limits::REBASE_DELTA_PERCENT
    }

    /// The store's default.
    #[must_use]
    pub const fn default_rebase_dead_percent() -> u32 {
        sustain_store::limits::REBASE_DEAD_PERCENT
    }

    /// The conditions that trigger a rebase.
    #[must_use]
    pub const fn policy(&self) -> RebasePolicy {
        RebasePolicy {
            deltas: self.rebase_after,
            delta_percent: self.rebase_delta_percent,
            dead_percent: self.rebase_dead_percent,
        }
    }

    /// The minimum cluster size for durability: the primary, plus one more node than the tolerated losses.
    #[must_use]
    pub const fn nodes_needed(&self) -> u32 {
        self.tolerance.saturating_add(2)
    }
}

impl VmConfig {
    const fn default_cpus() -> u32 {
        1
    }
}

impl MergeConfig {
    /// Ten minutes.
    #[must_use]
    pub const fn default_timeout() -> Duration {
        Duration::from_millis(600_000)
    }
}

impl CommandConfig {
    /// Ten seconds. The service may be paused for this long.
    #[must_use]
    pub const fn default_snapshot_timeout() -> Duration {
        Duration::from_millis(10_000)
    }

    /// One minute.
    #[must_use]
    pub const fn default_start_timeout() -> Duration {
        Duration::from_millis(60_000)
    }
}
