//! The options that `service create` and `service set` share.

use clap::Args;
use serde::Serialize;
use sustain_base::error_chain;
use sustain_node::config::{Bytes, Duration, ServiceSettings, ServiceSpec};
use sustain_node::operations::Failure;
use sustain_node::{AssignError, exit};

use super::definition::absolute;
use super::details::{DetailArgs, positive};
use super::hostnames::HostnameArgs;
use super::probe::ProbeArgs;

/// Settings that `service add` has no options for.
#[derive(Debug, Args, Serialize)]
pub(super) struct SpecArgs {
    #[command(flatten)]
    #[serde(skip)]
    hostnames: HostnameArgs,

    #[command(flatten)]
    #[serde(skip)]
    probe: ProbeArgs,

    #[command(flatten)]
    #[serde(skip)]
    details: DetailArgs,

    /// Size of the disk, which can only grow [at creation: the image's size, or 16GiB with only --iso]
    #[arg(long, value_name = "SIZE")]
    disk_size: Option<Bytes>,

    /// CPU model: `portable`, `common` for all features that the nodes share, or one of QEMU's [at creation: portable]
    ///
    /// `portable` is x86-64-v2, under KVM with the defences of the nodes' processors. See docs/guide/images.md.
    #[arg(long, value_name = "MODEL")]
    pub(super) cpu: Option<String>,

    /// Machine type, as QEMU names it, with its version [at creation: pc-q35-7.2]
    #[arg(long, value_name = "TYPE")]
    machine: Option<String>,

    /// Boot from the snapshot's disk where its memory cannot be restored, such as on another CPU
    ///
    /// An asynchronous service with a disk does so by default. It is refused with sync.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    cold_boot: Option<bool>,

    /// Reboot a guest that has panicked, or answers nobody on any node [at creation: true, with a disk or sync]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    auto_reboot: Option<bool>,

    /// Longest time between snapshots while there is no traffic, disk write or mark
    ///
    /// At most 60s; a time as short as the interval turns this off. The default is 60s, or off with --outbound or
    /// --command-dir, whose activity the node cannot see in full. At 60s, an idle synchronous VM takes a checkpoint
    /// that often, and a snapshot every 10 minutes.
    #[arg(long, value_name = "TIME")]
    idle_interval: Option<Duration>,

    /// Keep this many of the newest snapshots [at creation: 0]
    #[arg(long, value_name = "N")]
    keep_last: Option<u32>,

    /// Keep one snapshot for each of this many hours [at creation: 24]
    #[arg(long, value_name = "N")]
    keep_hourly: Option<u32>,

    /// Keep one snapshot for each of this many days [at creation: 7]
    #[arg(long, value_name = "N")]
    keep_daily: Option<u32>,

    /// Keep one snapshot for each of this many weeks [at creation: 0]
    #[arg(long, value_name = "N")]
    keep_weekly: Option<u32>,

    /// Keep one snapshot for each of this many months [at creation: 0]
    #[arg(long, value_name = "N")]
    keep_monthly: Option<u32>,

    /// Keep one snapshot for each of this many years [at creation: 0]
    #[arg(long, value_name = "N")]
    keep_yearly: Option<u32>,

    /// Rebase after this many snapshots at the latest [at creation: 200]
    #[arg(long, value_name = "N")]
    rebase_after: Option<u32>,

    /// Also rebase when the deltas exceed this percentage of the base's size
    #[arg(long, value_name = "PERCENT")]
    rebase_delta_percent: Option<u32>,

    /// Also rebase when unused data exceeds this percentage of the live data
    #[arg(long, value_name = "PERCENT")]
    rebase_dead_percent: Option<u32>,

    /// Time for which a new client waits while there is no primary [at creation: 10s, or 2m for containers]
    #[arg(long, value_name = "TIME")]
    hold: Option<Duration>,

    /// Choose the next primary by its priority, or by its snapshot [at creation: priority]
    #[arg(long, value_name = "RULE", value_parser = ["priority", "newest"])]
    election: Option<String>,

    /// Abandon a branch that no reachable node can rebuild after this time [at creation: only `declare-lost` does]
    #[arg(long, value_name = "TIME", value_parser = positive)]
    lost_after: Option<Duration>,

    /// Program that each node runs when the service moves, or `none`
    ///
    /// It must exist at the same path on every node. See docs/guide/clients.md.
    #[arg(long, value_name = "PROGRAM")]
    #[serde(skip)]
    hook: Option<String>,

    /// Leading argument of the hook (can be repeated)
    #[arg(long = "hook-arg", value_name = "ARG", requires = "hook", allow_hyphen_values = true)]
    #[serde(skip)]
    hook_args: Vec<String>,

    /// Let fewer than half of the nodes take over without `service take-over`
    ///
    /// By default they may, except for a service of type 1 without a merge helper, whose branches could not be
    /// reconciled after a partition. With --durability sync they never may.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    minority_takeover: Option<bool>,

    /// Count a snapshot as durable only if it survives the loss of the primary's whole site [at creation: true]
    ///
    /// A site is the nodes with the same --domain. The option has no effect while all nodes are in one site.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    site_durability: Option<bool>,
}

/// Stores each option that was given in the setting that has the name of its field.
pub(super) fn assign(service: &mut ServiceSettings, options: &impl Serialize) -> Result<(), Failure> {
    let what = match sustain_node::assign(service, options) {
        Ok(()) => return Ok(()),
        Err(AssignError::NoVm) => {
            format!("{} runs through the command driver, and has no virtual hardware", service.name)
        }
        Err(error) => error_chain(&error),
    };
    Err(Failure::new(exit::USAGE, what))
}

impl SpecArgs {
    /// Applies the options that adjust what other options have added.
    pub(super) fn adjust(&self, spec: &mut ServiceSpec) -> Result<(), Failure> {
        self.probe.apply(spec)?;
        self.details.apply(&mut spec.service)
    }

    /// Applies the options that were given.
    pub(super) fn apply(&self, service: &mut ServiceSettings) -> Result<(), Failure> {
        assign(service, self)?;
        if let Some(model) = &self.cpu {
            service.is_cpu_chosen = model != super::cpu::PORTABLE;
        }
        self.hostnames.apply(service);
        let program = match self.hook.as_deref() {
            None => return Ok(()),
            Some("none") => None,
            Some(name) if !name.contains('/') => Some(name.to_owned()),
            Some(path) => Some(absolute(path.as_ref())?.display().to_string()),
        };
        service.config.hook =
            program.map(|program| [&[program], &self.hook_args[..]].concat()).unwrap_or_default();
        Ok(())
    }
}
